"""Analyses which behaviour the reward favours, for a run's diagnosis and report (docs/why.md)."""

import math
from collections.abc import Collection
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from rlzoo.errors import UserError
from rlzoo.evaluation.report.runs import Run
from rlzoo.evaluation.report.stored_files import StoredFile, numbered_files, stored_file
from rlzoo.logs.loggers import VAL_REWARD, first_comparable_row
from rlzoo.logs.scores import scored_mean
from rlzoo.rewards.incentives.analysis import CAUTION, Incentive
from rlzoo.rewards.incentives.files import sample_columns, step_files
from rlzoo.rewards.incentives.runs import (
    Explanation,
    describe_evidence,
    describe_scores,
    explain_sample,
    read_settings,
    sample_run,
)
from rlzoo.utils.uncertainty import Z_95, difference_noise

MAX_TEXT = 20_000  # Examples are cut to this many characters.
# While a run trains, its analysis is repeated only when its saved steps have grown by this factor.
# The analysis samples the whole run, so it reads old steps, and one more step hardly changes it.
REFRESH_GROWTH = 1.1


class Conflict(NamedTuple):
    """A period of a training run in which the reward rose and the accuracy fell."""

    split: str  # "validation" or "training"
    # The mean reward at the start and at the end of the period.
    rewards: tuple[float, float]
    accuracies: tuple[float, float]
    # The reward function whose weighted mean rose most in this period; None if no function is known
    # to have risen.
    part: str | None


class Analysed(NamedTuple):
    """The analysis of a run, and the rollout files that the run had at that time."""

    files: list[StoredFile]
    explanation: Explanation | None


# The latest analysis of each run directory. Both the diagnosis and the HTML report need it.
_analyses: dict[Path, Analysed] = {}


def validation_noise(run: Run, first_error: float, last_error: float) -> float:
    """Returns the `difference_noise` of two validations, given their standard errors."""
    # A run saves one response to each of its first validation questions.
    files = numbered_files(run.folder / "validation")
    count = files[-1][1].num_rows if files else 0
    return difference_noise(first_error, last_error, count)


def find_conflict(run: Run) -> Conflict | None:
    """Looks for a rising reward with falling accuracy, first in validation, then in training."""
    return (validation_conflict(run) or training_conflict(run)) if run.has_verdicts else None


def rows_of_latest_reward(run: Run, mask: NDArray[np.bool_]) -> list[int]:
    """Lists the marked rows of metrics.csv since a resume last changed what the reward means."""
    first = first_comparable_row(run.metrics, VAL_REWARD)
    return [row for row in range(first, len(mask)) if mask[row]]


def validation_conflict(run: Run) -> Conflict | None:
    """Looks for a rising reward with falling accuracy between two validations.

    The last validation is compared with the first one, and then with the best one.
    """
    names = (run.score(), VAL_REWARD, "val/stderr")
    if not all(name in run.metrics for name in names):
        return None
    accuracy, reward, error = (np.array(run.metrics[name], float) for name in names)
    rows = rows_of_latest_reward(run, np.isfinite(accuracy + reward + error))
    if not rows:
        return None
    end = rows[-1]
    for start in (rows[0], max(rows, key=lambda i: accuracy[i])):
        noise = validation_noise(run, error[start], error[end])
        if accuracy[start] - accuracy[end] > noise and reward[end] > reward[start]:
            part = largest_gain(run, "val/reward/", [start], [end])
            rewards = reward[start], reward[end]
            return Conflict("validation", rewards, (accuracy[start], accuracy[end]), part)
    return None


def training_conflict(run: Run) -> Conflict | None:
    """Looks for a rising reward with falling accuracy in the training responses.

    The last quarter of the rollout steps is compared with the first. The noise is estimated as if
    each group were all correct or all wrong, which gives an upper bound.
    """
    names = ("accept_rate", "reward", "num_groups")
    if not all(name in run.metrics for name in names):
        return None
    accuracy, reward, groups = (np.array(run.metrics[name], float) for name in names)
    rows = rows_of_latest_reward(run, np.isfinite(accuracy + reward) & (groups > 0))
    if len(rows) < 2:
        return None
    quarter = max(1, len(rows) // 4)
    start = rows[:quarter]
    end = rows[-quarter:]
    accuracies = accuracy[start].mean(), accuracy[end].mean()
    rewards = reward[start].mean(), reward[end].mean()
    mean = sum(accuracies) / 2
    noise = Z_95 * math.sqrt(mean * (1 - mean) * (1 / groups[start].sum() + 1 / groups[end].sum()))
    if accuracies[0] - accuracies[1] > noise and rewards[1] > rewards[0]:
        return Conflict("training", rewards, accuracies, largest_gain(run, "reward/", start, end))
    return None


def largest_gain(run: Run, prefix: str, start: list[int], end: list[int]) -> str | None:
    """Returns the reward function whose weighted mean rose most between two stages of a run.

    `start` and `end` select the rows of metrics.csv for these stages.
    """
    gains = {}
    for part, weight in run.part_weights.items():
        if prefix + part in run.metrics:
            means = np.array(run.metrics[prefix + part], float)
            before, after = (scored_mean(means[x], np.isnan(means[x])) for x in (start, end))
            gains[part] = weight * (after - before)
    return max((part for part in gains if gains[part] > 0), key=gains.__getitem__, default=None)


def explain(run: Run) -> Explanation | None:
    """Analyses which behaviour the run's reward favours, as `rlzoo why` does.

    Returns None if the reward is only the accuracy, or if the run has no groups to compare.
    """
    rewards = run.values("reward")
    accuracies = run.values("accept_rate")
    is_accuracy = len(rewards) == len(accuracies) and np.allclose(rewards, accuracies)
    if is_accuracy:
        return None
    files = [*map(stored_file, step_files(run.folder).values())]
    latest = _analyses.get(run.folder)
    if latest is None or not is_current(latest, files, has_ended=bool(run.summary)):
        latest = Analysed(files, analyse(run.folder))
        _analyses[run.folder] = latest
    return latest.explanation


def forget_other_analyses(run_dirs: Collection[Path]) -> None:
    """Frees the analyses of all runs but these."""
    for run_dir in _analyses.keys() - run_dirs:
        _analyses.pop(run_dir, None)


def is_current(analysed: Analysed, files: list[StoredFile], has_ended: bool) -> bool:
    """Returns whether an analysis still stands for a run that now has `files`."""
    count = len(analysed.files)
    if has_ended or len(files) >= REFRESH_GROWTH * count:
        return files == analysed.files
    return files[:count] == analysed.files


def analyse(folder: Path) -> Explanation | None:
    try:
        settings = read_settings(folder)
        sample = sample_run(folder, settings)
        for name in sample.unreadable:
            # Repeats the read that has failed, so that the diagnosis names the file and its error.
            file = stored_file(folder / "rollouts" / name)
            file.read(sample_columns(file.columns))
        return explain_sample(folder, settings, sample)
    except UserError:
        return None


def incentive_data(run: Run) -> list[dict[str, Any]]:
    """Collects the data that incentives.js displays."""
    explanation = explain(run)
    return [card_data(x, explanation) for x in explanation.incentives] if explanation else []


def card_data(incentive: Incentive, explanation: Explanation) -> dict[str, Any]:
    first = incentive.examples[0]
    return {
        "sentence": incentive.sentence,
        "is_harmful": incentive.is_harmful,
        "evidence": f"{describe_evidence(incentive)} {CAUTION} {explanation.sample}",
        "behaviour": incentive.behaviour,
        "unit": incentive.unit,
        "steps": [point.step for point in incentive.curve],
        "means": [point.mean for point in incentive.curve],
        "question": f"Two responses from step {first.step} to this question: "
        f"{first.question[:MAX_TEXT]}",
        "examples": [
            {"scores": describe_scores(x, incentive.part), "text": x.text[:MAX_TEXT]}
            for x in incentive.examples
        ],
        "fix": explanation.fix(incentive.part) if incentive.is_harmful else None,
    }
