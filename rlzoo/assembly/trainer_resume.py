"""Compares the settings of a program that resumes in a Trainer with those in its checkpoint."""

import logging
from collections.abc import Mapping, Sequence
from typing import Any, cast

from lightning import Trainer

from rlzoo.assembly.dependencies import (
    DEPENDENCIES,
    Dependencies,
    code_digests,
    code_warnings,
    describe_other_weights,
    difference_warnings,
    has_other_weights,
    model_warnings,
    saved_dependencies,
)
from rlzoo.assembly.protocols import Algorithm
from rlzoo.assembly.record import (
    algorithm_arguments,
    class_name,
    describe_algorithm,
    plain_items,
    recorded_lr,
)
from rlzoo.assembly.reward_record import describe_reward, with_instances
from rlzoo.compatibility.checkpoints import settings_from_hyperparameters
from rlzoo.compatibility.defaults import released_lr
from rlzoo.config.changes import changed_values, describe_changes, with_fixed_arguments
from rlzoo.config.omitted import fill_omitted
from rlzoo.config.source_nodes import MIXTURE, REWARDS
from rlzoo.config.subclasses import OPTIMIZATION, has_constructor
from rlzoo.errors import UserError
from rlzoo.models.checkpoints import run_state
from rlzoo.models.defaults import model_defaults
from rlzoo.models.weight_digests import weight_digests
from rlzoo.rewards.by_source import RewardBySource
from rlzoo.rng import default_seed

log = logging.getLogger(__name__)

SETTINGS = "rlzoo_settings"  # key of a Trainer's checkpoint
BUILT_ALGORITHM = "built_algorithm"  # key of the record of `rlzoo run`; released versions have none
GROUPS = ("sampler", "datamodule")  # of the record that are compared as they are
REWARD_GROUPS = ("reward", REWARDS)


def initial_record(trainer: Trainer) -> dict[str, Any]:
    """The part of a Trainer's record that is taken at the start: during the run, files may be
    edited and the objects of a reward may change."""
    data = vars(trainer)["datamodule"]
    settings = data_settings(data)
    reward = getattr(data, "reward", None)
    record = {name: with_instances(settings[name]) for name in REWARD_GROUPS if settings.get(name)}
    if "reward" not in record and reward is not None:  # the program has built it
        default = reward.rewards[None] if isinstance(reward, RewardBySource) else reward
        record["reward"] = describe_reward(default)
    if names := getattr(data, "compared_in_trainer", ()):
        record["datamodule"] = plain_items({name: getattr(data, name) for name in names})
    source = cast(Algorithm, trainer.lightning_module).policy_source
    has_files = source.loads_by_name and source.options.get("init_from") is None
    record[DEPENDENCIES] = Dependencies(
        model=source.name,
        weights=weight_digests(source.find_path()) if has_files else None,
        code=code_digests(reward),
    )
    return record


def trainer_record(trainer: Trainer, initial: Mapping[str, Any]) -> dict[str, Any]:
    """The settings of a Trainer's run that a resume compares.

    Args:
        initial: see `initial_record`.
    """
    data = vars(trainer)["datamodule"]
    settings = data_settings(data)
    record = {name: settings[name] for name in GROUPS if name in settings} | dict(initial)
    if "sampler" in record:
        record["sampler"] |= getattr(data, "released_defaults", None) or {}
    if settings.get("environment") or getattr(data, "environment", None) is None:  # not a built one
        record["environment"] = settings.get("environment")
    if settings.get("data"):
        record["data"] = source_weights(settings["data"])
    record["algo"] = describe_algorithm(cast(Algorithm, trainer.lightning_module))
    record["trainer"] = {
        "precision": str(trainer.precision),
        "gradient_clip_val": trainer.gradient_clip_val,
    }
    return record


def data_settings(data: Any) -> dict[str, Any]:
    """The settings that a data module has built its parts from; empty if it got them all."""
    resolved = getattr(data, "resolved", None)
    return {} if resolved is None else resolved.record.to_dict()


def source_weights(data: Mapping[str, Any]) -> dict[str, Any]:
    """The keys of the node `data` that the fingerprint of the prompts does not cover."""
    if data["_target_"] == MIXTURE:
        return {"sources": {key: {"weight": x["weight"]} for key, x in data["sources"].items()}}
    return {name: data[name] for name in ("_target_", "weights") if name in data}


def saved_settings(checkpoint: dict[str, Any]) -> Mapping[str, Any]:
    """The record in a checkpoint of a Trainer or of `rlzoo run`."""
    if SETTINGS in checkpoint:
        return dict(checkpoint[SETTINGS])
    if record := run_state(checkpoint).get("record"):
        config = dict(record["config"])
        return config | {"algo": record.get(BUILT_ALGORITHM, config["algo"])}
    return settings_from_hyperparameters(checkpoint)


def keep_released_lr(algo: Algorithm, checkpoint: dict[str, Any]) -> None:
    """Lets a run that was started with a released default keep it. The checkpoint's states of
    optimizer and schedule have the rate too, for strategies that have built them already."""
    if not algo.lr_choice.is_default or "auto_lr" in checkpoint:
        return
    if lr := released_lr(recorded_lr(saved_settings(checkpoint)), algo.lr_choice.declared):
        algo.lr_choice.fix(lr)


def check_trainer_resume(
    trainer: Trainer, checkpoint: dict[str, Any], initial: Mapping[str, Any]
) -> None:
    """Warns of changes that take effect.

    Args:
        initial: see `initial_record`.

    Raises:
        UserError: a changed setting would be overwritten by the checkpoint, or contradicts it.
    """
    algo = cast(Algorithm, trainer.lightning_module)
    record = trainer_record(trainer, initial)
    changed = changes_since(checkpoint, record, algo)
    texts = describe_changes(changed, vars(trainer)["datamodule"], record)
    if refused := texts["fixed"] + texts["optimizer"]:
        lines = "".join(f"\n  {text}" for text in refused)
        algorithm = type(algo).__name__
        raise UserError(
            f"The run of {trainer.ckpt_path} cannot be resumed, because these settings have"
            f" changed:{lines}\nUse the values on the left, or start a new fit from the weights"
            f" alone, without ckpt_path: {algorithm}.load_from_checkpoint(FILE, lr=...)."
        )
    if trainer.is_global_zero:
        for message in change_warnings(checkpoint, texts["weights"], record[DEPENDENCIES]):
            log.warning(message)


def changes_since(
    checkpoint: dict[str, Any], record: Mapping[str, Any], algo: Algorithm
) -> dict[str, tuple[Any, Any]]:
    """`changed_settings` if either the checkpoint or this run is of a Trainer.

    Args:
        record: of this run, whose node `algo` is from `describe_algorithm`.
    """
    before = as_in_trainer(saved_settings(checkpoint), algo)
    before.pop(DEPENDENCIES, None)
    if has_constructor(type(algo)) and not describes_built_algorithm(checkpoint):
        before["algo"] = without_factories(before["algo"])
    before, after = fill_omitted(before, record)
    changed = changed_values(by_class_names(before), by_class_names(after))
    return {key: pair for key, pair in changed.items() if not is_default_pair(key, pair, algo)}


def describes_built_algorithm(checkpoint: dict[str, Any]) -> bool:
    """Whether a checkpoint has the optimizer and schedule that trained. The settings of `rlzoo run`
    have those that the constructor got, and a user's constructor may wrap them."""
    return SETTINGS in checkpoint or BUILT_ALGORITHM in (run_state(checkpoint)["record"] or {})


def without_factories(node: Mapping[str, Any]) -> dict[str, Any]:
    """The node `algo` with nothing of its optimizer and schedule but the learning rate."""
    arguments = {name: value for name, value in node.items() if name not in OPTIMIZATION}
    optimizer = node.get("optimizer") or {}
    if "lr" in optimizer:
        arguments["optimizer"] = {"lr": optimizer["lr"]}
    return arguments


def is_default_pair(key: str, pair: tuple[Any, Any], algo: Algorithm) -> bool:
    """Whether one value is a constructor's None, and the other what it may stand for."""
    if None not in pair:
        return False
    if key in ("algo.lora", "algo.quantization"):  # the model has them, and is checked on loading
        return True
    if key == "algo.critic_lr":
        return model_defaults(algo.policy_source.path).critic_lr in pair
    # The program that saved the checkpoint may not have called `seed_everything`.
    return key == "sampler.seed" and (default_seed() in pair or 0 in pair)


def change_warnings(
    checkpoint: dict[str, Any], changes: Sequence[str], dependencies: Dependencies
) -> list[str]:
    """The warnings for changed settings that take effect, and for changed dependencies."""
    record = checkpoint.get(SETTINGS) or run_state(checkpoint)["record"] or {}
    saved = saved_dependencies(record, checkpoint)
    if has_other_weights(saved, dependencies):
        changes = [*changes, describe_other_weights(saved, dependencies)]
    warnings = code_warnings(saved, dependencies) + model_warnings(saved, dependencies)
    return warnings + difference_warnings(changes)


def as_in_trainer(record: Mapping[str, Any], algo: Algorithm) -> dict[str, Any]:
    """A saved record in the form of `trainer_record`.

    `rlzoo run` has no nodes for an optimizer and a schedule that it leaves to the class, and then
    has the learning rate as an argument of the algorithm.
    """
    converted = with_fixed_arguments(record)
    if converted.get("reward") is None:  # released versions did not describe a built one
        converted.pop("reward", None)
    node = converted["algo"]
    arguments = algorithm_arguments(algo)
    for name in ("optimizer", "scheduler"):
        if name in node and node[name] == arguments[name]:
            del node[name]
    optimizer = node.get("optimizer", {})
    if node.get("lr") and optimizer is not None and "lr" not in describe_algorithm(algo):
        node["optimizer"] = {"lr": node["lr"], **optimizer}
    return converted


def by_class_names(node: Mapping[str, Any]) -> dict[str, Any]:
    """A record that names classes without their modules, since a program may move them."""
    named = {key: by_class_names(x) if isinstance(x, Mapping) else x for key, x in node.items()}
    if "_target_" in node:
        named["_target_"] = class_name(node)
    if isinstance(environment := named.get("environment"), dict):
        for key in environment.keys() & {"target", "tools"}:
            environment[key] = without_modules(environment[key])
    return named


def without_modules(paths: Any) -> Any:
    """The last name of an import path, or of each one in a list."""
    if isinstance(paths, list):
        return [without_modules(path) for path in paths]
    return paths.rpartition(".")[2] if isinstance(paths, str) else paths
