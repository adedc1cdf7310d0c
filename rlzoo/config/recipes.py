"""Lets a choice such as `model=NAME` win over the values of the recipe that `experiment=` names.

Hydra merges a recipe last, so its `model.path` would replace that of any chosen file. If the user's
choice replaces one of the recipe, the values in which the two files differ therefore become
overrides. The recipe's other values stay, with a warning if they contradict the chosen file.
"""

from collections.abc import Collection, Iterator, Sequence
from typing import Any, NamedTuple, cast

from hydra._internal.config_loader_impl import ConfigLoaderImpl
from hydra._internal.defaults_list import create_defaults_list
from hydra.core.global_hydra import GlobalHydra
from hydra.errors import HydraException
from omegaconf import DictConfig

from rlzoo.config.group_choices import override_key
from rlzoo.config.names import to_container
from rlzoo.config.origins import choice_key
from rlzoo.config.texts import text
from rlzoo.utils.conf_folder import conf_dir
from rlzoo.utils.plain_values import leaves

RECIPE = "experiment"


class Layers(NamedTuple):
    """The unresolved values of a configuration's files, by dotted key."""

    recipe: dict[str, Any]
    # The values of all other files, including the defaults of the algorithm's class.
    below: dict[str, Any]
    # The keys of `below` whose value is a default of that class.
    class_keys: set[str]
    # The option of each group that a file or an override chooses in place of the default.
    choices: dict[str, Any]


class Conflict(NamedTuple):
    """A key that a recipe and a choice of the user set to different values."""

    choice: str
    key: str
    chosen_value: Any
    recipe_value: Any
    choice_wins: bool


def with_chosen_values(
    overrides: Sequence[str], loader: ConfigLoaderImpl | None = None
) -> list[str]:
    """Prepends an override for each value in which a choice wins over the recipe."""
    conflicts = [x for x in find_conflicts(overrides, loader) if x.choice_wins]
    return [*(f"{x.key}={text(x.chosen_value)}" for x in conflicts), *overrides]


def recipe_warnings(overrides: Sequence[str], user_keys: Collection[str]) -> list[str]:
    """Describes the values that a recipe keeps against a choice of the user.

    Args:
        user_keys: the full keys that the user has set.
    """
    return [
        f"The experiment= recipe sets {x.key}={text(x.recipe_value)}, which takes precedence over "
        f"{text(x.chosen_value)} from {x.choice}. To override it, set {x.key} explicitly."
        for x in find_conflicts(overrides)
        if not x.choice_wins and choice_key(x.key) not in user_keys
    ]


def layers_of(overrides: list[str]) -> Layers:
    """Returns the config values that these overrides select. Hydra must be initialized."""
    loader = cast(ConfigLoaderImpl, GlobalHydra.instance().config_loader())
    return read_layers(loader, overrides)


def find_conflicts(
    overrides: Sequence[str], loader: ConfigLoaderImpl | None = None
) -> list[Conflict]:
    """Compares the recipe among `overrides`, if there is one, with each choice among them.

    Args:
        loader: finds the files. None takes the loader of the initialized Hydra.
    """
    by_key = {override_key(line): line for line in overrides}
    recipe = by_key.pop(RECIPE, None)
    choices = {
        group: line
        for group, line in by_key.items()
        if (conf_dir() / group).is_dir() and not line.partition("=")[2].startswith("{")
    }
    if recipe is None or not choices or not (loader or GlobalHydra.instance().is_initialized()):
        return []
    loader = loader or cast(ConfigLoaderImpl, GlobalHydra.instance().config_loader())
    search = [line for key, line in by_key.items() if key == "hydra.searchpath"]
    try:
        alone = read_layers(loader, [*search, recipe])
        together = read_layers(loader, [*search, recipe, *choices.values()])
        implied = read_layers(loader, [*search, *choices.values()]).choices
    except HydraException:
        # Composing the configuration reports the mistake.
        return []
    conflicts = [*value_conflicts(choices, alone, together)]
    # A file may choose for another group, as algo=dapo chooses its sampler.
    for group in sorted(implied.keys() & together.choices.keys()):
        if implied[group] != together.choices[group]:
            line = " ".join(choices.values())
            conflicts.append(Conflict(line, group, implied[group], together.choices[group], False))
    return conflicts


def value_conflicts(choices: dict[str, str], alone: Layers, together: Layers) -> Iterator[Conflict]:
    """Yields the conflicts within the chosen groups.

    Args:
        choices: the override that chooses each group.
        alone, together: the files of the recipe without and with these choices.
    """
    for key, recipe_value in together.recipe.items():
        path = key.replace(".", "/")
        group = max((x for x in choices if path.startswith(f"{x}/")), key=len, default=None)
        value = together.below.get(key, recipe_value)
        if group is None or value == recipe_value:
            continue
        differs = key not in alone.below or alone.below[key] != value
        if key in together.class_keys:
            # A recipe sets the same values for all algorithms, so that they can be compared.
            if differs:
                yield Conflict(choices[group], key, value, recipe_value, False)
        elif differs and group in alone.choices:
            yield Conflict(choices[group], key, value, recipe_value, True)
        elif value not in (None, "???") and "${" not in str(value):
            yield Conflict(choices[group], key, value, recipe_value, False)


def read_layers(loader: ConfigLoaderImpl, overrides: list[str]) -> Layers:
    """Reads the files that Hydra would merge for a run with these choices."""
    parsed, repo = loader._parse_overrides_and_create_caching_repo("train", overrides)
    files = create_defaults_list(repo, "train", parsed, prepend_hydra=True, skip_missing=False)
    layers = Layers({}, {}, set(), dict(files.overrides.override_choices))
    for file in files.defaults:
        path = str(file.config_path)
        if path.startswith("hydra/"):
            continue
        loaded = loader._load_single_config(file, repo)
        values = dict(leaves(to_container(cast(DictConfig, loaded.config), resolve=False)))
        if path.startswith(f"{RECIPE}/"):
            layers.recipe.update(values)
            continue
        layers.below.update(values)
        if loaded.path.startswith("structured:"):
            layers.class_keys.update(values)
        else:
            layers.class_keys.difference_update(values)
    return layers
