"""Checks the optimizer and schedule, and finds unused settings, before a model loads."""

import logging
import math
import warnings
from typing import Any

import torch
from hydra.errors import InstantiationException
from hydra.utils import instantiate
from omegaconf import DictConfig, OmegaConf

from rlzoo.algos.base.policy_algorithm import PolicyAlgorithm
from rlzoo.config.names import to_container
from rlzoo.config.origins import user_settings
from rlzoo.config.placeholders import expected_length, is_supervised, written_passes
from rlzoo.config.schema import raise_problems
from rlzoo.config.signatures import HYDRA, class_path, is_listed
from rlzoo.config.subclasses import overridden_defaults
from rlzoo.errors import UserError, first_line
from rlzoo.learning.auto_lr import at_start_lr
from rlzoo.learning.optimization import build_schedule, learning_rates, schedule_problem
from rlzoo.utils.cluster import is_first
from rlzoo.utils.overriding import effective_class, overrides
from rlzoo.utils.signatures import call_signature
from rlzoo.utils.targets import target_of

log = logging.getLogger(__name__)


def warn_unused(cfg: DictConfig, algorithm_takes_lr: bool = False) -> None:
    """Warns of settings from the command line or `rlzoo.train` that no component reads.

    Args:
        algorithm_takes_lr: whether the algorithm gets `lr` although no setting refers to it.
    """
    references = str(to_container(cfg, resolve=False))
    rollout_settings = ("engine", "sampler", "reward", "eval", "val_every", "replay", "pipeline")
    supervised = is_supervised(cfg)
    if algorithm_takes_lr:
        references += "${lr}"
    unused = []
    for key, override in user_settings(cfg).items():
        group = key.partition(".")[0]
        only_referenced = key in ("lr", "critic_lr") or key.startswith("sizes.")
        if (only_referenced and f"${{{key}}}" not in references) or (
            supervised and group in rollout_settings
        ):
            unused.append(override)
        elif key == "strategy.timeout" and cfg.trainer.devices * cfg.trainer.num_nodes == 1:
            unused.append(override)
        elif key == "sizes.max_responses":
            warn_of_replaced_passes(cfg)
    if unused and is_first():
        names = ", ".join(dict.fromkeys(unused))
        log.warning(f"{names} has no effect: no component of this run reads it.")
    if cfg.resume == "weights" and cfg.ckpt_path is None and is_first():
        log.warning("resume=weights has no effect without a checkpoint. Set ckpt_path too.")


def check_supervised_replay(cfg: DictConfig) -> None:
    if is_supervised(cfg) and cfg.replay is not None:
        raise UserError(
            f"replay={cfg.replay}: algo=sft does not use this setting. Use datamodule.rollouts to"
            " train on the correct responses from a run."
        )


def warn_of_replaced_passes(cfg: DictConfig) -> None:
    """Warns if `sizes.max_responses=${passes:N}` (N passes over the data) has no effect.

    That setting is only a default, which any other limit replaces.
    """
    passes = written_passes(cfg.sizes)
    if passes and is_first():
        log.warning(
            f"sizes.max_responses=${{passes:{passes}}} has no effect: it is only a default, and any"
            " other limit overrides it. To apply both, set"
            f" limits.max_responses=${{passes:{passes}}}."
        )


def warn_of_unused_hooks(cfg: DictConfig, algorithm: type) -> None:
    """Warns if the config disables a user's `default_optimizer` or `default_scheduler`."""
    has_optimizer = cfg.algo.get("optimizer") is not None
    has_scheduler = cfg.algo.get("scheduler", "auto") != "auto"
    is_replaced = {"optimizer": has_optimizer, "scheduler": has_optimizer or has_scheduler}
    for name in sorted(overridden_defaults(algorithm)):
        if is_replaced[name] and is_first():
            log.warning(
                f"{algorithm.__name__}.default_{name} is not used, because the {name} comes from"
                " the config or the resumed checkpoint. To use this method, start a run without any"
                " algo.optimizer or algo.scheduler settings, and set the learning rate with lr=."
            )


# Only this many updates of a learning-rate schedule are checked, which takes half a second.
MAX_UPDATES = 20_000


def build_trial(cfg: DictConfig) -> tuple[Any, dict[str, str]]:
    """Builds `algo.optimizer` and `algo.scheduler` on dummy parameters, to find errors early.

    Returns:
        The schedule (None if there is none), and a dict from each faulty setting to its problem.
    """
    shapes = [(1, 1), (1,)] if trains_vectors(cfg) else [(1, 1)]
    made: Any = [
        {"name": "policy", "params": [torch.nn.Parameter(torch.zeros(shape)) for shape in shapes]}
        for _ in range(count_groups(cfg))
    ]
    for name in ("optimizer", "scheduler"):
        node = cfg.algo.get(name)
        key = f"algo.{name}"
        if node is None:
            return None, {}
        if isinstance(node, str):
            return None, {key: f"cannot be {node} here. Remove it to use the default."}
        try:
            with warnings.catch_warnings(action="ignore"):
                factory = at_start_lr(instantiate(node))
                made = build_schedule(factory, made) if name == "scheduler" else factory(made)
        except (InstantiationException, TypeError, ValueError, RuntimeError) as error:
            if not node.get("_partial_"):
                return None, {
                    key: ("needs _partial_: true, because it is built after the parameters exist.")
                }
            reason = first_line(error.__cause__ or error)
            return None, {key: f"cannot be built with {describe_settings(node)}: {reason}"}
        if isinstance(made, torch.optim.SparseAdam) and has_default_parameters(cfg):
            return None, {key: "is SparseAdam, which needs sparse gradients. Use Adam."}
    return made, {}


def count_groups(cfg: DictConfig) -> int:
    """Returns the number of parameter groups on which to try the optimizer and the schedule.

    An algorithm's own groups are unknown until its models exist. A list in the schedule's settings
    may have a value for each of them.
    """
    node = cfg.algo.get("scheduler")
    hook = getattr(target_of(cfg.algo), "parameter_groups", None)
    if hook is PolicyAlgorithm.parameter_groups or not isinstance(node, DictConfig):
        return 1
    return max([1, *(len(value) for value in node.values() if OmegaConf.is_list(value))])


def trains_vectors(cfg: DictConfig) -> bool:
    """Returns whether the optimizer is certain to get 1-D parameters as well as matrices.

    LoRA adapters are all matrices, and a user's algorithm may choose its own parameters.
    """
    return not cfg.model.get("lora") and has_default_parameters(cfg)


def has_default_parameters(cfg: DictConfig) -> bool:
    """Returns whether the settings alone determine which parameters the optimizer gets."""
    algorithm = target_of(cfg.algo)
    if not isinstance(algorithm, type) or not is_listed(class_path(effective_class(algorithm))):
        return False
    hooks = ("build_models", "parameter_groups", "configure_optimizers")
    return not any(overrides(algorithm, hook) for hook in hooks)


def describe_settings(node: DictConfig) -> str:
    settings = {str(name): value for name, value in node.items() if name not in HYDRA[1:]}
    return ", ".join(f"{name}={value}" for name, value in settings.items())


def check_optimizer(cfg: DictConfig) -> Any:
    """Builds the optimizer and scheduler on dummy parameters, and returns the scheduler.

    Raises a UserError if either cannot be built.
    """
    schedule, problems = build_trial(cfg)
    raise_problems(problems)
    return schedule


def check_schedule(
    cfg: DictConfig, updates_per_step: int | None = None, sampler: object = None
) -> None:
    """Warns or raises a UserError if the learning-rate schedule does not fit the run.

    Args:
        updates_per_step: the algorithm's updates per rollout step; None reads them from the
            settings.
        sampler: the run's sampler; None reads its pilots from the settings.
    """
    schedule = check_optimizer(cfg)
    updates = max_updates(cfg, updates_per_step, sampler)
    if schedule is None:
        return
    settings = describe_settings(cfg.algo.scheduler)
    if "metrics" in call_signature(schedule.step).parameters:
        raise UserError(
            f"algo.scheduler ({settings}) monitors a metric, but rlzoo steps the scheduler after"
            " each update without one. Choose another scheduler, or return it with a monitor from"
            " configure_optimizers."
        )
    if updates is None:
        return
    try:
        rates = learning_rates(schedule, min(updates, MAX_UPDATES))
    except ValueError as error:
        raise UserError(
            f"algo.scheduler ({settings}) {error}, but the run makes up to {updates:,}. Extend the"
            " schedule to cover the run, or lower limits.max_updates."
        ) from error
    # Under a limit on tokens, shorter responses make the run longer than `updates`.
    if OmegaConf.select(cfg, "limits.max_tokens"):
        return
    problem = schedule_problem(rates, float(schedule.optimizer.param_groups[0]["initial_lr"]))
    if problem and "restarts" not in settings.lower():
        log.warning(
            f"algo.scheduler ({settings}) does not match a run of up to {updates:,} updates:"
            f" {problem}."
        )


def max_updates(
    cfg: DictConfig, updates_per_step: int | None, sampler: object = None
) -> int | None:
    """Returns how many updates the run makes before a limit stops it, or None if unknown.

    `limits.max_seconds` is ignored. For a replay or supervised training, only `limits.max_updates`
    counts, rounded up to whole steps.
    """
    if cfg.replay is None and not is_supervised(cfg):
        tokens = cfg.datamodule.max_response_tokens
        costs, length = expected_length(cfg, tokens, updates_per_step, sampler=sampler)
        return length and length[0] * costs.updates
    limit: int | None = OmegaConf.select(cfg, "limits.max_updates")
    if is_supervised(cfg):
        updates_per_step = cfg.datamodule.get("updates_per_step")
    if limit is None or updates_per_step is None:
        return limit
    return math.ceil(limit / updates_per_step) * updates_per_step
