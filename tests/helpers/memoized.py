"""Hydra composes thousands of configurations from the same files in the tests. Each process reads
a text, a file of conf/ or an override once, and merges the files once for each combination of
choices."""

import functools
import pickle
from collections.abc import Callable, Hashable
from pathlib import Path
from typing import Any

import omegaconf.base
from hydra._internal import config_loader_impl
from hydra._internal import defaults_list as hydra_defaults
from hydra._internal.config_loader_impl import ConfigLoaderImpl
from hydra._internal.config_repository import ConfigRepository
from hydra._internal.defaults_list import DefaultsList, Overrides, create_defaults_list
from hydra.core.config_store import ConfigStore
from hydra.core.override_parser.overrides_parser import OverridesParser
from omegaconf import DictConfig, OmegaConf

CONF = str(Path(__file__).resolve().parents[2] / "conf")


def memoized(function: Callable[..., Any], key_of: Callable[..., Hashable]) -> Callable[..., Any]:
    """The function, called once for each key but None. Every caller gets a copy of the result."""
    results: dict[Hashable, bytes] = {}

    @functools.wraps(function)
    def call(*arguments: Any, **options: Any) -> Any:
        key = key_of(*arguments, **options)
        if key is None:
            return function(*arguments, **options)
        if key not in results:
            results[key] = pickle.dumps(function(*arguments, **options))
        return pickle.loads(results[key])  # faster than `deepcopy`

    return call


def text_of(file_: Any) -> str | None:
    """The text of an open file, which can then be read again; None for a path."""
    if not hasattr(file_, "read"):
        return None
    start = file_.tell()
    text = file_.read()
    file_.seek(start)
    return text


def rule_key(parser: OverridesParser, s: str, rule_name: str) -> Hashable:
    """None for a call of a function, which may be random or warn."""
    return None if "(" in s else (s, rule_name)


def sources_key(repo: Any, *details: Any) -> str | None:
    """A key for what is computed from Hydra's sources; None if a test may change their files."""
    sources = [(source.scheme(), source.path) for source in repo.get_sources()]
    is_constant = all(scheme != "file" or path == CONF for scheme, path in sources)
    return repr((sources, details)) if is_constant else None


def choices_key(repo: Any, overrides_list: list[Any], **options: Any) -> str | None:
    return sources_key(repo, [override.input_line for override in overrides_list], options)


def file_key(repo: Any, config_path: str) -> str | None:
    """None for a sweeper, since `maximize_by_default` changes Optuna's after it may be read."""
    return None if config_path.startswith("hydra/sweeper") else sources_key(repo, config_path)


def placed_file_key(loader: ConfigLoaderImpl, default: Any, repo: Any) -> Hashable:
    """A key for a file together with the package that its keys go to."""
    key = file_key(repo, default.config_path)
    return key and (key, repr(default))


def files_key(loader: ConfigLoaderImpl, defaults: list[Any], repo: Any) -> str | None:
    return sources_key(repo, defaults)


chosen_files = memoized(create_defaults_list, choices_key)


def defaults_list(repo: Any, overrides_list: list[Any], **options: Any) -> DefaultsList:
    """`create_defaults_list`, which overrides of values have no influence on."""
    values = Overrides(repo, overrides_list).config_overrides
    lines = {override.input_line for override in values}
    choices = [override for override in overrides_list if override.input_line not in lines]
    files: DefaultsList = chosen_files(repo=repo, overrides_list=choices, **options)
    files.config_overrides = values
    return files


all_choices = hydra_defaults._create_interpolation_map


def choices_if_read(
    overrides: Overrides, defaults: list[Any], self_added: bool
) -> DictConfig | None:
    """The choices so far, which Hydra builds for every file but reads only for a `${...}` in the
    file's list of defaults."""
    if any(default.is_interpolation() for default in defaults):
        return all_choices(overrides, defaults, self_added)
    return None


@functools.cache
def memoize_hydra() -> None:
    ConfigStore.__deepcopy__ = lambda store, _: store  # it hands out copies of its nodes anyway
    hydra_defaults._create_interpolation_map = choices_if_read
    OmegaConf.load = staticmethod(memoized(OmegaConf.load, text_of))
    OverridesParser.parse_rule = memoized(OverridesParser.parse_rule, rule_key)
    config_loader_impl.create_defaults_list = defaults_list
    ConfigRepository.load_config = memoized(ConfigRepository.load_config, file_key)
    place = ConfigLoaderImpl._load_single_config
    ConfigLoaderImpl._load_single_config = memoized(place, placed_file_key)
    merge = ConfigLoaderImpl._compose_config_from_defaults_list
    ConfigLoaderImpl._compose_config_from_defaults_list = memoized(merge, files_key)
    omegaconf.base.parse = functools.cache(omegaconf.base.parse)  # of `${...}`; nothing changes it
