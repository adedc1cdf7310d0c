"""Builds the settings snapshot in checkpoints, which lets a resume detect changes.

The record has the same structure for `rlzoo run`, `rlzoo.train` and a Trainer.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, cast

from lightning import Trainer

from rlzoo.algos.base.initial_weights import policy_digests, teacher_digests
from rlzoo.algos.base.settings import algorithm_arguments
from rlzoo.declarations import Effect
from rlzoo.errors import UserError
from rlzoo.models.lora.adapters import lora_settings
from rlzoo.models.policy import load_policy
from rlzoo.records.comparison import Difference, with_action
from rlzoo.records.descriptions import node_of, plain_items
from rlzoo.records.effects import REFUSE, REWARDS, WARN, Caller
from rlzoo.records.record import Record, make_record, without_policy
from rlzoo.rewards.by_source import RewardBySource
from rlzoo.samplers.base import callback_sampler
from rlzoo.utils.introspection import constructor_arguments

if TYPE_CHECKING:
    from rlzoo.algos.base.policy_algorithm import PolicyAlgorithm

# These algorithm arguments are not copied as they are into the checkpoint's `algo` settings. Each
# is saved either in another config group, or after conversion to the form that training uses.
OF_OTHER_NODES = ("policy", "lora", "quantization", "lr", "optimizer", "scheduler")
# These data module arguments are not saved under `datamodule` in a checkpoint's settings. They
# correspond to other config groups or keys.
COMPONENTS = (
    *("data", "reward", "engine", "tools", "environment", "sampler", "template", "agent"),
    *("source", "tokenizer", "model", "trust_remote_code", "prefetch"),
)
# A resume allows some settings to change, with a warning. This dict maps each kind of change to the
# text that tells the user its consequence.
RESULTS = {
    Effect.ROUNDING: "results are the same up to rounding",
    Effect.CODE: "if that changes results, the run will differ from an uninterrupted one",
}


def trainer_record(trainer: Trainer) -> Record:
    """Returns the settings snapshot for the checkpoints of a run in a user's own Trainer.

    In such a run, the user constructed the algorithm and the data module.
    """
    algo = cast("PolicyAlgorithm", trainer.lightning_module)
    data = vars(trainer)["datamodule"]
    source = algo.policy_source
    settings = {
        "model": with_adapters(
            {"_target_": load_policy, "path": source.name} | source.options, algo
        ),
        "algo": algorithm_node(algo),
        "datamodule": data_module_node(data),
        "trainer": {
            "_target_": type(trainer),
            "precision": str(trainer.precision),
            "gradient_clip_val": trainer.gradient_clip_val,
            "gradient_clip_algorithm": trainer.gradient_clip_algorithm,
        },
        "pipeline": "one_step" if getattr(data, "prefetch", False) else "none",
    }
    # Treat the model and the data module's class like defaults, not like settings that the user
    # chose. A user's program can build them in many equivalent ways.
    implied = ["model", "datamodule._target_"]
    if hasattr(data, "sampler") and getattr(data, "resolved", None) is None:
        implied += ["sampler", "datamodule"]
    record = make_record(settings | component_nodes(data), Caller.TRAINER, implied=implied)
    if source.loads_by_name:
        record.digests.update(policy_digests(algo, source.find_path(), source.options["init_from"]))
    record.digests.update(teacher_digests(algo))
    return record


def algorithm_node(algo: PolicyAlgorithm) -> dict[str, Any]:
    """Describes the algorithm as a config node, with the optimizer and schedule in use."""
    arguments = algorithm_arguments(algo)
    node = {name: x for name, x in plain_items(arguments).items() if name not in OF_OTHER_NODES}
    # `critic_lr=None` stands for the model's default learning rate, so record the rate that the
    # critic really uses.
    if node.get("critic_lr", 0) is None:
        node["critic_lr"] = getattr(algo, "critic_lr", None)
    optimizer = node_of(algo.optimizer_factory)
    if algo.lr_choice.configured == "auto":
        optimizer["lr"] = "auto"
    # Save the algorithm's `lr` argument separately if it differs from the optimizer's learning
    # rate. In that case, the argument is meant for a subclass's `configure_optimizers`.
    if arguments["lr"] != optimizer.get("lr"):
        node |= plain_items({"lr": arguments["lr"]})
    scheduler = algo.scheduler_factory
    # A scheduler that is a plain function is saved under a separate key. It may build any schedule,
    # so it cannot be compared with a scheduler from a config file.
    is_opaque = scheduler is not None and not isinstance(scheduler, partial)
    node["scheduler_function" if is_opaque else "scheduler"] = scheduler
    return {"_target_": type(algo), **node, "optimizer": optimizer}


def with_adapters(model: Mapping[str, Any], algo: PolicyAlgorithm) -> dict[str, Any]:
    """Returns the `model` node with the run's LoRA and quantization settings added.

    They may have been given to the algorithm or to the model.
    """
    source = algo.policy_source
    lora = source.lora or source.options.get("lora") or model.get("lora")
    quantization = source.quantization or model.get("quantization")
    return {**model, "lora": lora and lora_settings(lora), "quantization": quantization}


def data_module_node(data: Any) -> dict[str, Any]:
    """Describes a data module as a config node, including its automatically chosen sizes."""
    arguments = constructor_arguments(data)
    # Without an explicit seed, a resumed run keeps the seed of its checkpoint.
    if arguments.get("seed") is None:
        arguments.pop("seed", None)
    chosen = {name: getattr(data, name, None) for name, x in arguments.items() if x is None}
    values = plain_items(arguments) | plain_items(chosen)
    return {"_target_": type(data)} | {k: x for k, x in values.items() if k not in COMPONENTS}


def component_nodes(data: Any) -> dict[str, Any]:
    """Describes each component of a data module, such as its reward, as a config node.

    This is the node that the component was built from, or else a description of the user's object.
    """
    resolved = getattr(data, "resolved", None)
    config = {} if resolved is None else without_policy(resolved.config, resolved.config["model"])
    reward = getattr(data, "reward", None)
    objects = {
        "data": getattr(data, "source", None),
        "sampler": getattr(data, "sampler", None),
        "reward": reward.rewards[None] if isinstance(reward, RewardBySource) else reward,
        "environment": getattr(data, "environment", None),
        "engine": getattr(data, "engine", None),
    }
    nodes = {
        name: config.get(name) or node_of(thing)
        for name, thing in objects.items()
        if thing is not None
    }
    if resolved is not None and (callback := callback_sampler(data.trainer)):
        nodes["sampler"] = node_of(callback)
    return {"environment": None, REWARDS: config.get(REWARDS) or {}} | nodes


def check_differences(
    differences: Sequence[Difference], caller: Caller, checkpoint: str | Path, fix: str
) -> list[str]:
    """Returns the warnings about settings that changed between a checkpoint and its resume.

    Args:
        fix: the error message's advice on what the user can do other than undo the changes.

    Raises:
        UserError: a setting has changed that a resume must not change.
    """
    if refused := with_action(differences, caller, REFUSE):
        lines = "".join(f"\n  {difference}" for difference in refused)
        raise UserError(
            f"Can't resume from {checkpoint} because these settings have changed:{lines}\n"
            f"Restore the values on the left, or {fix}."
        )
    texts: dict[str, list[str]] = {}
    for difference in with_action(differences, caller, WARN):
        result = RESULTS.get(difference.effect, "the run will differ from an uninterrupted one")
        texts.setdefault(result, []).append(str(difference))
    return [f"Resumed with changes ({', '.join(x)}): {result}." for result, x in texts.items()]
