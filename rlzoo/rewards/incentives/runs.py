"""Implements `rlzoo.why`, which explains what each reward function of a run teaches.

It also gives the commands to train without a harmful reward function.
"""

import os
import re
import shlex
import textwrap
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np

from rlzoo.errors import UserError, one_line
from rlzoo.logs.part_settings import PartSetting, part_settings
from rlzoo.logs.run_settings import latest_settings, resume_files
from rlzoo.logs.scores import AGENT
from rlzoo.models.stored_paths import RunLocation
from rlzoo.rewards.incentives.analysis import (
    CAUTION,
    Analysis,
    Incentive,
    Point,
    describe_trend,
    format_mean,
    with_unit,
)
from rlzoo.rewards.incentives.behaviours import Behaviour, Pattern, printable
from rlzoo.rewards.incentives.files import RunSample, read_sample, step_files
from rlzoo.rewards.incentives.sample import WHOLE, Group, Response
from rlzoo.utils.plain_values import leaves, value_at

# At most this many characters of a response are printed.
MAX_SHOWN = 400
# Matches the import path of an object that exists only in the user's script. A run whose config has
# such a path cannot be repeated from the command line.
IN_PROGRAM = re.compile(r"(?<![\w./])(rlzoo\.records\.local|__main__)\.")


@dataclass(frozen=True, repr=False)
class Explanation:
    """The result of `rlzoo.why`: the behaviours that each reward function favours.

    `print` shows it as `rlzoo why` does.

    Attributes:
        incentives: the behaviours that the reward's parts favour, with the harmful ones first.
        notes: remarks on the tested pattern, and on the parts that favour no behaviour.
        commands: maps each harmful part to a command that trains without it, if there is such a
            command.
        sample: a sentence that says which responses were read.
    """

    incentives: list[Incentive]
    notes: list[str]
    commands: dict[str, str]
    sample: str

    def __repr__(self) -> str:
        paragraphs = ["\n".join(self.describe(incentive)) for incentive in self.incentives]
        return "\n\n".join([*paragraphs, *self.notes, f"{CAUTION} {self.sample}"])

    def describe(self, incentive: Incentive) -> Iterator[str]:
        yield ("Against correctness: " if incentive.is_harmful else "") + incentive.sentence
        yield f"  {describe_evidence(incentive)}"
        if len(incentive.curve) > 2:
            yield f"  {describe_curve(incentive.curve, incentive.unit)}"
        first = incentive.examples[0]
        yield f"  Two responses from step {first.step} to this question: {shorten(first.question)}"
        for response in incentive.examples:
            yield f"    {describe_scores(response, incentive.part)}"
            yield f"      {shorten(response.text)}"
        if incentive.is_harmful:
            yield f"  {self.fix(incentive.part)}"

    def fix(self, part: str) -> str:
        if part in self.commands:
            return f"To train without `{part}`: {self.commands[part]}"
        if part in (WHOLE, AGENT):
            return "Change the reward so that such responses are not favoured."
        return f"Change `{part}`, or set its weight to 0."


def why(run: Any, pattern: Pattern | None = None) -> Explanation:
    r"""Reports the behaviours that each reward function of a run favours (docs/why.md).

        print(rlzoo.why("outputs/mine"))
        print(rlzoo.why("outputs/mine", r"^\\boxed"))
        print(rlzoo.why("outputs/mine", lambda text: text.count("\n")))

    Args:
        run: a run directory, or the result of `rlzoo.train`.
        pattern: a single behaviour to test: a regular expression, or a function from the text of a
            response to a number. None searches all phrases and built-in measures, such as length.

    Raises:
        UserError: the run has no group of responses, or the pattern is invalid.
    """
    location = getattr(run, "path", run)
    if not isinstance(location, str | os.PathLike):
        raise UserError(f"why() expects a run or a run directory, but got {run!r:.60}.")
    if not (pattern is None or callable(pattern) or isinstance(pattern, str | re.Pattern)):
        raise UserError(f"The pattern must be a string or a function, but got {pattern!r:.60}.")
    run_dir = Path(location).expanduser()
    settings = read_settings(run_dir)
    return explain_sample(run_dir, settings, sample_run(run_dir, settings), pattern)


def sample_run(run_dir: Path, settings: Mapping[str, Any]) -> RunSample:
    return read_sample(run_dir, value_at(settings, "reward.truncated") == "drop")


def explain_sample(
    run_dir: Path, settings: Mapping[str, Any], sample: RunSample, pattern: Pattern | None = None
) -> Explanation:
    """Analyses a sample of a run's responses; see `why`."""
    if not sample.groups:
        raise UserError(
            f"{run_dir}/rollouts has no prompt with two scored responses to compare."
            + (unreadable_files(sample) or " Train with responses_per_prompt=2 or more.")
        )
    parts = read_parts(settings)
    weights = part_weights(sample.groups, parts)
    analysis = Analysis(sample.groups, weights)
    if pattern is None:
        incentives = analysis.search()
        notes = []
    else:
        behaviour = analysis.behaviour(pattern)
        incentives = analysis.test(behaviour)
        notes = [describe_behaviour(analysis, behaviour)]
    for part in weights:
        if all(incentive.part != part for incentive in incentives):
            notes.append(describe_silent(part, weights[part], analysis, pattern is not None))
    commands: dict[str, str] = {}
    for x in incentives:
        if x.is_harmful and x.part in parts and not IN_PROGRAM.search(str(settings)):
            commands.setdefault(x.part, branch_command(run_dir, settings, parts[x.part].key, x))
    return Explanation(incentives, notes, commands, describe_sample(sample))


def read_settings(run_dir: Path) -> dict[str, Any]:
    """Reads a run's settings; returns {} if the run directory has no config.yaml.

    A plain Trainer with the callback `RolloutLog` saves rollout files, but no config.yaml.

    Raises:
        UserError: the settings file is damaged, or the reward's parts in it are not a mapping with
            numeric weights.
    """
    if not (run_dir / "config.yaml").is_file():
        return {}
    try:
        settings = latest_settings(run_dir)
        read_parts(settings)
    except UserError:
        raise
    except (OSError, ValueError, TypeError, AttributeError) as error:
        raise UserError(f"The settings of {run_dir} cannot be read: {one_line(error)}") from error
    return settings


def read_parts(settings: Mapping[str, Any]) -> dict[str, PartSetting]:
    """Returns each reward function's settings, keyed by its name in the rollout files."""
    if not isinstance(settings.get("reward") or {}, Mapping):
        raise TypeError("reward is not a mapping")
    parts = part_settings(dict(leaves(settings)))
    return {name: part._replace(weight=float(part.weight)) for name, part in parts.items()}


def part_weights(groups: Sequence[Group], parts: Mapping[str, PartSetting]) -> dict[str, float]:
    """Returns the weight of each reward function whose scores are in the rollout files.

    If the settings lack some weights, all are fitted so that the columns add up to the rewards. If
    no weights fit, the total reward is treated as a single part.
    """
    responses = [response for group in groups for response in group]
    names = [x for x in dict.fromkeys(x for r in responses for x in r.parts) if "/" not in x]
    if not names:
        return {WHOLE: 1.0}
    known = {AGENT: 1.0} | {name: part.weight for name, part in parts.items()}
    if all(name in known for name in names):
        return {name: known[name] for name in names}
    scores = np.nan_to_num([[x.parts.get(name, 0.0) for name in names] for x in responses])
    rewards = np.array([response.reward for response in responses])
    weights = np.linalg.lstsq(scores, rewards, rcond=None)[0]
    if not np.allclose(scores @ weights, rewards, atol=1e-4):
        return {WHOLE: 1.0}
    return dict(zip(names, weights.round(5).tolist(), strict=True))


def branch_command(
    run_dir: Path, settings: Mapping[str, Any], key: str, incentive: Incentive
) -> str:
    """Returns a command that repeats the run with one reward function's weight set to 0.

    If possible, the new run starts from a checkpoint that was saved before the behaviour became
    common. Otherwise it starts where the original run did.
    """
    config = [run_dir / "config.yaml", *resume_files(run_dir)][-1]
    branch = f"{run_dir.resolve() if run_dir.name in ('', '..') else run_dir}_no_{incentive.part}"
    words = ["rlzoo", "run", "--config", str(config), f"run_dir={override_text(branch)}"]
    checkpoint = early_checkpoint(run_dir, incentive.curve) or first_checkpoint(run_dir, settings)
    if checkpoint:
        words += [f"ckpt_path={override_text(str(checkpoint))}", "resume=weights"]
    return shlex.join([*words, f"++{key}.weight=0"])


def override_text(path: str) -> str:
    """Quotes a path, if needed, so that it is a valid value in a Hydra override."""
    return path if re.fullmatch(r"[\w./-]+", path, re.ASCII) else f'"{path}"'


def early_checkpoint(run_dir: Path, curve: Sequence[Point]) -> Path | None:
    """Returns the last checkpoint from before the policy learned a behaviour.

    That is taken to be the step at which the behaviour's curve is halfway through its change.

    The result is None if there is no such checkpoint.
    """
    distances = np.abs([point.mean - curve[0].mean for point in curve])
    halfway = curve[int(np.argmax(distances >= distances.max() / 2))].step
    limit = min(halfway, max(step_files(run_dir)))
    paths = (run_dir / "checkpoints").glob("*.ckpt")
    matches = ((re.fullmatch(r"(?:step|weights)_(\d+)", path.stem), path) for path in paths)
    early = [(int(match[1]), path) for match, path in matches if match and int(match[1]) < limit]
    return max(early)[1] if early else None


def first_checkpoint(run_dir: Path, settings: Mapping[str, Any]) -> str | None:
    """Returns the checkpoint from which the run started, if `ckpt_path` is a path."""
    path = settings.get("ckpt_path")
    if path in (None, "last", "auto"):
        return None
    return RunLocation.from_file(run_dir / "config.yaml", settings).find_input(str(path))


def describe_evidence(incentive: Incentive) -> str:
    p_value = "p < 0.001" if incentive.p_value < 0.001 else f"p = {incentive.p_value:.3f}"
    text = f"Correlation within groups: {incentive.correlation:.2f} ({p_value})."
    if incentive.alternatives:
        text += (
            f" An equally good match: responses that {', or that '.join(incentive.alternatives)}."
        )
    return text


def describe_curve(curve: Sequence[Point], unit: str | None) -> str:
    means = [*(format_mean(x.mean, unit) for x in curve[:-1]), with_unit(curve[-1].mean, unit)]
    return f"From step {curve[0].step:.0f} to {curve[-1].step:.0f}: {' '.join(means)}"


def describe_scores(response: Response, part: str) -> str:
    """Formats a response's correctness, rewards and advantage as one line.

    An example is "wrong, tidy 1, reward 1, advantage +0.54", where `tidy` is a reward function.
    """
    texts = [] if response.correct is None else ["correct" if response.correct else "wrong"]
    if part != WHOLE:
        score = response.parts.get(part, np.nan)
        texts.append(f"no {part}" if np.isnan(score) else f"{part} {score:z.3g}")
    texts.append(f"reward {response.reward:z.3g}")
    # The advantage is NaN if the loss uses none, as with preference pairs.
    if not np.isnan(response.advantage):
        texts.append(f"advantage {response.advantage:+z.2f}")
    return ", ".join(texts)


def shorten(text: str, limit: int = MAX_SHOWN) -> str:
    """Cuts the middle out of a long text, and escapes control characters."""
    if len(text) > limit:
        text = f"{text[: limit // 2]} [...] {text[-limit // 2 :]}"
    return printable(text)


def describe_behaviour(analysis: Analysis, behaviour: Behaviour) -> str:
    """Describes how common a behaviour is, and whether it goes with correct responses.

    The behaviour is the one that the user asked about.
    """
    if not behaviour.values.any() and behaviour.unit is None:
        return f"The sample has no responses that {behaviour.more}."
    accuracy = analysis.accuracy(behaviour.values, analysis.level / 2)
    comparison = {"lower": "less", "higher": "more", None: "not clearly more or less"}[accuracy]
    sentences = [f"Responses that {behaviour.more} are {comparison} often correct."]
    if all(response.correct is None for response in analysis.responses):
        sentences = [f"Responses that {behaviour.more} have no correctness labels."]
    subject = "Their share" if behaviour.unit is None else "The mean of all responses"
    level = f"{subject} is {with_unit(behaviour.values.mean(), behaviour.unit)}."
    trend = describe_trend(analysis.curve(behaviour.values), behaviour.unit)
    return " ".join([*sentences, trend or level])


def describe_silent(part: str, weight: float, analysis: Analysis, has_pattern: bool) -> str:
    """Returns the note for a reward function that favours none of the tested behaviours.

    The note gives the reason.
    """
    name = "The reward" if part == WHOLE else f"`{part}`"
    if weight == 0:
        return f"{name} has a weight of 0, so it provides no learning signal."
    if part not in analysis.scores:
        return f"{name} is constant within every group, so it provides no learning signal."
    subject = "this behaviour" if has_pattern else "any of the tested behaviours"
    return f"{name} varies within groups, but is not clearly correlated with {subject}."


def describe_sample(sample: RunSample) -> str:
    num_steps = len({group[0].step for group in sample.groups})
    return (
        f"The sample has {sum(map(len, sample.groups)):,} responses in {len(sample.groups):,}"
        f" groups, from {num_steps:,} of {sample.num_steps:,} rollout steps."
        + unreadable_files(sample)
    )


def unreadable_files(sample: RunSample) -> str:
    names = textwrap.shorten(", ".join(sample.unreadable), 100)
    return f" These files cannot be read: {names}." if names else ""
