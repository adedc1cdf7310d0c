"""Recognizes a TRL or verl recipe among the arguments of `rlzoo run`, and translates it."""

from collections.abc import Collection, Iterator, Mapping, Sequence
from types import ModuleType
from typing import Any

from omegaconf import DictConfig

from rlzoo.config import other_libraries
from rlzoo.config.composition import compose_in_program, setting_groups
from rlzoo.config.names import OPTIONAL_KEYS, all_keys, full_name, to_container
from rlzoo.config.translation import trl, verl
from rlzoo.config.translation.arguments import parse_value, read_arguments
from rlzoo.config.translation.command import Command, group_of, override, shell_command, value_text
from rlzoo.config.translation.recipe import Recipe
from rlzoo.errors import UserError
from rlzoo.utils.other_libraries import names_of
from rlzoo.utils.plain_values import leaves

PREFIX = "actor_rollout_ref."
# verl has config groups with these names too.
SHARED_GROUPS = ("data", "trainer", "reward")
# The user's choice for one of these groups replaces all translated settings of that group.
REPLACED_GROUPS = ("data", "engine", "logger", "sampler")
# These choices determine which settings a run has.
CHOICES = ("algo", "sampler", "engine", "trainer", "logger")
# These settings are printed even if they have rlzoo's default value.
ALWAYS_PRINTED = ("datamodule.responses_per_prompt", "algo.updates")
# A command line is a recipe if it has this many settings that only TRL or verl knows, or if it has
# no more settings that only rlzoo knows.
MIN_SETTINGS = 3


def explain_recipe(arguments: Sequence[str], error: str) -> str:
    """Returns the translated command and its notes, or `error` if `arguments` are no recipe.

    Args:
        arguments: the command line, which `rlzoo run` has rejected.
        error: the reason for that.
    """
    try:
        values, texts = read_arguments(arguments)
        candidates = [key for key in values if is_of_verl(key) or key in names_of("trl")]
        if not candidates:
            return error
        choices = [texts.get(key) or override(key, values[key]) for key in CHOICES if key in values]
        cfg = compose(choices)
    except UserError:
        return error
    foreign = [key for key in candidates if not is_own(cfg, key)]
    library = verl if any(map(is_of_verl, foreign)) else trl
    is_shared = is_of_verl if library is verl else names_of("trl").__contains__
    own = {
        key: texts.get(key) or override(key, value)
        for key, value in values.items()
        if not is_shared(key) and is_own(cfg, key) and not is_list_of_callbacks(key, value)
    }
    num_own = len(own.keys() - {"plan", "report", "run_dir"})
    if not foreign or len(foreign) < min(num_own, MIN_SETTINGS):
        return error
    given = {key.removeprefix(PREFIX): x for key, x in values.items() if key not in own}
    if library is trl:
        given = processes_of(cfg, {key: values[key] for key in own}) | given
    try:
        message = translate_recipe(library, given, own, choices)
    except UserError as problem:
        return f"These {library.NAME} settings can't be translated. {problem}"
    return f"{error}\n\n{message}" if len(foreign) == 1 else message


def compose(choices: Sequence[str]) -> DictConfig:
    return compose_in_program(["model=hf", "data=file", *choices, "run_dir=unused"], "train")


def is_of_verl(key: str) -> bool:
    return key.startswith(other_libraries.VERL) or key in names_of("verl")


def is_list_of_callbacks(key: str, value: Any) -> bool:
    """Returns whether a setting is open-r1's `callbacks`, and not rlzoo's group of that name."""
    return key == "callbacks" and isinstance(value, list)


def is_own(cfg: DictConfig, key: str) -> bool:
    """Returns whether rlzoo accepts a key, as a full name or as an unambiguous short one."""
    group, _, name = key.replace("/", ".").partition(".")
    if name and group in SHARED_GROUPS:
        return key in all_keys(cfg) or name.startswith(("parts.", "sources.", "template"))
    if group in (*setting_groups(), "agent", "hydra"):
        return key not in names_of("verl") or key in all_keys(cfg)
    try:
        return full_name(cfg, key) is not None
    except UserError:
        return False


def processes_of(cfg: DictConfig, own: Mapping[str, Any]) -> dict[str, Any]:
    """Returns torchrun's arguments for the devices that rlzoo's own settings select, if any."""
    values = {full_name(cfg, key) if "." not in key else key: x for key, x in own.items()}
    if values.keys().isdisjoint({"trainer", "trainer.devices", "trainer.num_nodes"}):
        return {}
    return {
        "nproc_per_node": values.get("trainer.devices") or cfg.trainer.devices,
        "nnodes": values.get("trainer.num_nodes") or cfg.trainer.num_nodes,
    }


def translate_recipe(
    library: ModuleType, given: Mapping[str, Any], own: Mapping[str, str], choices: Sequence[str]
) -> str:
    """Returns the command for a recipe, followed by notes on what the command lacks.

    Args:
        library: the module with the library's rules.
        given: the recipe's settings.
        own: the overrides of rlzoo's settings that came with the recipe, by key. They end the
            command, so they take precedence.
        choices: those of `own` that select an option of `CHOICES`.
    """
    recipe = Recipe(given, library.DEFAULTS)
    command = Command()
    command["sampler"] = "uniform"
    library.translate(recipe, command)
    untranslated = {
        "speed or memory": recipe.skip(*library.SPEED),
        "logging or saving": recipe.skip(*library.OUTPUT),
    }
    translate_remaining(recipe, command)
    add_needs(command, own)
    remove_unneeded(command, own, choices)
    paragraphs = [
        f"These are {library.NAME} settings. This command runs them in rlzoo, with the defaults of"
        f" {library.NAME} {library.VERSION}:",
        shell_command([*command.overrides(), *own.values()]),
        *notes(command, untranslated),
    ]
    return "\n\n".join(paragraphs)


def translate_remaining(recipe: Recipe, command: Command) -> None:
    """Translates the settings that depend on no others, and notes those without a counterpart."""
    for name, value in recipe.remaining():
        row = other_libraries.names().get(name, {})
        if value is not None and (overrides := row_overrides(row, value)):
            command.settings |= overrides
        elif recipe.is_changed(name) and not row.get("note", "").startswith("not needed"):
            advice = other_libraries.translate(name, value_text(value), ()) if row else None
            # The value of an unknown setting may be long, or a secret.
            setting = override(name, value) if isinstance(value, int | float) else name
            command.differences.append(advice or f"`{setting}` has no counterpart.")


def row_overrides(row: dict[str, Any], value: Any) -> dict[str, Any]:
    """Returns the settings that a row of other_libraries.yaml gives for a value, if any."""
    if "to" not in row:
        return {}
    word = value_text(value).lower()
    template = other_libraries.translated(row, word if word in row.get("values", ()) else "VALUE")
    pairs = (text.partition("=") for text in (template or "").split())
    return {key: parse_value(text.replace("VALUE", value_text(value))) for key, _, text in pairs}


def add_needs(command: Command, own: Mapping[str, str]) -> None:
    """Notes a missing model or dataset, and removes the notes on what `own` supplies."""
    if isinstance(path := parse_value(own.get("data", "").partition("=")[2]), str) and "." in path:
        command["data.path"] = path
    if "data.path" not in command.settings.keys() | own.keys():
        data = [key for key in command.settings if group_of(key) == "data"]
        values = {key: command.settings.pop(key) for key in data}
        settings = [override(key, x) for key, x in values.items() if key != "data"]
        command.needs["data"] = (
            f"The dataset: `{' '.join(['data=FILE', *settings])}`. Without it, the command trains"
            " on built-in arithmetic."
        )
    if "model" not in command.settings:
        command.needs["model"] = (
            "The model: `model=OWNER/NAME`. Without it, the command trains the tiny built-in model."
        )
    if "reward" in command.needs:
        command.needs["reward"] += " Otherwise, rlzoo's math verifier scores the responses."
    for key in own:
        command.needs.pop(key, None)


def remove_unneeded(command: Command, own: Collection[str], choices: Sequence[str]) -> None:
    """Removes the settings that have rlzoo's default, don't apply to the run, or are replaced."""
    settings = command.settings
    translated = [override(key, settings[key]) for key in CHOICES if key in settings]
    cfg = compose([*translated, *choices])
    keys = {*all_keys(cfg), *OPTIONAL_KEYS}
    defaults = dict(leaves(to_container(cfg, resolve=False)))
    for key, value in [*settings.items()]:
        is_new = key.startswith("+") or key.startswith("reward.parts.")
        is_engine_option = key.startswith("+engine.")
        applies = "engine.options" in keys if is_engine_option else is_new or key in keys
        is_default = key in defaults and defaults[key] == value and key not in ALWAYS_PRINTED
        # A dataset that is given as a file still gets the recipe's template and validation.
        is_replaced = group_of(key) in REPLACED_GROUPS and group_of(key) in own
        if is_replaced and group_of(key) == "data":
            is_replaced = key == "data.path"
        if not applies or is_default or is_replaced or key in own:
            del settings[key]


def notes(command: Command, untranslated: Mapping[str, Sequence[str]]) -> Iterator[str]:
    lists = {
        "You need to supply:": [*command.needs.values()],
        "These settings affect the result, but have no exact counterpart:": command.differences,
    }
    for heading, items in lists.items():
        if items:
            yield "\n- ".join([heading, *items])
    for subject, names in untranslated.items():
        if names:
            yield f"Left out, since they only affect {subject}: {', '.join(names)}."
