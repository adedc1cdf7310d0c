"""Detects common problems of a run from its metrics and files, each with a fix.

The rules that only compare one figure with a bound are a table in `thresholds.py`.
"""

import math
from collections.abc import Callable, Iterator
from statistics import median
from typing import Literal, NamedTuple

from rlzoo.evaluation.report.incentives import explain, find_conflict, validation_noise
from rlzoo.evaluation.report.runs import READ_BY, Run
from rlzoo.evaluation.report.steps import column_values, read_own
from rlzoo.evaluation.report.stored_files import numbered_files, stored_file
from rlzoo.evaluation.report.thresholds import THRESHOLDS, cut_off_shares
from rlzoo.evaluation.statistics import wilson_interval
from rlzoo.learning.auto_lr import (
    PolicyChange,
    clamp,
    is_nearly_deterministic,
    lr_correction,
    target_share,
)
from rlzoo.logs.early_ends import MOST, EarlyEnds, count_early_ends
from rlzoo.rewards.incentives.analysis import CAUTION
from rlzoo.utils.uncertainty import MIN_ERROR, Z_95

# The acceptable range for `auto_lr / lr`, where `lr` is the run's learning rate and `auto_lr` is
# the rate that `lr=auto` would choose. Within this range, the diagnosis advises no change.
SOUND_CORRECTIONS = (0.4, 2.5)
# A stricter lower bound for the ratio of the `lr=auto` rate to the run's learning rate; see
# `SOUND_CORRECTIONS`. It applies if the validation score has fallen and the reward does not explain
# that. The diagnosis then advises a lower learning rate more readily.
SUSPECT_CORRECTION = 0.6
# The diagnosis reports a problem if at least this fraction of episodes ends without a result, such
# as by an error or at a limit.
SOME_EARLY = 0.1
# In a run with a user's agent program, these metrics and `agent/limit_reached` sum to the fraction
# of episodes that ended without a result. Runs with tools or a game log only `tools/failed`.
EARLY_COLUMNS = ("tools/failed", "agent/errors")


class Finding(NamedTuple):
    level: Literal["bad", "watch", "good"]
    title: str
    evidence: str
    fix: str
    is_cause: bool = True  # whether the finding can explain why a run has not improved


def diagnose(run: Run) -> list[Finding]:
    """Applies all rules to a run, and returns their findings with the most serious first.

    Findings are sorted by level, then causes before symptoms, then in the order of the rules.
    """
    rules: tuple[Callable[[Run], Iterator[Finding]], ...] = (
        *(episodes_without_result, misleading_reward, endless_responses, learning_rate),
        *(crossed_thresholds, validation_trend, damaged_files),
    )
    findings = [finding for rule in rules for finding in rule(run)]
    return sorted(findings, key=lambda x: (("bad", "watch", "good").index(x.level), not x.is_cause))


def last_early_ends(run: Run) -> EarlyEnds | None:
    """Counts the episodes that failed or were aborted in the last stored rollout step.

    Returns None if no step is stored, or if all its episodes had a result.
    """
    files = numbered_files(run.folder / "rollouts")
    if not files:
        return None
    table = read_own(files[-1][1], "verdict", "environment_error", "aborted_by")
    if table is None:
        return None
    failures = column_values(table, "environment_error")
    aborts = column_values(table, "aborted_by")
    return count_early_ends(failures, aborts)


def early_share(run: Run) -> float:
    """Returns the fraction of the last step's episodes that failed or were aborted."""
    if ends := last_early_ends(run):
        return ends.share
    # An agent that scores its episodes at the turn limit has results despite the limit.
    scores_at_limit = run.config.get("environment.score_at_turn_limit")
    names = EARLY_COLUMNS if scores_at_limit else (*EARLY_COLUMNS, "agent/limit_reached")
    return sum(value for name in names for value in run.values(name)[-1:])


def episodes_without_result(run: Run) -> Iterator[Finding]:
    share = early_share(run)
    if share < SOME_EARLY:
        return
    level: Literal["bad", "watch"] = "bad" if share > MOST else "watch"
    if ends := last_early_ends(run):
        yield Finding(level, ends.title, ends.evidence, ends.fix)
    else:
        evidence = f"{share:.0%} of recent episodes raised an exception, hit a limit or failed."
        yield Finding(
            level, "Episodes end without a result", evidence, "See log.txt for the cause."
        )


def misleading_reward(run: Run) -> Iterator[Finding]:
    """Reports signs that the reward works against accuracy.

    One sign is that the reward rose while accuracy fell. Another is a reward function that harms
    accuracy.
    """
    explanation = explain(run)
    # Maps the name of each harmful reward function to the evidence and the fix.
    harmful: dict[str, tuple[str, str]] = {}
    for x in explanation.incentives if explanation else ():
        if explanation and x.is_harmful:
            harmful.setdefault(x.part, (f"{x.sentence} {CAUTION}", explanation.fix(x.part)))
    if conflict := find_conflict(run):
        evidence = (
            f"In {conflict.split}, the mean reward went from {conflict.rewards[0]:.3g} to"
            f" {conflict.rewards[1]:.3g}, and the accuracy from {conflict.accuracies[0]:.1%} to"
            f" {conflict.accuracies[1]:.1%}."
        )
        if conflict.part:
            evidence += f" `{conflict.part}` increased the most."
        fix = (
            f"Change the reward. Run `rlzoo why {run.folder}` to see what each reward function "
            "favors."
        )
        if harmful:
            cause, fix = harmful.pop(next(x for x in (conflict.part, *harmful) if x in harmful))
            evidence += f" {cause}"
        yield Finding("bad", "The reward rose while accuracy fell", evidence, fix)
    for evidence, fix in harmful.values():
        yield Finding("bad", "The reward works against correctness", evidence, fix)


def is_reward_at_fault(run: Run) -> bool:
    """Returns whether the reward, rather than the learning rate, explains a loss of accuracy."""
    return any(misleading_reward(run))


def never_ends(run: Run) -> bool:
    """Returns whether nearly all responses reach the length limit in every step.

    It is False if the reward checks no answer, since such texts may be meant to fill the limit.
    """
    return run.has_verdicts and min(cut_off_shares(run), default=0.0) >= 0.99


def endless_responses(run: Run) -> Iterator[Finding]:
    if never_ends(run):
        yield Finding(
            "bad",
            "Responses never finish",
            f"Even in the best step, {min(cut_off_shares(run)):.0%} of the responses reached the "
            "token limit.",
            "Compare the chat template's end token with eos_token in tokenizer_config.json and "
            "eos_token_id in generation_config.json. The run's log lists them if they differ. If "
            "they match, raise datamodule.max_response_tokens.",
        )


def crossed_thresholds(run: Run) -> Iterator[Finding]:
    """Reports the figures that are outside their bounds in `THRESHOLDS`.

    If most episodes have no result or no response ends, that is reported, and explains the figures
    that follow from the responses.
    """
    is_explained = early_share(run) > MOST or never_ends(run)
    for rule in THRESHOLDS:
        figure = rule.measure(run)
        if rule.is_crossed(figure) and not (is_explained and rule.needs_results):
            fix = rule.fix.format(lr=lr_key(run))
            yield Finding(rule.level, rule.title, rule.evidence.format(figure), fix, rule.is_cause)


def has_fallen(run: Run) -> bool:
    """Returns whether validation ended significantly below its first or best score."""
    history = run.history()
    if not history.trained:
        return False
    peak = history.scores.index(max(history.first, history.best))
    errors = standard_errors(run)
    return history.scores[peak] - history.final() > validation_noise(run, errors[peak], errors[-1])


def standard_errors(run: Run) -> list[float]:
    """Returns the standard error of each score in `run.history()`, or NaN if it has none."""
    cells = zip(run.metrics["rollout_step"], run.metrics.get("val/stderr", []), strict=False)
    by_step = {step: error for step, error in cells if error is not None}
    return [by_step.get(step, math.nan) for step in run.history().steps]


def lr_key(run: Run) -> str:
    """Returns the setting that decides the run's learning rate."""
    key = "lr"
    for reader, source in READ_BY.items():
        if source == "lr" and run.config.get(reader) not in (None, run.config.get(key)):
            key = reader
    return key


def learning_rate(run: Run) -> Iterator[Finding]:
    """Reports a learning rate that is far from the one that `lr=auto` would choose.

    The rate is judged by how much each rollout step changes the policy.
    """
    names = "step_kl", "step_entropy", "rollout_step", "length/mean", "lr"
    rates = []
    shares = []
    targets = []
    response_entropies = []
    columns = [run.metrics.get(name, []) for name in names]
    for kl, entropy, step, length, rate in zip(*columns, strict=False):
        if kl is not None and entropy and step and length and rate is not None:
            rates.append(rate)
            shares.append(kl / entropy)
            targets.append(target_share(int(step), length))
            response_entropies.append(entropy * length)
    key = lr_key(run)
    if not shares or run.config.get(key) == "auto" or early_share(run) > MOST:
        return
    share = median(shares)
    target = median(targets)
    correction = lr_correction(PolicyChange(kl=share, entropy=1.0), target)
    evidence = (
        f"The KL divergence per rollout step is {share:.2%} of the entropy. In runs like this, "
        f"models of up to 135M parameters learn well near {target:.0%}; larger ones may need less."
    )
    fix = f"Try {key}={median(rates) * clamp(correction, 0.1, 10):.1g}, or {key}=auto."
    is_harmed = has_fallen(run) and not is_reward_at_fault(run)
    is_deterministic = is_nearly_deterministic(median(response_entropies))
    if correction < (SUSPECT_CORRECTION if is_harmed else SOUND_CORRECTIONS[0]):
        level: Literal["bad", "watch"] = "bad" if is_harmed else "watch"
        yield Finding(level, "The learning rate may be too high", evidence, fix)
    elif correction > SOUND_CORRECTIONS[1] and not is_deterministic:
        yield Finding("watch", "The learning rate may be too low", evidence, fix)


def damaged_files(run: Run) -> Iterator[Finding]:
    """Reports the unreadable parquet files in `rollouts/`, `validation/` and `budgets/`.

    It knows only of damage in what has been read, so it must come after the other readers.
    """
    folders = (run.folder / name for name in ("rollouts", "validation", "budgets"))
    files = (stored_file(path) for folder in folders for path in sorted(folder.glob("*.parquet")))
    if damaged := [file for file in files if file.damage]:
        names = ", ".join(f"{file.path.parent.name}/{file.path.name}" for file in damaged)
        yield Finding(
            "watch",
            "Some files are corrupted",
            f"The report omits what it can't read of {names}. First error: {damaged[0].damage}",
            "Copy them again if this is a copy of the run, and check whether the disk is full.",
            is_cause=False,
        )


def has_trend(run: Run) -> bool:
    """Returns whether the validations can show how training has changed the policy."""
    history = run.history()
    if len(history.scores) < 2 or not history.trained:
        return False
    # A reward that only ranks the responses of a group has the same mean for any policy.
    is_constant = math.isclose(min(history.scores), max(history.scores), rel_tol=1e-6)
    return run.has_verdicts or not is_constant


def validation_trend(run: Run) -> Iterator[Finding]:
    if not has_trend(run):
        return
    history = run.history()
    first = history.first
    last = history.final()
    best = history.best
    name = f"Validation avg@{run.k}"
    style = ".1%"
    titles = (
        "Validation has not improved",
        "Validation peaked earlier",
        "Validation has improved",
        "The gain in validation may be noise",
        "Validation has fallen",
    )
    if not run.has_verdicts:
        name = "The mean validation reward"
        style = ".3g"
        titles = (
            "The reward has not risen",
            "The reward peaked earlier",
            "The reward has risen",
            "The gain in reward may be noise",
            "The reward has fallen",
        )
    evidence = f"{name} went from {first:{style}} to {last:{style}}, best {best:{style}}."
    reward_fix = "Change the reward; see the finding about it." if is_reward_at_fault(run) else None
    if last < first and has_fallen(run):
        fix = (
            f"Training is making the policy worse. Lower {lr_key(run)}, and check the sign of "
            "advantages and rewards."
        )
        yield Finding("bad", titles[4], evidence, reward_fix or fix)
    elif last <= first:
        fix = f"Unless another finding explains it, train longer or change {lr_key(run)}."
        if run.has_verdicts and first == 1:
            fix = "Validate on harder questions, since the initial score is already the maximum."
        if early_share(run) > MOST:
            fix = "The first finding explains it."
        yield Finding("bad", titles[0], evidence, fix, is_cause=False)
    elif has_fallen(run):
        fix = f"Lower {lr_key(run)}, or use the best-scoring checkpoint."
        yield Finding("watch", titles[1], evidence, reward_fix or fix)
    elif intervals_overlap(run, first, last):
        evidence += " The 95% intervals of the first and the last score overlap."
        fix = "Validate on more questions, or train longer."
        if run.has_verdicts and last == 1:
            fix = "Validate on more questions."
        yield Finding("watch", titles[3], evidence, fix, is_cause=False)
    else:
        yield Finding(
            "good", titles[2], evidence, "Run other seeds to see the variance.", is_cause=False
        )


def intervals_overlap(run: Run, first: float, last: float) -> bool:
    """Returns whether the 95% intervals of the first and the last validation overlap."""
    if "val/stderr" not in run.metrics:
        return False
    first_error, *_, last_error = standard_errors(run)
    margin = max(Z_95 * (first_error + last_error), validation_noise(run, first_error, last_error))
    # A validation with only one question has no standard error.
    if math.isnan(margin) or last - first <= margin:
        return True
    # Near 0 and 100%, an accuracy needs Wilson's interval. A standard error of 0 does not tell the
    # sample size, so that of the other validation is used.
    pairs = (first, first_error), (last, last_error)
    sizes = [x * (1 - x) / error**2 for x, error in pairs if error >= MIN_ERROR and 0 < x < 1]
    if not run.has_verdicts or not sizes:
        return False
    _, high = wilson_interval(first, sizes[0], Z_95)
    low, _ = wilson_interval(last, sizes[-1], Z_95)
    return low <= high
