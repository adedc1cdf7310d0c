"""Rules that detect common problems of a run from its metrics, each with a fix."""

import math
from collections import Counter
from collections.abc import Callable, Iterator
from statistics import fmean, median
from typing import Literal, NamedTuple

from rlzoo.evaluation.report.incentives import explain, find_conflict, validation_noise
from rlzoo.evaluation.report.runs import READ_BY, Run, damage, numbered_files
from rlzoo.evaluation.report.staleness_gain import (
    advised_staleness,
    describe_idle_share,
    describe_prediction,
    measured_steps,
    run_has_server,
)
from rlzoo.evaluation.report.steps import ANSWER_COLUMNS, column_values, lacks_answer, read_own
from rlzoo.evaluation.statistics import wilson_interval
from rlzoo.learning.auto_lr import (
    PolicyChange,
    clamp,
    is_nearly_deterministic,
    lr_correction,
    target_share,
)
from rlzoo.logs.early_ends import MOST, EarlyEnds, count_early_ends
from rlzoo.logs.panels import phase_columns
from rlzoo.rewards.incentives.analysis import CAUTION
from rlzoo.utils.uncertainty import MIN_ERROR, Z_95

# The recent value of a metric is its mean over this many rollout steps.
LAST = 5
# Updates are too large if the KL within a rollout step reaches this many nats per token.
LARGE_KL = 0.1
# If the validation score has fallen and the reward does not explain that, this stricter KL
# threshold is used instead of `LARGE_KL`.
SUSPECT_KL = 0.01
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
# In a run with a user's agent program, these metrics sum to the fraction of episodes that ended
# without a result. Runs with tools or a game log only `tools/failed`.
EARLY_COLUMNS = ("tools/failed", "agent/errors", "agent/limit_reached")


class Finding(NamedTuple):
    level: Literal["bad", "watch", "good"]
    title: str
    evidence: str
    fix: str
    is_cause: bool = True  # whether the finding can explain why a run has not improved


def diagnose(run: Run) -> list[Finding]:
    """Applies all rules to a run, and returns their findings with the most serious first.

    Findings are sorted by level, then causes before symptoms, then in the order of the rules.

    If most episodes end without a result, their rewards say nothing about the questions, the
    template or the learning rate. The rules in `about_rewards` are then skipped.
    """
    rules: tuple[Callable[[Run], Iterator[Finding]], ...] = (
        *(episodes_without_result, misleading_reward, endless_responses),
        *(learning_rate, large_updates),
        *(few_correct, constant_rewards, update_problems, response_problems),
        *(missing_signal, validation_trend, skipped_updates, damaged_files),
        *(slow_phase, idle_steps),
    )
    if early_share(run) > MOST:
        about_rewards = (learning_rate, few_correct, constant_rewards, missing_signal)
        rules = tuple(rule for rule in rules if rule not in about_rewards)
    findings = [finding for rule in rules for finding in rule(run)]
    return sorted(findings, key=lambda x: (("bad", "watch", "good").index(x.level), not x.is_cause))


def recent_mean(run: Run, name: str, default: float = 0.0) -> float:
    """Returns the mean of a metric over the last rollout steps."""
    return mean_of_last(run.values(name), default)


def mean_of_last(values: list[float], default: float = 0.0) -> float:
    return fmean(values[-LAST:]) if values else default


def last_early_ends(run: Run) -> EarlyEnds | None:
    """Counts the episodes that failed or were aborted in the last stored rollout step.

    Returns None if no step is stored, or if all its episodes had a result.
    """
    files = numbered_files(run.folder / "rollouts")
    if not files:
        return None
    table = read_own(files[-1][1], "verdict", "environment_error", "aborted_by")
    failures = column_values(table, "environment_error")
    aborts = column_values(table, "aborted_by")
    return count_early_ends(failures, aborts)


def early_share(run: Run) -> float:
    """Returns the fraction of the last step's episodes that failed or were aborted."""
    if ends := last_early_ends(run):
        return ends.share
    return sum(value for name in EARLY_COLUMNS for value in run.values(name)[-1:])


def episodes_without_result(run: Run) -> Iterator[Finding]:
    share = early_share(run)
    if share < SOME_EARLY:
        return
    level: Literal["bad", "watch"] = "bad" if share > MOST else "watch"
    if ends := last_early_ends(run):
        yield Finding(level, ends.title, ends.evidence, ends.fix)
    else:
        evidence = f"{share:.0%} of the last ones ended in an exception, at a limit or failed."
        yield Finding(level, "Episodes end without a result", evidence, "log.txt has the cause.")


def shares_without(run: Run, name: str, part: str) -> list[float]:
    """Subtracts the metric `part` from the metric `name` at each rollout step.

    Negative differences become 0.
    """
    shares = run.metrics.get(name, [])
    parts = run.metrics.get(part, [None] * len(shares))
    pairs = zip(shares, parts, strict=True)
    return [max(share - (part or 0.0), 0.0) for share, part in pairs if share is not None]


def cut_off_shares(run: Run) -> list[float]:
    """Returns the fraction of responses whose answer was cut off, for each rollout step.

    Episodes that ran out of context are subtracted. They count as truncated too, although their
    answers may be complete.
    """
    if "agent/out_of_context" in run.metrics:
        return shares_without(run, "truncated", "agent/out_of_context")
    # Up to rlzoo 0.8.0, the metrics did not say which limit an episode had reached.
    return shares_without(run, "truncated", "agent/limit_reached")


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
            evidence += f" `{conflict.part}` gained most."
        fix = f"Change the reward: `rlzoo why {run.folder}` says what each part favours."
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
            "No response ends",
            f"In every step, {min(cut_off_shares(run)):.0%} or more reached the limit.",
            "Compare the end token of the chat template with eos_token in tokenizer_config.json and"
            " eos_token_id in generation_config.json: the log of the run names them if they differ."
            " If they agree, raise datamodule.max_response_tokens.",
        )


def few_correct(run: Run) -> Iterator[Finding]:
    accuracy = recent_mean(run, "accept_rate", default=1.0)
    if accuracy >= 0.01 or not run.has_verdicts or never_ends(run):
        return
    verdicts, num_unanswered = last_verdicts(run)
    total = verdicts.total()
    if not total:
        evidence = "The last responses are not stored"
        fix = (
            "Check their format with trial=true. If the questions are too hard, use easier ones, or"
            " train with algo=sft first."
        )
    elif num_unanswered > total / 2:
        evidence = f"{num_unanswered / total:.0%} of the last responses have no answer"
        fix = (
            "Ask for an answer in data/template, raise datamodule.max_response_tokens, or read"
            " rollouts/."
        )
    elif verdicts["unverifiable"] > total / 2:
        evidence = f"{verdicts['unverifiable'] / total:.0%} of the last answers are unverifiable"
        fix = "Check the reference answers: data.answer_column and data.answer_format."
    else:
        evidence = f"{verdicts['wrong'] / total:.0%} of the last answers are wrong"
        fix = "Use easier questions, or start from a policy trained on solutions (algo=sft)."
    title = "Hardly any response is correct"
    yield Finding("bad", title, f"{evidence}; {accuracy:.1%} are correct.", fix)


def last_verdicts(run: Run) -> tuple[Counter[str], int]:
    """Counts the correct, wrong and unverifiable responses of the last stored rollout step.

    Steps in which no response has such a grade are skipped.

    Also returns the number of responses without an answer. Responses that `extend_rollouts` added
    do not count.
    """
    for _, path in reversed(numbered_files(run.folder / "rollouts")):
        table = read_own(path, *ANSWER_COLUMNS)
        if verdicts := Counter(table["verdict"].drop_null().to_pylist()):
            return verdicts, int(lacks_answer(table, run).sum())
    return Counter(), 0


def response_problems(run: Run) -> Iterator[Finding]:
    """Reports a high share of truncated or unverifiable responses."""
    lengths = run.values("length/mean")
    truncated = mean_of_last(cut_off_shares(run))
    # If the reward does not grade correctness, the user may want responses to run to the length
    # limit. Truncation then counts as intended until its rate is twice that of the first step.
    is_intended = not run.has_verdicts and truncated < 2 * sum(run.values("truncated")[:1])
    if truncated >= 0.1 and not is_intended and not never_ends(run):
        yield Finding(
            "bad" if truncated > 0.3 and run.has_verdicts else "watch",
            "Responses are truncated",
            f"{truncated:.0%} of the last responses reached the limit; the mean length went from"
            f" {lengths[0]:.0f} to {lengths[-1]:.0f} tokens.",
            "Raise datamodule.max_response_tokens, or ask for shorter responses in the prompt.",
        )
    unverifiable = mean_of_last(shares_without(run, "unverifiable", "tools/failed"))
    by_reference = recent_mean(run, "unverifiable/gold")
    if unverifiable >= 0.05 and not run.has_verdicts:
        yield Finding(
            "watch",
            "Responses have no reward",
            f"The reward returned None or failed for {unverifiable:.0%} of the last responses.",
            "Return a number for each: the others are not trained on.",
        )
    elif unverifiable >= 0.05:
        yield Finding(
            "watch",
            "Responses are unverifiable",
            f"{unverifiable:.0%} of the last responses, {by_reference:.0%} because of the reference"
            " answer.",
            "Remove bad reference answers from the data: rlzoo curate."
            if by_reference > unverifiable / 2
            else "Read some in rollouts/; reward.parts.accuracy has the limits of the verifier.",
        )


def missing_signal(run: Run) -> Iterator[Finding]:
    """Reports that many tokens have an advantage of 0, and so give no training signal.

    Equal rewards within a group are a problem only if they lead to an advantage of 0, which depends
    on the algorithm's baseline.
    """
    if "divergence" in run.metrics:  # Distillation from a teacher needs no advantages.
        return
    equal = recent_mean(run, "degenerate_groups")
    wasted = recent_mean(run, "wasted_tokens", default=equal)
    accuracy = recent_mean(run, "accept_rate")
    if wasted >= 0.99 and equal < 0.6:
        yield Finding(
            "bad",
            "Hardly any token has an advantage",
            f"{wasted:.0%} of the last tokens had none, although rewards differ in {1 - equal:.0%}"
            " of the groups.",
            "Check what select and compute_advantages return: rollouts/ has each advantage.",
        )
    elif wasted >= 0.5 and equal >= 0.6:
        evidence = f"In {equal:.0%} of the last groups all rewards are equal"
        if "wasted_tokens" in run.metrics:
            evidence += f", and {wasted:.0%} of the tokens had no advantage"
        fix = "Use a reward with finer steps, other prompts or more responses per prompt."
        if run.has_verdicts:
            evidence += f"; {accuracy:.0%} of all responses are correct"
            difficulty = "harder" if accuracy > 0.5 else "easier"
            fix = f"Use {difficulty} questions, or more responses per prompt."
        yield Finding("watch", "Most groups have no training signal", f"{evidence}.", fix)


def constant_rewards(run: Run) -> Iterator[Finding]:
    """Reports reward functions whose mean never changes.

    A constant 1 or 0 is not reported: a condition that always or never holds may be fine.
    """
    parts = [name for name in run.metrics if name.rpartition("/")[0] == "reward"]
    for name in parts:
        means = run.values(name)
        is_constant = len(means) >= 3 and math.isclose(min(means), max(means))
        if is_constant and abs(means[0]) not in (0, 1):
            yield Finding(
                "watch",
                f"{name} does not change",
                f"Its mean is {means[0]:.3g} in all {len(means)} rollout steps.",
                "Check what the function reads. If the prompts are lists of messages, each of"
                " TRL's completions is a list of messages too.",
            )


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
    if not shares or run.config.get(key) == "auto":
        return
    share = median(shares)
    target = median(targets)
    correction = lr_correction(PolicyChange(kl=share, entropy=1.0), target)
    evidence = (
        f"The KL divergence of a rollout step is {share:.2%} of the entropy. In such a run, models"
        f" of up to 135M parameters learn well near {target:.0%}; larger ones may need less."
    )
    fix = f"Try {key}={median(rates) * clamp(correction, 0.1, 10):.1g}, or {key}=auto."
    is_harmed = has_fallen(run) and not is_reward_at_fault(run)
    is_deterministic = is_nearly_deterministic(median(response_entropies))
    if correction < (SUSPECT_CORRECTION if is_harmed else SOUND_CORRECTIONS[0]):
        level: Literal["bad", "watch"] = "bad" if is_harmed else "watch"
        yield Finding(level, "The learning rate may be too high", evidence, fix)
    elif correction > SOUND_CORRECTIONS[1] and not is_deterministic:
        yield Finding("watch", "The learning rate may be too low", evidence, fix)


def large_updates(run: Run) -> Iterator[Finding]:
    largest_kl = max(run.values("approx_kl"), default=0.0)
    is_harmed = has_fallen(run) and not is_reward_at_fault(run)
    if largest_kl < (SUSPECT_KL if is_harmed else LARGE_KL):
        return
    evidence = f"The KL divergence within a rollout step reached {largest_kl:.2g} nats per token"
    if rates := run.values("lr"):
        evidence += f", at a learning rate of up to {max(rates):.2g}"
    evidence += ", and the validation score fell." if is_harmed else "."
    fix = f"Lower {lr_key(run)}, or make fewer updates per rollout step."
    yield Finding("bad", "Updates are too large", evidence, fix)


def update_problems(run: Run) -> Iterator[Finding]:
    """Reports entropy collapse, and a growing log-prob mismatch between engine and trainer."""
    entropies = run.values("entropy")
    entropy = recent_mean(run, "entropy")
    is_solved = recent_mean(run, "accept_rate") >= 0.99
    if entropies and entropy < min(0.02, 0.2 * entropies[0]) and not is_solved:
        yield Finding(
            "watch",
            "The entropy has collapsed",
            f"It fell from {entropies[0]:.3f} to {entropy:.3f} nats per token.",
            f"Lower {lr_key(run)}.",
        )
    mismatches = run.values("logprob_gap/mean")
    mismatch = recent_mean(run, "logprob_gap/mean")
    if mismatches and mismatch >= max(0.01, 3 * mismatches[0]):
        yield Finding(
            "bad",
            "The log-prob mismatch of engine and trainer grows",
            f"It is {mismatch:.3g} nats per token, and was {mismatches[0]:.3g} in the first step.",
            "Find the cause: trial=true names it.",
        )


def skipped_updates(run: Run) -> Iterator[Finding]:
    num_updates = max(run.values("updates"), default=0.0)
    skipped = {
        reason: max(run.values(f"skipped/{reason}"), default=0.0)
        for reason in ("empty", "non_finite")
    }
    # Do not report skipped updates if most episodes failed or were aborted and no gradient was NaN
    # or infinite. The advice to use other prompts would not help then.
    if not skipped["non_finite"] and early_share(run) > MOST:
        return
    if sum(skipped.values()) > 0.05 * max(1.0, num_updates):
        yield Finding(
            "bad" if skipped["non_finite"] else "watch",
            "Updates were skipped",
            f"Made: {num_updates:.0f}. Skipped: {skipped['non_finite']:.0f} with gradients that are"
            f" NaN or infinite, and {skipped['empty']:.0f} in which all advantages were 0.",
            f"Lower {lr_key(run)}."
            if skipped["non_finite"]
            else "Use prompts whose responses get different rewards.",
            is_cause=bool(skipped["non_finite"]) or skipped["empty"] >= num_updates,
        )


def slow_phase(run: Run) -> Iterator[Finding]:
    """Reports phases other than generation and training that take much of the run's time."""
    seconds: Counter[str] = Counter()
    for column, phase in phase_columns(run.metrics).items():
        name, _, stream = phase.partition("/")
        title = {"val": "validation", "pilot": "generating pilots"}.get(stream, name)
        seconds[title.replace("_", " ")] += int(1000 * sum(run.values(column)))
    total = max(1, seconds.total())
    fixes = {
        "validation": "Validate less often, on fewer questions, or with fewer responses to each.",
        "generating pilots": "Lower sampler.pilots, unless they train (sampler.reuse).",
        "checkpointing": "Save less often, or set callbacks.checkpoint.asynchronous=true.",
        "teacher": "Set algo.teacher to the address of `vllm serve`, or replay its log-probs.",
        "weight sync": "Raise datamodule.responses_per_step: weights are sent once per step.",
    }
    if run.config.get("callbacks.checkpoint.asynchronous"):
        fixes["checkpointing"] = "Save less often."
    if "://" in str(run.config.get("algo.teacher")):
        fixes["teacher"] = "Give the teacher's server more GPUs, or replay its log-probs."
    for name, fix in fixes.items():
        if seconds[name] >= 0.4 * total:
            evidence = f"It takes {seconds[name] / total:.0%} of the time."
            yield Finding("watch", f"{name.capitalize()} is slow", evidence, fix, is_cause=False)


def idle_steps(run: Run) -> Iterator[Finding]:
    """Suggests `max_staleness` if on-policy steps wait for slow episodes or rewards.

    It reports nothing if the run cannot overlap its rollout steps.
    """
    if run.config.get("datamodule.max_staleness") or run.environment.get("staleness_obstacle"):
        return
    steps = measured_steps(run)
    if prediction := advised_staleness(steps, run_has_server(run)):
        evidence = f"{describe_idle_share(steps)} {describe_prediction(prediction)}"
        fix = f"Set max_staleness={prediction.max_staleness}. Training is then slightly off-policy."
        yield Finding("watch", "Engine and trainer often wait", evidence, fix, is_cause=False)


def damaged_files(run: Run) -> Iterator[Finding]:
    """Reports the unreadable parquet files in `rollouts/`, `validation/` and `budgets/`.

    The HTML report omits these files.
    """
    files = (run.folder.glob(f"{name}/*.parquet") for name in ("rollouts", "validation", "budgets"))
    if damaged := [path for paths in files for path in sorted(paths) if damage(path)]:
        names = ", ".join(f"{path.parent.name}/{path.name}" for path in damaged)
        yield Finding(
            "watch",
            "Files are damaged",
            f"The report leaves out {names}. The first one: {damage(damaged[0])}",
            "Copy them again if this is a copy of the run, and see whether the disk is full.",
            is_cause=False,
        )


def validation_trend(run: Run) -> Iterator[Finding]:
    history = run.history()
    if len(history.scores) < 2 or not history.trained:
        return
    first = history.first
    last = history.final()
    best = history.best
    name = f"Validation avg@{run.k}"
    style = ".1%"
    titles = (
        "Validation has not improved",
        "Validation was better before",
        "Validation has improved",
        "The gain in validation may be noise",
        "Validation has fallen",
    )
    if not run.has_verdicts:
        name = "The mean reward in validation"
        style = ".3g"
        titles = (
            "The reward has not risen",
            "The reward was higher before",
            "The reward has risen",
            "The gain in reward may be noise",
            "The reward has fallen",
        )
    evidence = f"{name} went from {first:{style}} to {last:{style}}, best {best:{style}}."
    reward_fix = "Change the reward; see the finding on it." if is_reward_at_fault(run) else None
    if last < first and has_fallen(run):
        fix = (
            f"Training harms the policy. Lower {lr_key(run)}, and check the sign of advantages and"
            " rewards."
        )
        yield Finding("bad", titles[4], evidence, reward_fix or fix)
    elif last <= first:
        fix = f"Unless another finding explains it, train longer or change {lr_key(run)}."
        if run.has_verdicts and first == 1:
            fix = "Validate on harder questions: the first score cannot be exceeded."
        if early_share(run) > MOST:
            fix = "The first finding explains it."
        yield Finding("bad", titles[0], evidence, fix, is_cause=False)
    elif has_fallen(run):
        fix = f"Lower {lr_key(run)}, or use the checkpoint of the best score."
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
