"""Compares the test questions of a study with the training data of its runs, before they train."""

import copy
import json
from collections.abc import Collection, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from omegaconf import DictConfig, OmegaConf

from rlzoo.cli.evaluate import command_overrides, configuration
from rlzoo.cli.study.changes import read_fingerprint
from rlzoo.cli.study.evaluation import Evaluation
from rlzoo.cli.study.output import has_ended
from rlzoo.cli.study.settings import valid_configs
from rlzoo.cli.study.variants import Job
from rlzoo.config.answers import accept_missing_answers, adapt_to_rewards
from rlzoo.config.assembly.images import resolve_image_columns
from rlzoo.config.assembly.parts import build_source
from rlzoo.config.names import to_container
from rlzoo.config.placeholders import is_supervised
from rlzoo.config.schema import check_settings
from rlzoo.data.lazy import Array, as_lazy
from rlzoo.data.log import without_data_log
from rlzoo.data.question_keys import (
    QUESTION_KEYS,
    index_train_split,
    keys_of_prompts,
    keys_of_rollouts,
    write_keys,
)
from rlzoo.data.rollout_files import rollout_files
from rlzoo.errors import UserError, describe_raised
from rlzoo.evaluation.overlap import is_overlap_warning, overlap_warning
from rlzoo.evaluation.report.comparison.results import Result
from rlzoo.evaluation.suites import make_suite
from rlzoo.logs.warning_files import WARNINGS, LoggedWarning, read_warnings, write_warnings
from rlzoo.loop.launch.run_dir import LOG
from rlzoo.loop.supervised.data import keys_of_corpus
from rlzoo.models.loading import load_config
from rlzoo.types import Prompt
from rlzoo.utils.targets import build, is_node
from rlzoo.utils.values import value_at

# Runs in which these settings are equal have the same overlap.
DATA_SETTINGS = (
    *("data", "eval", "replay", "reward", "environment", "model.path", "model.images"),
    *("datamodule._target_", "datamodule.corpus", "datamodule.rollouts", "datamodule.on_overlap"),
)


class Overlap(NamedTuple):
    """The warnings that a run and its evaluation will give, and the keys that it will store."""

    of_training: list[LoggedWarning]
    of_evaluation: list[LoggedWarning]
    keys: Array | None = None


def compare_with_training_data(
    jobs: Sequence[Job], runs: Path, evaluation: Evaluation | None, outdated: Collection[Job]
) -> list[Result]:
    """Returns a result without scores for each job that will train, with its warnings of overlap.

    Finished runs of earlier versions are compared too, and get the right count in their files.

    Args:
        outdated: jobs whose runs were made with other settings or data.
    """
    old = [x for x in jobs if x not in outdated and lacks_count(runs / x.name, evaluation)]
    jobs = [job for job in jobs if job in old or not has_ended(runs / job.name)]
    configs = valid_configs(job.variant for job in jobs)
    overlaps: dict[str, Overlap] = {}
    results = []
    for job in jobs:
        cfg = copy.deepcopy(configs.get(job.variant))
        if cfg is None or not (evaluation or cfg.get("eval")):
            continue
        cfg.seed = job.seed
        settings = to_container(cfg, resolve=True)
        identity = json.dumps([value_at(settings, key) for key in DATA_SETTINGS], default=str)
        if identity not in overlaps:
            overlaps[identity] = try_to_find_overlap(cfg, evaluation)
        of_training, of_evaluation, keys = overlaps[identity]
        result = Result(*job.key, warnings=of_training, evaluation_warnings=of_evaluation)
        if job not in old:
            results.append(result)
        elif evaluation and keys is not None:
            correct_count(runs / job.name, evaluation, keys, of_evaluation)
    return results


def try_to_find_overlap(cfg: DictConfig, evaluation: Evaluation | None) -> Overlap:
    """Returns `find_overlap`, or a warning if it fails: the data may exist only where jobs run."""
    try:
        return find_overlap(cfg, evaluation)
    except Exception as error:  # The user's own data source may raise anything.
        reason = str(error) if isinstance(error, UserError) else describe_raised(error)
        message = f"The test questions were not compared with the training data: {reason}"
        return Overlap([LoggedWarning(" ".join(message.split()))], [])


def find_overlap(cfg: DictConfig, evaluation: Evaluation | None) -> Overlap:
    """Reads the data and the suites as the run and its evaluation will, and compares them."""
    check_settings(cfg)
    adapt_to_rewards(cfg)
    model = load_config(cfg.model.path, cfg.model.trust_remote_code)
    resolve_image_columns(cfg, model)
    keys = training_keys(cfg)
    if keys is None:
        raise UserError("datamodule.corpus has token ids, or is no list.")
    of_training = suite_warnings(cfg.get("eval") or {}, cfg, keys)
    if evaluation is None:
        return Overlap(of_training, [], keys)
    evaluated = configuration(command_overrides(evaluation.overrides))
    resolve_image_columns(evaluated, model)
    return Overlap(of_training, suite_warnings(evaluated.eval, cfg, keys), keys)


def training_keys(cfg: DictConfig) -> Array | None:
    """Returns the `training_keys` of a run's data module, without loading a model to build it."""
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
    index = index_train_split(train, val, cfg.datamodule.get("on_overlap"))
    return keys_of_prompts(index, reads_rows(cfg))


def reads_rows(cfg: DictConfig) -> bool:
    """Tells whether the run has an environment or an agent that reads the columns of a row."""
    return not is_supervised(cfg) and OmegaConf.select(cfg, "environment.target") is not None


def suite_warnings(
    suites: Mapping[str, DictConfig], cfg: DictConfig, keys: Array
) -> list[LoggedWarning]:
    questions = {name: read_questions(name, node, cfg) for name, node in suites.items() if node}
    warnings = (overlap_warning(name, prompts, keys) for name, prompts in questions.items())
    return [warning for warning in warnings if warning]


def read_questions(name: str, node: DictConfig, cfg: DictConfig) -> Sequence[Prompt]:
    """Reads the questions of a suite for the model of a run with these settings."""
    if cfg.get("reward") is not None:
        accept_missing_answers(node.data, cfg.reward, OmegaConf.select(cfg, "environment"))
    suite = make_suite(name, node)
    if hasattr(suite.data, "require"):
        suite.data.require(row=reads_rows(cfg))
    with without_data_log():
        return suite.questions(name)


def lacks_count(run_dir: Path, evaluation: Evaluation | None) -> bool:
    """Tells whether a finished run is of a version whose evaluations counted only the questions in
    its rollout files. Without a fingerprint, it is unknown whether its data is still the same."""
    if evaluation is None or not has_ended(run_dir) or read_fingerprint(run_dir) is None:
        return False
    return not (run_dir / QUESTION_KEYS).exists() or has_only_log(run_dir / evaluation.folder)


def has_only_log(folder: Path) -> bool:
    return (folder / LOG).exists() and not (folder / WARNINGS).exists()


def correct_count(
    run_dir: Path, evaluation: Evaluation, keys: Array, warnings: Sequence[LoggedWarning]
) -> None:
    """Gives a run of an earlier version its keys, and its evaluation the count that follows."""
    write_keys(run_dir, keys)
    folder = run_dir / evaluation.folder
    if (folder / LOG).exists():
        others = [warning for warning in read_warnings(folder) if not is_overlap_warning(warning)]
        write_warnings(folder, [*warnings, *others])
