"""Reads run directories, and finds the settings in which runs differ."""

import math
import re
from collections.abc import Sequence
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from rlzoo.errors import UserError
from rlzoo.evaluation.report.comparison.results import COST_NAMES, Labels, Result
from rlzoo.evaluation.scores import stored_suites
from rlzoo.logs.loggers import (
    AVG,
    PASS,
    VAL_REWARD,
    first_comparable_row,
    read_metrics,
    read_rows,
    validated_ks,
)
from rlzoo.logs.panels import COST_COLUMNS, phase_group
from rlzoo.logs.part_settings import PART_KEY, part_settings
from rlzoo.logs.run_settings import latest_settings
from rlzoo.logs.scores import ScoreHistory, score_history
from rlzoo.logs.status import has_ended, read_json, read_summary
from rlzoo.redaction import without_passwords
from rlzoo.utils.plain_values import leaves

# Maps a Hydra config group to the setting that identifies the chosen option. Choosing an option
# also changes other settings.
CHOICES = {
    "algo": "algo._target_",
    "sampler": "sampler._target_",
    "model": "model.path",
    "data": "data._target_",
}
# The options `model=hf` and `data=file` can load any model or file. Report titles therefore show
# the name from the path instead of "hf" or "file".
NAMED_BY_PATH = (("model", "hf"), ("data", "file"))
# Choosing a model config also sets these top-level settings.
MODEL_KEYS = ("lr", "critic_lr", "limits", "val_every")
# Maps a nested setting, such as `algo.lr`, to the top-level setting that supplies its default, such
# as `lr`. The run uses the nested value. If two nested settings map to the same top-level setting,
# the later entry wins.
READ_BY = {
    "algo.lr": "lr",
    "algo.optimizer.lr": "lr",
    "algo.critic_lr": "critic_lr",
    "callbacks.validation.every": "val_every",
}
# These settings are ignored when the settings of runs are compared.
IGNORED_KEYS = ("run_dir", "seed", "ckpt_path", "resume", "report", "debug")
SUMMARY_TOTALS = ("responses", "tokens", "updates", "seconds", "planning_share", "pilot_share")
# The report shows a per-rank time breakdown for at most this many steps.
MAX_RANK_STEPS = 50

# A column has a value for each row of metrics.csv, with None for empty cells.
Column = list[float | None]


class Fork(NamedTuple):
    """The point at which a run branched off from another run's checkpoint.

    The other run is called the trunk. Up to this step, the branch's metrics.csv has its rows.
    """

    trunk: str  # the name of the run that was branched from
    rollout_step: int


class Run(NamedTuple):
    """The settings and metrics of a run, which may still be unfinished."""

    folder: Path
    config: dict[str, Any]  # the settings, keyed by dotted names such as `algo.lr`
    environment: dict[str, Any]
    summary: dict[str, Any]  # empty until the run has ended
    metrics: dict[str, Column]

    @property
    def name(self) -> str:
        return self.folder.resolve().name

    @property
    def fork(self) -> Fork | None:
        """The run and step that this run branched off from, or None if it is not a branch."""
        fork = self.environment.get("fork")
        if not fork:
            return None
        checkpoint = Path(fork["checkpoint"])
        is_in_run = checkpoint.parent.name == "checkpoints" and len(checkpoint.parts) > 2
        return Fork(checkpoint.parts[-3 if is_in_run else -1], fork["rollout_step"])

    @property
    def part_weights(self) -> dict[str, float]:
        """The weight of each reward function, according to the run's latest settings."""
        return {name: part.weight for name, part in part_settings(self.config).items()}

    @property
    def choices(self) -> dict[str, str]:
        """The names of the run's algorithm, sampler, model and data.

        They are derived from the settings if the summary lacks them: before the end of a run, or
        if it was started from Python.
        """
        names = {name: short_name(self.config.get(key)) for name, key in CHOICES.items()}
        if path := self.config.get("data.path"):
            paths = path if isinstance(path, list) else [path]
            names["data"] = " + ".join(map(short_name, paths))
        return {name: str(self.summary.get(name, value)) for name, value in names.items()}

    @property
    def title_names(self) -> dict[str, str]:
        """The names of the run's algorithm, sampler, model and data, for the report's title.

        The settings `model=hf` and `data=file` stand for any model or file, so their names are
        taken from the paths. The other names are those of `choices`.
        """
        summary = dict(item for item in self.summary.items() if item not in NAMED_BY_PATH)
        return self._replace(summary=summary).choices

    @property
    def has_verdicts(self) -> bool:
        """Whether the reward marks responses as correct or wrong, besides giving a number.

        It is also True if the run has logged no reward. If a resume has replaced the reward, the
        latest one counts.
        """
        names = {*self.metrics}
        if first := first_comparable_row(self.metrics, VAL_REWARD):
            latest = {name for name in names if {*self.metrics[name][first:]} - {None}}
            names = latest if latest & {"reward", VAL_REWARD} else names
        has_accuracy = "accept_rate" in names or bool(validated_ks(names))
        return has_accuracy or not names & {"reward", VAL_REWARD}

    @property
    def k(self) -> int | None:
        """The k of the most recent validation's avg@k, or None if the run has no avg@k."""
        by_row = {
            row: k
            for k in validated_ks(self.metrics)
            for row, score in enumerate(self.metrics[f"{AVG}{k}"])
            if score is not None
        }
        return by_row[max(by_row)] if by_row and self.has_verdicts else None

    def values(self, name: str, k: int | str = "") -> list[float]:
        """Returns the values of a column in order, skipping empty cells."""
        return [value for value in self.metrics.get(f"{name}{k}", []) if value is not None]

    def score(self) -> str:
        """Returns the name of the column that holds the validation score.

        The score is avg@k in [0, 1], or the mean reward if the reward does not grade responses as
        correct or wrong.
        """
        return f"{AVG}{self.k}" if self.has_verdicts else VAL_REWARD

    def history(self) -> ScoreHistory:
        """Returns the validation scores that were logged since their definition last changed."""
        first = first_comparable_row(self.metrics, self.score())
        steps, scores = (self.metrics.get(x, [])[first:] for x in ("rollout_step", self.score()))
        return score_history(steps, scores)

    def result(self, labels: Labels) -> Result:
        """Collects the cost and the score of each validation, for comparing runs.

        It uses the same validations as `history`.
        """
        first = first_comparable_row(self.metrics, self.score())
        cells = zip(self.metrics["rollout_step"], self.metrics.get(self.score(), []), strict=False)
        by_step = {step: i for i, (step, x) in enumerate(cells) if i >= first and x is not None}
        # If a step was validated again after a resume, the later row is kept.
        rows = [*by_step.values()]
        costs = [COST_COLUMNS.get(name, name) for name in COST_NAMES]
        columns = [*costs, f"{AVG}{self.k}", f"{PASS}{self.k}", VAL_REWARD]
        curve = {
            name.rpartition("/")[2]: np.array(self.metrics[name], float)[rows].tolist()
            for name in columns
            if name in self.metrics
        }
        if "reward" in curve:
            first = first_comparable_row(self.metrics, VAL_REWARD)
            rewards = zip(rows, curve["reward"], strict=True)
            curve["reward"] = [reward if row >= first else math.nan for row, reward in rewards]
        totals = {name: self.summary[name] for name in SUMMARY_TOTALS if name in self.summary}
        return Result(labels, self.config.get("seed"), curve, totals, has_ended=bool(self.summary))


def short_name(value: str | None) -> str:
    """Shortens a class or path: `rlzoo.samplers.GVM` to gvm, `org/Model-7B` to Model-7B."""
    if value is None:
        return "none"
    if value.startswith("rlzoo."):
        return re.sub("(Prompts|Budgets)$", "", value.rpartition(".")[2]).lower()
    return value.rstrip("/").rpartition("/")[2]


def read_run(folder: Path) -> Run:
    """Reads a run directory, except for rollouts and budgets.

    Raises:
        UserError: it is not a run directory, or the run has not finished a rollout step.
    """
    if not (folder / "config.yaml").is_file():
        raise UserError(f"{folder} is not a run directory: config.yaml is missing.")
    if stored_suites(folder):
        raise UserError(
            f"{folder} is an evaluation, not a training run. Its scores are in figures.txt."
            " Compare two evaluations with: rlzoo evaluate 'compare=[A,B]'."
        )
    if not (folder / "metrics.csv").is_file():
        raise UserError(f"{folder} has no metrics.csv. Train with logger=default or logger=csv.")
    metrics = read_metrics(folder)
    if not metrics:
        raise UserError(f"{folder}/metrics.csv has no rows yet. Wait for the first rollout step.")
    config = latest_settings(folder)
    return Run(
        folder,
        without_passwords(dict(leaves(config))),
        without_passwords(read_json(folder / "environment.json")),
        read_summary(folder) if has_ended(folder) else {},
        {
            name: [x if math.isfinite(x) else None for x in values.tolist()]
            for name, values in metrics.items()
        },
    )


def rank_seconds(folder: Path) -> dict[int, dict[str, list[float]]]:
    """Returns the seconds that each rank spent on each activity in the longest rollout steps.

    The result is empty for a run with one rank.
    """
    steps: dict[int, dict[str, list[float]]] = {}
    for row in read_rows(folder / "ranks.csv"):
        num_ranks = len({name.partition("/")[0] for name in row if "/" in name})
        groups: dict[str, list[float]] = {}
        for name, text in row.items():
            rank, _, phase = name.partition("/")
            if phase:
                totals = groups.setdefault(phase_group(phase), [0.0] * num_ranks)
                totals[int(rank)] += float(text or 0)
        steps[int(row["rollout_step"])] = groups
    longest = sorted(steps, key=lambda step: -sum(map(sum, steps[step].values())))
    return {step: steps[step] for step in sorted(longest[:MAX_RANK_STEPS])}


def differing_settings(runs: Sequence[Run]) -> dict[str, list[Any]]:
    """Maps each setting that differs between the runs to its value in each run.

    A setting of an algorithm, sampler, model, data source or reward part counts only if it differs
    between runs that use the same one. Keys with the same last name and the same values are copies
    of one setting, and only the shortest of them counts.
    """
    configs = [used_settings(run) for run in runs]
    choices = {name: choice_names(runs, name) for name in CHOICES}
    choices = {name: values for name, values in choices.items() if len(set(values)) > 1}
    settings = dict[str, list[Any]](choices)
    copies = set[tuple[str, str]]()
    keys = dict.fromkeys(key for config in configs for key in config)
    for key in sorted(keys, key=lambda key: key.count(".")):
        if key.rpartition(".")[2] in IGNORED_KEYS:
            continue
        values = [config.get(key) for config in configs]
        # Equal values, such as 0 and 0.0, get one spelling. False may mean something else than 0.
        if not any(isinstance(value, bool) for value in values):
            values = [values[values.index(value)] for value in values]
        choice = choices.get(choice_of_key(key), [""] * len(runs))
        if (part := PART_KEY.match(key)) and key != (target := f"{part[0]}._target_"):
            choice = [str(config.get(target)) for config in configs]
        identity = key.rpartition(".")[2], str(values)
        is_different = len({*zip(choice, map(str, values), strict=True)}) > len({*choice})
        if is_different and identity not in copies:
            copies.add(identity)
            settings[key] = values
    return settings


def choice_names(runs: Sequence[Run], group: str) -> list[str]:
    """Returns the option that each run has chosen in a config group, such as "algo".

    Only a summary has the option's real name, so an unfinished run takes that of a finished run
    with the same settings in this group.
    """

    def settings(run: Run) -> str:
        items = (x for x in used_settings(run).items() if x[0].startswith(f"{group}."))
        return str(sorted(x for x in items if x[0].rpartition(".")[2] not in IGNORED_KEYS))

    finished = {settings(run): run for run in runs if run.summary}
    named = [run if run.summary else finished.get(settings(run), run) for run in runs]
    return [run.choices[group] for run in named]


def used_settings(run: Run) -> dict[str, Any]:
    """Normalizes a run's settings, so that they can be compared with those of other runs.

    `sizes` is dropped, since it only holds defaults of other settings. The values in effect replace
    the top-level settings, as `READ_BY` lists. Paths inside the run directory become relative to
    it.
    """
    config = {key: without_run_dir(run, key) for key in run.config if not key.startswith("sizes.")}
    for reader, key in READ_BY.items():
        if (value := config.pop(reader, None)) is not None:
            config[key] = value
    return config


def without_run_dir(run: Run, key: str) -> Any:
    """Returns a setting's value, relative to the run directory if it is a path in there."""
    value = run.config[key]
    run_dir = f"{run.config.get('run_dir', '')}/"
    # A run directory may be named after a value that is no path, such as `cosine` or `1`.
    is_declared = key in run.environment.get("follow_run_dir", ())
    is_path = is_declared or key.endswith("_dir") or "/" in str(value)
    if is_path and f"{value}/".startswith(run_dir):
        return f"{value}/".removeprefix(run_dir)[:-1]
    return value


def choice_of_key(key: str) -> str:
    """Returns the config group that a setting belongs to."""
    root = key.partition(".")[0]
    is_model = root in MODEL_KEYS or (key.endswith(".path") and root != "data")
    return "model" if is_model else root


def run_labels(runs: Sequence[Run]) -> list[str]:
    """Labels each run by its differing settings.

    Runs that differ only in the seed share a label.

    If a run is a branch of another run, all runs are labelled by their folder names instead, unless
    two runs differ only in the seed or have the same folder name.
    """
    labels = setting_labels(runs)
    names = [run.name for run in runs]
    are_distinct = len({*labels}) == len({*names}) == len(runs)
    return names if are_distinct and any(run.fork for run in runs) else labels


def setting_labels(runs: Sequence[Run]) -> list[str]:
    """Labels each run by the settings in which the runs differ.

    A label has the first few of these settings, and more if they are needed to tell runs apart.
    """
    columns = []
    for key, values in differing_settings(runs).items():
        name = key.removesuffix("._target_").rpartition(".")[2]
        if PART_KEY.fullmatch(key.removesuffix("._target_")) and len({*values} - {None}) == 1:
            columns.append([f"with {name}" if v else f"without {name}" for v in values])
        else:
            columns.append([str(v) if key in CHOICES else f"{name}={v}" for v in values])
    if not columns:
        return ["equal settings"] * len(runs)
    settings = [*zip(*columns, strict=True)]
    for length in range(min(4, len(columns)), len(columns) + 1):
        labels = [", ".join(texts[:length]) for texts in settings]
        if len({*labels}) == len({*settings}):
            break
    return labels
