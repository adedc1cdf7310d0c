"""Composes the configuration, and explains overrides that do not fit it."""

import difflib
import re
import warnings
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from functools import cache
from pathlib import Path

import yaml
from hydra import compose, initialize_config_dir
from hydra._internal.utils import get_args_parser
from hydra.core.global_hydra import GlobalHydra
from hydra.core.hydra_config import HydraConfig
from hydra.core.override_parser.overrides_parser import OverridesParser
from hydra.core.override_parser.types import Override
from hydra.errors import (
    ConfigCompositionException,
    HydraException,
    MissingConfigException,
    OverrideParseException,
)
from omegaconf import DictConfig, OmegaConf, open_dict
from omegaconf.errors import GrammarParseError

from rlzoo.compatibility import OldNameWarning, accept_old_keys, is_old_key, update_settings
from rlzoo.config import algorithm_nodes, placeholders, texts
from rlzoo.config.folder import conf_dir
from rlzoo.config.names import (
    MAIN_KEYS,
    MISSPELT,
    OPTIONAL_KEYS,
    all_keys,
    class_keys,
    full_name,
    to_container,
)
from rlzoo.config.signatures import is_listed, signature_of
from rlzoo.config.source_overrides import expand_source_overrides
from rlzoo.config.suite_files import expand_suite_files
from rlzoo.errors import UserError, one_line
from rlzoo.models import defaults
from rlzoo.utils.values import QUOTES

placeholders.register()
algorithm_nodes.store_nodes()

HOME = re.compile(r"(?<=[=,\[:])~[^\s,\[\]{}()=:]*")  # a path under the home folder in an override
PARTS = ("shared", "clipped")  # files that only other files include
SYNONYMS = (  # names of the same setting for different data
    {"num_train", "max_prompts"},
    {"num_val", "val_prompts"},
    {"batch_size", "responses_per_step"},
    {"stop", "stop_strings", "stop_sequences", "stop_words"},
)
REWARDS = ("accuracy", "correctness", "exact_match")  # what others call the reward `math`
SEARCH_PATH = re.compile(r"\+*hydra\.searchpath=")
MIN_SIMILARITY = 0.7  # difflib's ratio from which a name is suggested for another

_run_overrides: ContextVar[Sequence[str]] = ContextVar("run_overrides", default=())


def near_matches(
    name: str, candidates: Iterable[str], limit: int = 3, min_similarity: float = MIN_SIMILARITY
) -> list[str]:
    """Up to `limit` candidates that are similar to `name`, best first.

    The last part of a dotted key is compared too: `lr` matches `algo.optimizer.lr`.
    """
    lower = name.lower()

    def similarity(key: str) -> tuple[float, float]:
        full = difflib.SequenceMatcher(None, lower, key).ratio()
        last = difflib.SequenceMatcher(None, lower.split(".")[-1], key.split(".")[-1]).ratio()
        return max(full, last), full

    scores = {key: similarity(key) for key in candidates if key != name}
    close = [key for key, score in scores.items() if score[0] >= min_similarity]
    return sorted(close, key=lambda key: scores[key], reverse=True)[:limit]


def did_you_mean(suggestions: Iterable[str]) -> str:
    names = " or ".join(suggestions)
    return f" Did you mean {names}?" if names else ""


def quoted_homes(overrides: Sequence[str]) -> list[str]:
    """Overrides in a form that Hydra can read: paths such as ~/runs/a in quotes, old keys updated.

    `rlzoo.config.schema` expands the home folder in settings that are paths.
    """
    quoted = [
        override
        if override.startswith(("~", "-")) or {"'", '"'} & set(override)
        else HOME.sub(lambda path: f"'{path[0]}'", override)
        for override in expand_choices(escape_texts(accept_old_keys(overrides)))
    ]
    return escape_texts(expand_source_overrides(quoted))


def escape_texts(overrides: Sequence[str]) -> list[str]:
    """Overrides whose texts for prompts may contain `${`; see `rlzoo.config.texts`."""
    if not any("${" in override for override in overrides):
        return list(overrides)
    parts = [override.partition("=") for override in overrides]
    roots = {*setting_groups(), *(key.lstrip("+").partition(".")[0] for key, _, _ in parts)}
    return [
        f"{key}{sign}{texts.escape(key.lstrip('+'), value, roots)}" for key, sign, value in parts
    ]


def escape_file_texts(cfg: DictConfig) -> None:
    """`escape_texts` for a composed configuration, which has the texts of its files too."""
    texts.escape_config(cfg, {*map(str, cfg), *setting_groups()})


@cache
def setting_groups() -> frozenset[str]:
    """The first parts of the names of a run's settings."""
    keys = yaml.safe_load((conf_dir() / "train.yaml").read_text("utf-8"))
    folders = (path.name for path in conf_dir().iterdir() if path.is_dir())
    return frozenset({*keys, *folders, *OPTIONAL_KEYS, "sizes"})


IMPORT_PATH = r"\w+(?:\.\w+)+"
PATH = r"[^,={}\[\]()]*[/.][^,={}\[\]()]*"  # of a file or folder, or a name on the hub
CHOICES = (  # (group, value that names no file in it, overrides that stand for it)
    ("algo", IMPORT_PATH, ("algo={file}", "algo._target_={value}")),
    ("sampler", IMPORT_PATH, ("~sampler", "+sampler={{_target_: {value}}}")),
    ("reward", IMPORT_PATH, ("reward=custom", "reward.parts.custom._target_={value}")),
    ("reward", PATH, ("reward=classifier", "reward.parts.classifier.model={value}")),
    ("environment", IMPORT_PATH, ("environment=tools", "environment.target={value}")),
    ("agent", ".*", ("environment=agent", "environment.target={value}")),
    ("model", PATH, ("model={file}", "model.path={value}")),
    ("data", PATH, ("data=file", "data.path={value}")),
)


def expand_choices(overrides: Iterable[str]) -> Iterator[str]:
    """Overrides with `reward=MODULE.FUNCTION`, `model=OWNER/NAME`, `data=FILE` and the like in the
    form that Hydra takes."""
    for override in map(as_choice, expand_suite_files(overrides)):
        group, _, value = override.partition("=")
        text = value.strip("'\"")
        for name, pattern, expanded in CHOICES:
            if group == name and (re.fullmatch(pattern, text) or is_folder(pattern, name, text)):
                file = group_file(name, text)
                yield from (line.format(value=value, file=file) for line in expanded)
                break
        else:
            yield override


def group_file(group: str, value: str) -> str | None:
    """The file of a config group that has the other settings for a class or a model's path."""
    if group == "algo":
        return algorithm_file(value)
    return model_file_for(defaults.declared_defaults(value)) if group == "model" else None


def model_file_for(declared: Mapping[str, object]) -> str:
    """The file of conf/model for a model that declares these defaults."""
    return "declared" if declared else "hf"


def is_folder(pattern: str, group: str, text: str) -> bool:
    """Whether a value is the name of an existing folder and of no file of its group."""
    is_option = (conf_dir() / group / f"{text}.yaml").is_file()
    return pattern == PATH and bool(text) and not is_option and Path(text).is_dir()


def as_choice(override: str) -> str:
    """`data/template=plain` for `data.template=plain`; other overrides unchanged."""
    key, _, value = override.partition("=")
    group = key.lstrip("+").replace(".", "/")
    is_name = "." in key and re.fullmatch(r"(['\"]?)(?!null\b)\w+\1", value)
    return f"{group}={value}" if is_name and (conf_dir() / group).is_dir() else override


def algorithm_file(algorithm: str | type) -> str:
    """The file of conf/algo for a class or its import path: that of its nearest ancestor."""
    return algorithm_nodes.class_files()[algorithm_nodes.nearest_class(algorithm)]


def update_old_keys(cfg: DictConfig) -> None:
    """Moves the values of old keys to the current ones, with a warning for each."""
    with open_dict(cfg):
        for message in update_settings(cfg):
            warnings.warn(message, OldNameWarning, stacklevel=2)


def overrides_given() -> list[str]:
    """The overrides of the command line; none if Hydra did not start the run."""
    return list(HydraConfig.get().overrides.task) if HydraConfig.initialized() else []


def flags_first(arguments: Sequence[str]) -> list[str]:
    """The command line with all overrides after the flags, because Hydra needs them together."""
    known, unknown = get_args_parser().parse_known_intermixed_args(arguments)
    if flags := [text for text in unknown if text.startswith("--")]:
        raise no_flag(flags[0], arguments)
    overrides: list[str] = known.overrides
    return [argument for argument in arguments if argument not in overrides] + overrides


def no_flag(flag: str, arguments: Sequence[str]) -> UserError:
    """The error for a setting that is written as a flag: `--lr 1e-4` or `--lr=1e-4`."""
    key, _, value = flag.lstrip("-").partition("=")
    following = [*arguments[arguments.index(flag) + 1 :], ""][0]
    value = value or ("VALUE" if not following or {*"=-"} & {*following[:1]} else following)
    name = key.replace("-", "_")
    return UserError(f"There is no flag {flag}. Write a setting as {name}={value}")


def constant_keys(arguments: Sequence[str]) -> list[str]:
    """Keys that have the same value in all jobs of a sweep; folder names leave them out."""
    overrides = [argument for argument in arguments if not argument.startswith("-")]
    try:
        parsed = OverridesParser.create().parse_overrides(overrides)
    except OverrideParseException:
        return []  # Hydra reports it
    return [override.key_or_group for override in parsed if not override.is_sweep_override()]


@contextmanager
def hydra_config(
    overrides: Sequence[str], config_name: str = "train", config_dir: Path | None = None
) -> Iterator[DictConfig]:
    """The configuration with overrides, its `hydra` node included, while Hydra is initialized.

    Args:
        overrides: as on the command line: `key=value`, `group=option`, `+new=value`, `~key`.
        config_name: the primary config, without `.yaml`.
        config_dir: its folder; `conf_dir()` if None.

    Raises:
        UserError: an override is malformed, or names an unknown group option or key, or a
            config file is not valid YAML. The message suggests similar names.
    """
    overrides = quoted_homes(overrides)
    directory = (config_dir or conf_dir()).resolve()
    with initialize_config_dir(version_base="1.3", config_dir=str(directory), job_name="run"):
        try:
            cfg = compose_with_short_names(config_name, overrides)
        except UserError:
            raise
        except OverrideParseException as error:
            raise UserError(syntax_message(error.override)) from error
        except GrammarParseError as error:
            raise UserError(reference_message(error)) from error
        except (HydraException, ValueError) as error:
            raise UserError(composition_message(error, config_name, overrides)) from error
        except yaml.YAMLError as error:
            raise UserError(f"A configuration file is not valid YAML: {error}") from error
        update_old_keys(cfg)
        escape_file_texts(cfg)
        run_dir = to_container(cfg, resolve=False).get("run_dir", "none")
        if not isinstance(run_dir, str) or not run_dir.strip():
            hint = QUOTES if isinstance(run_dir, int | float) else ""
            raise UserError(f"run_dir must be text, not empty, got {run_dir!r}.{hint}")
        yield cfg


def compose_with_short_names(config_name: str, overrides: Sequence[str]) -> DictConfig:
    """`compose`, which a short name of a key (`kl_coef=0.1`) does not fail."""
    if not any(text.startswith("++") for text in overrides):  # of a file with settings
        with suppress(ConfigCompositionException):
            return compose(config_name, [*overrides], return_hydra_config=True)
    complete = complete_keys(overrides, config_name)
    return compose(config_name, complete, return_hydra_config=True)


class UnknownKeys(UserError):
    """Keys that the configuration lacks. `rlzoo.run.PARTS` names what knows TRL's and verl's.

    Args:
        messages: by override.
        keys: those of the configuration.
    """

    def __init__(self, messages: Mapping[str, str], keys: Sequence[str]) -> None:
        super().__init__("\n".join(messages.values()))
        self.messages = messages
        self.keys = keys


def is_choice(override: Override) -> bool:
    """Whether an override chooses a file of a config group or a class, or is for Hydra itself."""
    key = override.key_or_group
    if key.startswith("hydra.") or key.endswith("._target_"):
        return True
    loader = GlobalHydra.instance().config_loader()
    is_group = any(source.is_group(key) for source in loader.get_sources())
    return is_group and bool(loader.get_group_options(key))  # which copies all of Hydra's store


def adds_component(override: Override) -> bool:
    """Whether an override adds a whole node with a `_target_`, as `reward=[a,b]` does."""
    is_added = override.is_add() or override.is_force_add()
    return is_added and isinstance(value := override.value(), dict) and "_target_" in value


def complete_keys(overrides: Sequence[str], config_name: str) -> list[str]:
    """Overrides with the full name of each key that is given by a short one (`full_name`).

    Raises:
        UserError: keys do not exist, or a short name may be several.
    """
    parsed = OverridesParser.create().parse_overrides([*overrides])
    single = [override for override in parsed if not override.is_sweep_override()]
    choices = [str(override.input_line) for override in single if is_choice(override)]
    cfg = compose(config_name, choices, return_hydra_config=True)
    keys = [*all_keys(cfg)]
    complete = []
    unknown = dict[str, str]()
    added = {override.key_or_group for override in single if override.is_force_add()}
    new_nodes = tuple(f"{x.key_or_group}." for x in single if adds_component(x))
    for override, text in zip(parsed, overrides, strict=True):
        name = override.key_or_group
        if override.is_add() and name.startswith("algo.") and name in keys:
            text = f"+{text}"  # the class has a default for it
        elif name.startswith(new_nodes) and name not in keys and text[0] not in "+~":
            text = f"++{text}"  # the component's signature decides whether it has such a key
        elif not (is_choice(override) or is_old_key(name) or override.is_add()):
            key = name if override.is_delete() else full_name(cfg, name)
            is_new = key not in keys and not override.is_force_add()
            is_unknown = key in (None, *OPTIONAL_KEYS) and name not in added
            if is_new and (override.is_delete() or is_unknown):
                similar = [*dict.fromkeys([*keys, *class_keys(cfg)])]
                unknown[text] = unknown_key_message(override, config_name, similar)
                if not override.is_delete() and reads_any_key(cfg, name.rpartition(".")[0]):
                    unknown[text] += f" To add a new key, write +{text}."
            text = as_choice("++" * is_new + text.replace(name, key or name, 1))
        complete.append(text)
    if unknown and len(single) == len(parsed):  # a sweep may choose files that have the keys
        raise UnknownKeys(unknown, keys if config_name == "train" else ())
    return complete


def reads_any_key(cfg: DictConfig, key: str) -> bool:
    """Whether a node is a class that takes any argument, or a mapping that is an argument."""
    if key not in all_keys(cfg) or not isinstance(node := OmegaConf.select(cfg, key), DictConfig):
        return False
    if "_target_" in node:
        return not is_listed(str(node._target_)) and signature_of(node).open
    parent = key.rpartition(".")[0]
    return bool(parent) and "_target_" in OmegaConf.select(cfg, parent)


def complete_arguments(arguments: Sequence[str]) -> list[str]:
    """A command line with full names of keys, for one with flags, which Hydra reads itself."""
    overrides: list[str] = get_args_parser().parse_intermixed_args(arguments).overrides
    flags = arguments[: len(arguments) - len(overrides)]
    with initialize_config_dir(version_base="1.3", config_dir=str(conf_dir()), job_name="run"):
        with suppress(HydraException):  # which Hydra reports
            return [*flags, *complete_keys(overrides, "train")]
    return [*arguments]


def compose_config(overrides: Sequence[str], config_name: str) -> DictConfig:
    """The configuration without its `hydra` node, for commands that Hydra does not start.

    Raises:
        UserError: see `hydra_config`.
    """
    with hydra_config(overrides, config_name) as cfg, open_dict(cfg):
        del cfg["hydra"]
    return cfg


def compose_node(group: str, name: str, overrides: Sequence[str] = ()) -> DictConfig:
    """The node that a run has with `GROUP=NAME`, for programs that use the name."""
    config = compose_in_program([f"{group}={name}", "run_dir=unused", *overrides], "train")
    return config[group]  # type: ignore[no-any-return]


def compose_in_program(overrides: Sequence[str], config_name: str) -> DictConfig:
    """`compose_config` for a program that may use Hydra itself, and for a part of a run, whose
    `hydra.searchpath` applies."""
    overrides = [*search_path(), *overrides]
    state = GlobalHydra.instance()
    program = state.hydra
    state.hydra = None
    try:
        return compose_config(overrides, config_name)
    finally:
        GlobalHydra.instance().hydra = program


@contextmanager
def search_path_of(overrides: Sequence[str]) -> Iterator[None]:
    """Lets `compose_in_program` find the files of a run that is not composed yet."""
    token = _run_overrides.set([*_run_overrides.get(), *overrides])
    try:
        yield
    finally:
        _run_overrides.reset(token)


def search_path() -> list[str]:
    """The override of the run that sets `hydra.searchpath`, if it has one."""
    composed = HydraConfig.get().overrides.hydra if HydraConfig.initialized() else ()
    return [text for text in (*composed, *_run_overrides.get()) if SEARCH_PATH.match(text)][-1:]


def reference_message(error: GrammarParseError) -> str:
    """The message for a text in a file of a config group that OmegaConf cannot read."""
    return (
        f"{error.full_key or 'A value'} cannot be read: in the file of a config group, `${{` begins"
        " a reference to another setting. Write `\\${` to keep it as text, and put the value in"
        " single quotes."
    )


def syntax_message(override: str) -> str:
    return (
        f"{override!r} is not an override that Hydra can read. Write key=value, without"
        " spaces around '='; a value that holds a space or one of ,=:(){}[] needs quotes for"
        " Hydra and for the shell: \"key='a, b'\"."
    )


def composition_message(
    error: HydraException | ValueError, config_name: str, overrides: Sequence[str]
) -> str:
    """The message for overrides that can be read but do not fit the configuration."""
    if isinstance(cause := error.__cause__ or error.__context__, GrammarParseError):
        return reference_message(cause)
    parser = OverridesParser.create()
    parsed = []
    for text in overrides:
        try:
            parsed.append(parser.parse_override(text))
        except HydraException:  # a character that is not in Hydra's grammar
            return syntax_message(text)
    for override in parsed:
        is_null = override.value() is None and not override.is_delete()
        if is_null and "must be a string" in str(error):
            return (
                f"{override.input_line}: a config group takes the name of one of its files. To"
                f" leave the group out, write ~{override.key_or_group}."
            )
        if override.is_sweep_override():
            return (
                f"{override.input_line!r} names several values, which only a sweep can run: add"
                f' --multirun, or quote a list as "{override.key_or_group}=[a,b]".'
            )
    if isinstance(error, MissingConfigException):
        return missing_option_message(error, parsed)
    text = " ".join(overrides)
    return f"The configuration {config_name!r} cannot be composed from {text!r}: {one_line(error)}"


def missing_option_message(error: MissingConfigException, parsed: Sequence[Override]) -> str:
    group, _, option = (error.missing_cfg_file or "").rpartition("/")
    overrides = [x for x in parsed if group.endswith(x.key_or_group.replace(".", "/"))]
    # Hydra gives no options if the value was a list.
    names = error.options or [path.stem for path in (conf_dir() / group).glob("*.yaml")]
    options = [name for name in names if name not in PARTS and not name.startswith("rlzoo.")]
    if not overrides or not options:  # a defaults list names the missing file
        return one_line(error)
    option_names = ["math"] if option in REWARDS else near_matches(option, options)
    suggestion = did_you_mean(f"{group}={name}" for name in option_names if name in options)
    if group == "model":
        suggestion += (
            f" There is no folder {option} either, and names on the hub have an owner:"
            f" model=OWNER/{option}."
        )
    return (
        f"{overrides[0].input_line}: there is no {option!r} in the config group {group!r}."
        f"{suggestion} It has: {', '.join(sorted(options))}."
    )


def unknown_key_message(unknown: Override, config_name: str, keys: Sequence[str]) -> str:
    """The message for an override of a key that is not among `keys`, those of the configuration."""
    key = unknown.key_or_group
    value = str(unknown.input_line).partition("=")[2]
    if re.fullmatch(r"callbacks\.\w+", key) and re.fullmatch(IMPORT_PATH, value):
        return f"{unknown.input_line}: to add a callback, write +{key}._target_={value}."
    if not key.startswith("hydra"):
        keys = [x for x in keys if x.split(".")[0] != "hydra" and not x.endswith("_target_")]
    names = next((names for names in SYNONYMS if key.rpartition(".")[2] in names), set())
    suggestions = [name for name in keys if name.rpartition(".")[2] in names]
    main_names = [name for name, full in MAIN_KEYS.items() if full in keys and "." not in key]
    suggestions = suggestions or near_matches(key, main_names, 1, MISSPELT)
    suggestions = suggestions or near_matches(key, keys)
    if not unknown.is_delete() and value != "?":
        suggestions = [f"{name}={value}" for name in suggestions]
    return (
        f"{unknown.input_line}: there is no key or config group {key!r} in the configuration"
        f" {config_name!r}.{did_you_mean(suggestions)}"
    )
