"""Checks whether a study's test questions occur in its training data, before it trains."""

import copy
import csv
import json
from collections.abc import Collection, Mapping, Sequence
from itertools import compress
from pathlib import Path
from typing import Any, NamedTuple

from omegaconf import DictConfig, OmegaConf

from rlzoo.cli.evaluate import command_overrides, configuration
from rlzoo.cli.study.evaluation import Evaluation
from rlzoo.cli.study.settings import valid_configs
from rlzoo.cli.study.variants import Job
from rlzoo.config.answers import accept_missing_answers, adapt_to_rewards
from rlzoo.config.assembly.images import resolve_image_columns
from rlzoo.config.assembly.overlap import remaining_prompts
from rlzoo.config.assembly.parts import build_source
from rlzoo.config.names import to_container
from rlzoo.config.placeholders import is_supervised
from rlzoo.config.schema import check_settings
from rlzoo.data.lazy import Array, as_lazy
from rlzoo.data.log import without_data_log
from rlzoo.data.question_keys import (
    is_trained_on,
    keys_of_rollouts,
    keys_of_split,
    read_keys,
)
from rlzoo.data.rollout_files import rollout_files
from rlzoo.errors import UserError, describe_raised
from rlzoo.evaluation.overlap import overlap_warning
from rlzoo.evaluation.report.comparison.results import Result
from rlzoo.evaluation.suites import make_suite
from rlzoo.logs.status import has_ended
from rlzoo.logs.warning_files import LoggedWarning
from rlzoo.loop.supervised.data import keys_of_corpus
from rlzoo.models.loading import load_config
from rlzoo.records.digests import short_digest
from rlzoo.types import Prompt
from rlzoo.utils.atomic_files import atomic_write
from rlzoo.utils.own_files import remove_own, reserve
from rlzoo.utils.plain_values import value_at
from rlzoo.utils.targets import build, is_node

LEAKS = "leaked_questions.csv"
# These settings determine a run's train/test overlap: runs with equal values have the same overlap.
DATA_SETTINGS = (
    *("data", "eval", "replay", "reward", "environment", "model.path", "model.images"),
    *("datamodule._target_", "datamodule.corpus", "datamodule.rollouts", "datamodule.on_overlap"),
)


class Leak(NamedTuple):
    """A test question that is also in the training data."""

    suite: str
    id: str
    question: str


class Overlap(NamedTuple):
    """The result of checking a run for train/test overlap.

    The run and its evaluation each have a list of warnings.
    """

    of_training: list[LoggedWarning]
    of_evaluation: list[LoggedWarning]
    leaks: Sequence[Leak] = ()


def compare_with_training_data(
    jobs: Sequence[Job], runs: Path, evaluation: Evaluation | None, outdated: Collection[Job]
) -> list[Result]:
    """Checks, for each job that will train, whether test questions are in its training data.

    Returns one `Result` per such job, which holds only the warnings. A job with invalid settings or
    without test questions is left out.

    If any job will train or be evaluated, `LEAKS` in `runs` lists these questions for all jobs.

    Args:
        outdated: jobs whose runs were made with other settings, data or code. Since their training
            data may have changed, those that have ended are compared by their stored hashes.
    """
    if all(is_finished(runs / job.name, evaluation) for job in jobs):
        return []
    kept = {x: read_keys(runs / x.name) for x in outdated if has_ended(runs / x.name)}
    jobs = [job for job in jobs if job not in kept or kept[job] is not None]
    configs = valid_configs(job.variant for job in jobs)
    overlaps: dict[str, Overlap] = {}
    leaks: dict[Leak, set[str]] = {}
    results = []
    for job in jobs:
        cfg = copy.deepcopy(configs.get(job.variant))
        if cfg is None or not (evaluation or cfg.get("eval")):
            continue
        cfg.seed = job.seed
        settings = to_container(cfg, resolve=True)
        identity = json.dumps([value_at(settings, key) for key in DATA_SETTINGS], default=str)
        if (stored := kept.get(job)) is not None:
            identity += short_digest(stored.tobytes())
        if identity not in overlaps:
            overlaps[identity] = try_to_find_overlap(cfg, evaluation, stored)
        of_training, of_evaluation, leaked = overlaps[identity]
        for leak in leaked:
            leaks.setdefault(leak, set()).add(job.variant.name)
        result = Result(*job.key, warnings=of_training, evaluation_warnings=of_evaluation)
        if not has_ended(runs / job.name):
            results.append(result)
    write_leaks(runs, leaks)
    return results


def is_finished(run_dir: Path, evaluation: Evaluation | None) -> bool:
    return has_ended(run_dir) and (evaluation is None or evaluation.is_done(run_dir))


def write_leaks(runs: Path, leaks: Mapping[Leak, set[str]]) -> None:
    """Lists each leaked question with the variants that train on it, or removes an earlier list."""
    if not leaks:
        if (runs / LEAKS).exists():
            remove_own(runs, LEAKS)
        return
    with (
        atomic_write(reserve(runs, LEAKS)) as path,
        path.open("w", encoding="utf-8", errors="replace", newline="") as file,
    ):
        writer = csv.writer(file)
        writer.writerow([*Leak._fields, "variants"])
        writer.writerows([*leak, "; ".join(sorted(names))] for leak, names in leaks.items())
    print(f"{runs / LEAKS} lists the test questions that are in the training data.", flush=True)


def try_to_find_overlap(
    cfg: DictConfig, evaluation: Evaluation | None, stored: Array | None
) -> Overlap:
    """Calls `find_overlap`, and turns any failure into a warning.

    A failure is not fatal, because the data may exist only on the machines where the jobs run.
    """
    try:
        return find_overlap(cfg, evaluation, stored)
    except Exception as error:  # The user's own data source may raise anything.
        reason = str(error) if isinstance(error, UserError) else describe_raised(error)
        message = f"The test questions were not compared with the training data: {reason}"
        return Overlap([LoggedWarning(" ".join(message.split()))], [])


def find_overlap(cfg: DictConfig, evaluation: Evaluation | None, stored: Array | None) -> Overlap:
    """Finds the questions that are in both a run's training data and its benchmarks.

    Both are loaded as the run would load them, unless `stored` has the training data's hashes.
    """
    check_settings(cfg)
    adapt_to_rewards(cfg)
    model = load_config(cfg.model.path, cfg.model.trust_remote_code)
    resolve_image_columns(cfg, model)
    keys = training_keys(cfg) if stored is None else stored
    if keys is None:
        raise UserError("datamodule.corpus contains token ids or is not a list.")
    of_training, leaks = check_suites(cfg.get("eval") or {}, cfg, keys)
    if evaluation is None:
        return Overlap(of_training, [], leaks)
    evaluated = configuration(command_overrides(evaluation.overrides))
    resolve_image_columns(evaluated, model)
    of_evaluation, held_out = check_suites(evaluated.eval, cfg, keys, is_evaluation=True)
    leaks += [x._replace(suite=evaluation.suites.get(x.suite, x.suite)) for x in held_out]
    return Overlap(of_training, of_evaluation, leaks)


def training_keys(cfg: DictConfig) -> Array | None:
    """Returns the hashes of a run's training questions.

    They correspond to `training_keys` of the run's data module.

    The data module is not built, since that would load a model.
    """
    for key in ("replay", "datamodule.rollouts"):
        if path := OmegaConf.select(cfg, key):
            return keys_of_rollouts(rollout_files(path, key))
    if (corpus := cfg.datamodule.get("corpus")) is not None:
        pairs: Any = build(corpus) if is_node(corpus) else OmegaConf.to_object(corpus)
        return keys_of_corpus(pairs)
    source = build_source(cfg)
    if hasattr(source, "require"):
        source.require(solution=is_supervised(cfg), row=reads_rows(cfg))
    with without_data_log():
        train, val = (as_lazy(source.load(split)) for split in ("train", "val"))
        suites = (cfg.get("eval") or {}).items()
        benchmarks = {f"eval.{x}": read_questions(x, node, cfg) for x, node in suites if node}
        return keys_of_split(remaining_prompts(cfg, source, benchmarks, train, val))


def reads_rows(cfg: DictConfig) -> bool:
    """Returns whether the run's environment or the user's agent reads data set columns."""
    return not is_supervised(cfg) and OmegaConf.select(cfg, "environment.target") is not None


def check_suites(
    suites: Mapping[str, DictConfig], cfg: DictConfig, keys: Array, is_evaluation: bool = False
) -> tuple[list[LoggedWarning], list[Leak]]:
    """Returns a warning for each suite that has training questions, and those questions."""
    questions = {name: read_questions(name, node, cfg) for name, node in suites.items() if node}
    warnings = (
        overlap_warning(name, prompts, keys, is_evaluation=is_evaluation)
        for name, prompts in questions.items()
    )
    leaks = [
        Leak(name, prompt.id, prompt.question)
        for name, prompts in questions.items()
        for prompt in compress(prompts, is_trained_on(prompts, keys))
    ]
    return [warning for warning in warnings if warning], leaks


def read_questions(name: str, node: DictConfig, cfg: DictConfig) -> Sequence[Prompt]:
    """Loads the questions of a benchmark, as a run with the settings `cfg` would."""
    if cfg.get("reward") is not None:
        accept_missing_answers(node.data, cfg.reward, OmegaConf.select(cfg, "environment"))
    suite = make_suite(name, node)
    if hasattr(suite.data, "require"):
        suite.data.require(row=reads_rows(cfg))
    with without_data_log():
        return suite.questions(name)
