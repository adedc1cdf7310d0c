"""Converts the settings that older releases saved to a `rlzoo.config.records.Record`.

That covers runs, studies, evaluations and curations. Fields that a release did not store stay
missing, and so are not compared.
"""

import re
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from rlzoo.compatibility import digests
from rlzoo.compatibility.settings import upgrade_config
from rlzoo.declarations import Effect

Fields = dict[str, Any]

# Older releases saved the settings under this checkpoint key if the user ran their own Trainer.
TRAINER_SETTINGS = "rlzoo_settings"
# The prefix of the generated `_target_` path for an object that the user passed in from Python.
LOCAL = "rlzoo.config.local."
# Older releases identified a run by a flat dict of settings and hashes, its "fingerprint". Keys
# with this prefix hold the hashes of files.
FILE = "file "
# Older releases identified a run by a flat dict, its "fingerprint". These keys of that dict are not
# settings.
NOT_SETTINGS = ("rlzoo version", "rewards list their settings")
# Matches a fingerprint's key that ends with the name of a source or group, which may contain dots.
NAMED_NUMBER = re.compile(r"(data\.weights|counts)\.(.+)")
# The name under which an old evaluation stored the digest of the model's config.
MODEL_CONFIG = "config.json of the model"
# The key for an old-format hash of a model's weight files; see `read_released_weights`.
WEIGHT_FILES = "model.weight_files"
LISTS = {"free_on_resume": Effect.EXECUTION, "without_effect": Effect.NOTHING}
# rlzoo 0.3.0 saved text descriptions of rewards and environments. A reward's description omitted
# the arguments in `NOT_IN_VERDICTS`. An environment's description omitted those in
# `NOT_IN_RESPONSES`.
NOT_IN_VERDICTS = (
    *("weight", "wrong", "seconds", "num_workers", "processes", "recycle_after"),
    *("seconds_per_answer", "memory_mb", "max_answer_chars"),
)
NOT_IN_RESPONSES = ("seconds", "threads", "max_episodes", "max_failures")


def listed_effects(attributes: Mapping[str, Any]) -> dict[str, Effect]:
    """Maps arguments to the `Effect` of changing them, using a class's old-style lists.

    The old style is an attribute, such as `free_on_resume`, that lists the arguments which may
    change. `LISTS` has the names of these attributes.
    """
    effects: dict[str, Effect] = {}
    for attribute, effect in LISTS.items():
        names = attributes.get(attribute, ())
        effects |= dict.fromkeys([names] if isinstance(names, str) else names, effect)
    return effects


# --- checkpoints ----------------------------------------------------------------------------------


def upgrade_run_record(run: dict[str, Any], checkpoint: Mapping[str, Any]) -> None:
    """Upgrades the settings saved in a checkpoint's run state, in place, if there are any."""
    record = run["record"] or {}
    if record.get("config"):
        upgrade_config(record["config"])
    if "settings" in record:
        return
    origin = checkpoint.get("policy_origin") or {}
    if record.get("config"):
        run["record"] = upgrade_command_record(record)
    elif TRAINER_SETTINGS in checkpoint:
        run["record"] = upgrade_trainer_record(checkpoint[TRAINER_SETTINGS], origin.get("model"))


def upgrade_command_record(record: Mapping[str, Any]) -> Fields:
    """Converts the settings that an older `rlzoo run` or `rlzoo.train` saved to today's format."""
    config = record["config"]
    dependencies = record.get("dependencies") or {}
    objects = dependencies.get("rewards", {}) | {"sampler": dependencies.get("sampler")}
    settings = {"environment": None} | config | {k: x for k, x in objects.items() if x}
    configured = {**settings.pop("algo_fixed", {}), **config["algo"]}
    settings["algo"] = built_algorithm(configured, record.get("built_algorithm"))
    implied: list[str] = []
    found = {"model.weights": dependencies.get("weights")}
    if files := record.get("model"):
        found["model.config"] = files["config"]
        found[WEIGHT_FILES] = None if dependencies.get("weights") else files["weights"]
    return {
        "settings": with_objects(settings, "", implied),
        "implied": implied,
        "digests": {name: digest for name, digest in found.items() if digest},
        "config": config,
    }


def built_algorithm(configured: Mapping[str, Any], built: Mapping[str, Any] | None) -> Fields:
    """Returns the `algo` settings that an old run was built with.

    They include the optimizer and the schedule that the run used, if those are known.
    """
    factories = ("optimizer", "scheduler", "lr")
    node = {name: x for name, x in configured.items() if name not in (*factories, "policy")}
    if built is not None:
        return node | dict(built)
    # Drop the saved `tokens_per_microbatch`. It is the microbatch size after fitting to memory, not
    # the value that the constructor got.
    node.pop("tokens_per_microbatch", None)
    if not str(node.get("_target_")).startswith("rlzoo.") or LOCAL in node["_target_"]:
        # Leave out the optimizer and the schedule. They are unknown, because a user's constructor
        # may have wrapped them.
        return node
    if isinstance(configured.get("optimizer"), Mapping):
        return node | {name: configured[name] for name in factories if name in configured}
    return node | with_optimizer_lr({"lr": configured["lr"]} if configured.get("lr") else {})


def with_optimizer_lr(arguments: Mapping[str, Any]) -> Fields:
    return (
        {**arguments, "optimizer": {"lr": arguments["lr"]}} if "lr" in arguments else {**arguments}
    )


def upgrade_trainer_record(record: Mapping[str, Any], model: str | None) -> Fields:
    """Converts the settings that an older release saved in a user's Trainer to today's format.

    Args:
        model: the name of the model, if the checkpoint has it elsewhere.
    """
    settings = {name: x for name, x in record.items() if x is not None or name == "environment"}
    dependencies = settings.pop("dependencies", {})
    settings["model"] = {"path": dependencies.get("model", model)}
    if lora := settings["algo"].get("lora"):
        settings["model"]["lora"] = lora
    # None stood for the default seed.
    if (settings.get("sampler") or {}).get("seed", 0) is None:
        settings["sampler"] = {k: x for k, x in settings["sampler"].items() if k != "seed"}
    # `critic_lr=None` stood for the model's default learning rate.
    if settings["algo"].get("critic_lr", 0) is None:
        settings["algo"] = {k: x for k, x in settings["algo"].items() if k != "critic_lr"}
    implied = ["model"]
    weights = dependencies.get("weights")
    return {
        "settings": with_objects(settings, "", implied),
        "implied": implied,
        "digests": {"model.weights": weights} if weights else {},
    }


def record_of_hyperparameters(checkpoint: Mapping[str, Any]) -> Fields:
    """Recovers settings from numeric hyperparameters, for a checkpoint without settings."""
    arguments = checkpoint.get("hyper_parameters", {})
    numbers = {name: x for name, x in arguments.items() if isinstance(x, int | float)}
    return {"settings": {"algo": with_optimizer_lr(numbers)}}


def with_objects(node: Mapping[str, Any], key: str, implied: list[str]) -> Fields:
    """Replaces each user object's placeholder `_target_` with its saved description.

    A path without a description is left out. The keys of the objects are appended to `implied`.
    """
    if LOCAL in str(node.get("_target_")):
        implied.append(key)
        others = {name: x for name, x in node.items() if name != "instance"}
        node = others | node.get("instance", {})
    settings = {}
    for name, value in node.items():
        if isinstance(value, Mapping):
            settings[name] = with_objects(value, f"{key}.{name}" if key else name, implied)
        elif LOCAL not in str(value):
            settings[name] = value
    return settings


def read_released_weights(stored: dict[str, Any], present: Mapping[str, Any], folder: Path) -> None:
    """Upgrades a checkpoint's old-style digest of the model's weight files, in place.

    If the files in `folder` still match the old digest, the current digest takes its place.
    Otherwise the old one is stored under the current key, so that the comparison finds a
    difference.

    Args:
        stored, present: the digests in the checkpoint's record and in the current run's record.
    """
    released = stored.pop(WEIGHT_FILES, None)
    if released is not None and folder.is_dir() and "model.weights" in present:
        is_same = released == digests.model_files_digest(folder)
        stored["model.weights"] = present["model.weights"] if is_same else released


# --- studies and curations ------------------------------------------------------------------------


def upgrade_fingerprint(stored: Mapping[str, Any], present: Mapping[str, Any]) -> Fields:
    """Converts a run's old fingerprint to the fields of a `Record`.

    The fingerprint is the flat dict of settings that an old study saved for the run.

    Args:
        present: the digests of the record that it is compared with.
    """
    if "settings" in stored:
        return dict(stored)
    fields = split_fingerprint(stored, present)
    fields["settings"].setdefault("environment", None)
    return fields


def split_fingerprint(fingerprint: Mapping[str, Any], present: Mapping[str, Any]) -> Fields:
    settings: Fields = {}
    found = {}
    for key, value in fingerprint.items():
        if key.startswith(FILE):
            name = key.removeprefix(FILE)
            is_same = name in present and digests.has_block_digest(Path(name), value)
            found[name] = present[name] if is_same else value
        elif key not in NOT_SETTINGS:
            *groups, name = key.split(".")
            if named := NAMED_NUMBER.fullmatch(key):
                groups, name = named[1].split("."), named[2]
            node = settings
            for group in groups:
                node = node.setdefault(group, {})
            node[name] = value
    return {"settings": without_parser_version(settings), "digests": found}


def without_parser_version(node: Any) -> Any:
    """Removes `parser_version` from nested settings.

    A later parser reads most data as before, so a new version alone must not make a stored result
    stale.
    """
    if not isinstance(node, Mapping):
        return node
    return {name: without_parser_version(x) for name, x in node.items() if name != "parser_version"}


def upgrade_stage_record(
    metadata: Mapping[str, Any], name: str, present: Mapping[str, Any]
) -> Fields:
    """Converts the metadata that an old `rlzoo curate` stage saved to `Record` fields.

    See `upgrade_fingerprint`.
    """
    if "record" in metadata:
        return dict(metadata["record"])
    fields = split_fingerprint(metadata["settings"], present)
    return fields | {"settings": {"curate": {name: fields["settings"]}}}


# --- evaluations ----------------------------------------------------------------------------------


def upgrade_conditions(stored: Mapping[str, Any], other: Mapping[str, Any]) -> dict[str, Any]:
    """Upgrades the settings that an old evaluation saved with its responses to today's format.

    The result has the current keys `reward_record` and `generation_record`.

    Args:
        other: the conditions that they are compared with.
    """
    conditions = dict(stored)
    reward = released_reward(conditions, other.get("reward_record") or {})
    generation = released_generation(conditions, other.get("generation_record") or {})
    return {"reward_record": reward, "generation_record": generation} | conditions


def rewrote_curated_rows(conditions: Mapping[str, Any]) -> bool:
    """Returns whether an evaluation was saved by rlzoo 0.3.0, which altered curated data rows."""
    return conditions.keys().isdisjoint(("reward_fingerprint", "reward_record"))


def released_reward(conditions: dict[str, Any], other: Mapping[str, Any]) -> Fields:
    """Pops an old evaluation's reward settings, and returns them in today's format."""
    text = conditions.pop("judge", None)
    truncated = conditions.pop("truncated", None)
    if fingerprint := conditions.pop("reward_fingerprint", None):
        return split_fingerprint(fingerprint, other.get("digests", {}))
    if text is None:
        return {}
    reward = other.get("settings", {}).get("reward")
    is_same = reward is not None and text == verdict_text(reward, other["implied"])
    target = reward["_target_"] if is_same else text
    return {"settings": {"reward": {"_target_": target, "truncated": truncated}}}


def released_generation(conditions: dict[str, Any], other: Mapping[str, Any]) -> Fields:
    """Pops an old evaluation's model, engine and environment settings, and upgrades them.

    It is the counterpart of `released_reward`.
    """
    if "weights" not in conditions:
        return {}
    present = other.get("digests", {})
    text = conditions.pop("environment", None)
    fields = split_fingerprint(conditions.pop("generation_fingerprint", {}), present)
    settings = fields["settings"]
    settings["engine"] = settings.get("engine", {}) | {"_target_": conditions.pop("engine", None)}
    environment = other.get("settings", {}).get("environment")
    if "environment" not in settings:
        settings["environment"] = text
        if environment and text == node_text(environment, "environment", other["implied"]):
            settings["environment"] = {"_target_": environment["_target_"]}
    weights = conditions.pop("weights")
    config = fields["digests"].pop(MODEL_CONFIG, None)
    if path := other.get("settings", {}).get("model", {}).get("path"):
        is_same = digests.has_weights_id(path, weights)
        fields["digests"]["model.weights"] = present.get("model.weights") if is_same else weights
        if config is not None and digests.has_other_config(path, config):
            fields["digests"]["model.config"] = config
    return fields


def verdict_text(reward: Mapping[str, Any], implied: list[str]) -> str:
    """Returns rlzoo 0.3.0's text description of the reward functions that judge correctness."""
    verdict = reward.get("verdict")
    names = [verdict] if isinstance(verdict, str) else verdict or ()
    nodes = {f"reward.parts.{name}": reward["parts"][name] for name in names} or {"reward": reward}
    return " ".join(node_text(node, key, implied) for key, node in nodes.items())


def node_text(node: Mapping[str, Any], key: str, implied: list[str]) -> str:
    """Formats a config node as rlzoo 0.3.0 did: its class, then its explicit arguments.

    The arguments in `NOT_IN_VERDICTS` or `NOT_IN_RESPONSES` are left out.
    """
    excluded = NOT_IN_RESPONSES if key == "environment" else NOT_IN_VERDICTS
    names = [x for x in node if x not in ("_target_", *excluded) and f"{key}.{x}" not in implied]
    return " ".join([node["_target_"], *(f"{name}={node[name]}" for name in names)])
