"""Converts the stored records of runs, studies, evaluations and curations."""

import copy
from collections.abc import Mapping
from typing import Any

from rlzoo.migration.settings import (
    class_name,
    migrate_defaults,
    migrate_settings,
    node_at,
    nodes_in,
)

Fields = dict[str, Any]

# The first formats have the settings under this checkpoint key if the user ran their own Trainer.
TRAINER_SETTINGS = "rlzoo_settings"
# Those settings describe only these groups in the form of today's settings.
TRAINER_GROUPS = ("model", "algo", "sampler", "engine", "trainer")
# The prefix of the generated `_target_` path for an object that the user passed in from Python.
LOCAL = "rlzoo.records.local."
# These rewards compared answers exactly before they had the setting `rounded_references`.
VERIFIERS = ("MathReward", "MajorityVote")
# rlzoo's copy of this schedule of transformers replaced it as the default in 0.8.0.
CONSTANT_SCHEDULE = "get_constant_schedule_with_warmup"
NOT_COMPARABLE = "it is from rlzoo 0.4.0 or earlier, whose settings can't be compared"
UNCHECKED_WEIGHTS = (
    "Its digest of the initial model can't be compared, so another model goes unnoticed."
)


def is_before(version: str | None, release: tuple[int, int]) -> bool:
    """Returns whether a recorded version precedes a release. The first versions recorded none."""
    return tuple(map(int, (version or "0.0").split(".")[:2])) < release


def migrate_record(record: Fields) -> list[str]:
    """Converts the fields of a `Record` in place.

    Returns:
        A sentence for each behavior or check that the recorded run had, and that no longer exists.
    """
    settings = record.get("settings") or {}
    changes = migrate_settings(settings) + migrate_settings(record.get("config") or {})
    for config in (settings, record.get("config") or {}):
        migrate_defaults(config, record.get("schema"))
    for node in nodes_in(settings):
        if class_name(node) in VERIFIERS:
            node.setdefault("rounded_references", False)
    scheduler = node_at(settings, "algo.scheduler") or {}
    is_constant = str(scheduler.get("_target_")).endswith(f".{CONSTANT_SCHEDULE}")
    if is_constant and is_before(record.get("version"), (0, 8)):
        scheduler["_target_"] = f"rlzoo.learning.optimization.{CONSTANT_SCHEDULE}"
    return changes + migrate_digests(record.get("digests", {}))


def migrate_digests(digests: Fields) -> list[str]:
    changes = []
    for key, digest in [*digests.items()]:
        if isinstance(digest, list):
            # rlzoo 0.5.0 and earlier hashed a part of each tensor, and saved no names.
            del digests[key]
            changes.append(UNCHECKED_WEIGHTS)
        elif key.endswith(".py"):
            # From 0.9.0 to 0.11.0, another digest and a plus sign precede today's.
            digests[key] = digest.rpartition("+")[2]
    return changes


def migrated_record(stored: Mapping[str, Any]) -> Fields:
    """Returns a converted copy of the fields of a `Record`."""
    record = copy.deepcopy(dict(stored))
    migrate_record(record)
    return record


def migrated_fingerprint(stored: Mapping[str, Any]) -> Fields:
    """Returns a converted copy of the record that a study keeps beside a run.

    Its `settings` are None if they are `NOT_COMPARABLE`, and `num_resumes` is None if unknown.
    """
    missing: Fields = {"settings": None, "digests": {}, "inputs": {}, "num_resumes": None}
    return missing | migrated_record(stored)


def migrated_stage(metadata: Mapping[str, Any], inputs: str | None = None) -> Fields:
    """Returns a converted copy of the metadata that a stage of a curation saves with its result.

    Its `record` is None if it is `NOT_COMPARABLE`.

    Args:
        inputs: the digest of the stage's inputs to assume if the metadata predates it.
    """
    record = migrated_record(metadata["record"]) if "record" in metadata else None
    return {"inputs": inputs, **metadata, "record": record}


def restorable_settings(settings: Fields, version: str) -> Fields:
    """Returns the settings in a Trainer's record from which a resume may take values."""
    return settings if version else {name: settings.get(name) or {} for name in TRAINER_GROUPS}


def migrate_run_record(run: Fields, checkpoint: Mapping[str, Any]) -> list[str]:
    """Converts the record in a checkpoint's run state in place, as `migrate_record` does."""
    record = run["record"] or {}
    changes = migrate_settings(record.get("config") or {})
    if "settings" not in record and record.get("config"):
        run["record"] = record_of_command(record)
    elif "settings" not in record and TRAINER_SETTINGS in checkpoint:
        changes += migrate_settings(checkpoint[TRAINER_SETTINGS])
        model = checkpoint["policy_origin"].get("model")
        run["record"] = record_of_trainer(checkpoint[TRAINER_SETTINGS], model)
    elif "settings" not in record and "Checkpoint" not in checkpoint["callbacks"]:
        # A run with `Checkpoint` keeps no record, so that its fuller config.yaml is read instead.
        run["record"] = record_of_hyperparameters(checkpoint)
    return changes + migrate_record(run["record"] or {})


def record_of_hyperparameters(checkpoint: Mapping[str, Any]) -> Fields:
    """Recovers settings from numeric hyperparameters, for a checkpoint without settings."""
    arguments = checkpoint.get("hyper_parameters", {})
    numbers = {name: x for name, x in arguments.items() if isinstance(x, int | float)}
    return {"settings": {"algo": with_optimizer_lr(numbers)}}


def record_of_command(record: Mapping[str, Any]) -> Fields:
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
    return {
        "settings": with_objects(settings, "", implied),
        "implied": implied,
        "digests": {name: digest for name, digest in found.items() if digest},
        "config": config,
    }


def record_of_config(config: Fields) -> Fields:
    """Builds a record from a run's config.yaml, for a checkpoint that has none."""
    return migrated_record(record_of_command({"config": config}))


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


def record_of_trainer(record: Mapping[str, Any], model: str | None) -> Fields:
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
