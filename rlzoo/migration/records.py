"""Converts the stored records of runs, studies, evaluations and curations."""

import copy
from collections.abc import Mapping
from typing import Any

from rlzoo.migration.settings import migrate_settings

Fields = dict[str, Any]

# The first formats have the settings under this checkpoint key if the user ran their own Trainer.
TRAINER_SETTINGS = "rlzoo_settings"
# The prefix of the generated `_target_` path for an object that the user passed in from Python.
LOCAL = "rlzoo.records.local."
NOT_COMPARABLE = "it is from rlzoo 0.4.0 or earlier, whose settings can't be compared"
UNCHECKED_WEIGHTS = (
    "Its digest of the initial model can't be compared, so another model goes unnoticed."
)


def migrate_record(record: Fields) -> list[str]:
    """Converts the fields of a `Record` in place; returns what `migrate_settings` does."""
    changes = migrate_settings(record.get("settings") or {})
    changes += migrate_settings(record.get("config") or {})
    digests = record.get("digests", {})
    for key, digest in [*digests.items()]:
        if isinstance(digest, list):
            del digests[key]
            changes.append(UNCHECKED_WEIGHTS)
        elif key.endswith(".py"):
            digests[key] = digest.rpartition("+")[2]
    return changes


def migrated_record(stored: Mapping[str, Any]) -> Fields:
    record = copy.deepcopy(dict(stored))
    migrate_record(record)
    return record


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
        # A run with that callback has a config.yaml, which holds more settings.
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
