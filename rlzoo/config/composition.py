"""Composes the Hydra configuration, and gives helpful errors for invalid overrides."""

import difflib
import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from functools import cache
from pathlib import Path
from typing import Any

import yaml
from hydra import compose, initialize_config_dir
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

from rlzoo.config import algorithm_nodes, placeholders, texts
from rlzoo.config.group_choices import without_replaced_choices
from rlzoo.config.hydra_flags import hydra_parser
from rlzoo.config.names import (
    MAIN_KEYS,
    MISSPELT,
    OPTIONAL_KEYS,
    all_keys,
    class_keys,
    full_name,
    move_overlong_filter,
    to_container,
)
from rlzoo.config.origins import record_overrides
from rlzoo.config.recipes import with_chosen_values
from rlzoo.config.signatures import is_listed, signature_of
from rlzoo.config.source_overrides import expand_source_overrides
from rlzoo.config.suite_files import expand_suite_files
from rlzoo.errors import UserError, one_line
from rlzoo.models import defaults
from rlzoo.utils.conf_folder import conf_dir
from rlzoo.utils.plain_values import leaves
from rlzoo.utils.targets import IMPORT_PATH
from rlzoo.utils.values import QUOTES

placeholders.register()
algorithm_nodes.store_nodes()

# Matches a path that starts with `~` within an override.
HOME = re.compile(r"(?<=[=,\[:])~[^\s,\[\]{}()=:]*")
# Error messages do not suggest these config files as options, because they exist only to be
# included by other files.
PARTS = ("shared", "clipped")
# Each set holds synonyms: different names for the same setting.
SYNONYMS = (
    {"num_train", "max_prompts"},
    {"num_val", "val_prompts"},
    {"batch_size", "responses_per_step"},
    {"stop", "stop_strings", "stop_sequences", "stop_words"},
)
# Names that users may try when they mean `reward=math`.
REWARDS = ("accuracy", "correctness", "exact_match")
SEARCH_PATH = re.compile(r"\+*hydra\.searchpath=")
# A name is suggested for a misspelt one if their difflib similarity is at least this high.
MIN_SIMILARITY = 0.7

_run_overrides: ContextVar[Sequence[str]] = ContextVar("run_overrides", default=())


def near_matches(
    name: str, candidates: Iterable[str], limit: int = 3, min_similarity: float = MIN_SIMILARITY
) -> list[str]:
    """Returns up to `limit` candidates that are similar to `name`, best first.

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
    """Rewrites overrides so that Hydra can parse them: quotes `~/...` paths.

    `rlzoo.config.schema` expands the home folder in settings that are paths.
    """
    overrides = [*without_replaced_choices(overrides)]
    quoted = [
        override
        if override.startswith(("~", "-")) or {"'", '"'} & set(override)
        else HOME.sub(lambda path: f"'{path[0]}'", override)
        for override in expand_choices(escape_texts(overrides))
    ]
    return escape_texts(expand_source_overrides(quoted))


def escape_texts(overrides: Sequence[str]) -> list[str]:
    """Escapes `${` in overrides that set prompt texts. See `rlzoo.config.texts`."""
    if not any("${" in override for override in overrides):
        return list(overrides)
    parts = [override.partition("=") for override in overrides]
    roots = {*setting_groups(), *(key.lstrip("+").partition(".")[0] for key, _, _ in parts)}
    return [
        f"{key}{sign}{texts.escape(key.lstrip('+'), value, roots)}" for key, sign, value in parts
    ]


def escape_file_texts(cfg: DictConfig) -> None:
    """Escapes `${` in the prompt texts of a composed config, including those from its files."""
    texts.escape_config(cfg, {*map(str, cfg), *setting_groups()})


@cache
def setting_groups() -> frozenset[str]:
    """Returns the valid first components of a setting's dotted key, such as "algo"."""
    keys = yaml.safe_load((conf_dir() / "train.yaml").read_text("utf-8"))
    folders = (path.name for path in conf_dir().iterdir() if path.is_dir())
    return frozenset({*keys, *folders, *OPTIONAL_KEYS, "sizes"})


# Matches the path of a file or folder, or a name on the Hugging Face hub.
PATH = r"[^,={}\[\]()]*[/.][^,={}\[\]()]*"
# In quotes, a path may have commas, brackets and `=`, as globs and the folders of sweeps do.
QUOTED_PATH = re.compile(r"""(['"])(?![\[{])[^'"]*[/.][^'"]*\1""")
# Command-line shorthands such as `algo=my.Class`, where the value does not name a YAML file of the
# config group. Each entry is (config group, regex for the value, overrides that replace the
# shorthand).
CHOICES = (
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
    """Expands shorthands such as `model=OWNER/NAME` into overrides that Hydra accepts.

    Other examples are `reward=MODULE.FUNCTION` and `data=FILE`.
    """
    for override in map(as_choice, expand_suite_files(overrides)):
        group, _, value = override.partition("=")
        text = value.strip("'\"")
        for name, pattern, expanded in CHOICES:
            matches = re.fullmatch(pattern, text) or (
                pattern == PATH and QUOTED_PATH.fullmatch(value)
            )
            if group == name and (matches or is_folder(pattern, name, text)):
                file = group_file(name, text)
                yield from (line.format(value=value, file=file) for line in expanded)
                break
        else:
            yield override


def group_file(group: str, value: str) -> str | None:
    """Returns the config file that supplies the defaults for an algorithm class or a model path."""
    if group == "algo":
        return algorithm_file(value)
    return model_file_for(defaults.declared_defaults(value)) if group == "model" else None


def model_file_for(declared: Mapping[str, object]) -> str:
    """Returns which file of conf/model to use for a model.

    The file is "declared" if the model, or one that it was trained from, has `rlzoo_defaults` in
    its config.json. Otherwise, it is "hf".
    """
    return "declared" if declared else "hf"


def is_folder(pattern: str, group: str, text: str) -> bool:
    """Returns whether a value names an existing folder and not an option of its config group."""
    is_option = (conf_dir() / group / f"{text}.yaml").is_file()
    return pattern == PATH and bool(text) and not is_option and Path(text).is_dir()


def as_choice(override: str) -> str:
    """Rewrites a group choice such as `data.template=plain` to `data/template=plain`.

    Other overrides are returned unchanged.
    """
    key, _, value = override.partition("=")
    group = key.lstrip("+").replace(".", "/")
    is_name = "." in key and re.fullmatch(r"(['\"]?)(?!null\b)\w+\1", value)
    return f"{group}={value}" if is_name and (conf_dir() / group).is_dir() else override


def algorithm_file(algorithm: str | type) -> str:
    """Returns the conf/algo file for an algorithm class, or else for its nearest ancestor.

    The class may be given as an import path.
    """
    return algorithm_nodes.class_files()[algorithm_nodes.nearest_class(algorithm)]


def overrides_given() -> list[str]:
    """Returns the command line's overrides, or an empty list if Hydra did not start the run."""
    return written_overrides(HydraConfig.get()) if HydraConfig.initialized() else []


def written_overrides(hydra: Any) -> list[str]:
    """Returns the overrides that a `hydra` node lists, with their `${...}` references as text."""
    return [*to_container(hydra.overrides, resolve=False)["task"]]


def flags_first(arguments: Sequence[str]) -> list[str]:
    """Moves all overrides behind the flags, because Hydra needs the overrides to be adjacent."""
    known, unknown = hydra_parser().parse_known_intermixed_args(arguments)
    if flags := [text for text in unknown if text.startswith("--")]:
        raise no_flag(flags[0], arguments)
    overrides: list[str] = known.overrides
    return [argument for argument in arguments if argument not in overrides] + overrides


def no_flag(flag: str, arguments: Sequence[str]) -> UserError:
    """Returns the error for a setting that is written as a flag: `--lr 1e-4` or `--lr=1e-4`."""
    key, _, value = flag.lstrip("-").partition("=")
    following = [*arguments[arguments.index(flag) + 1 :], ""][0]
    value = value or ("VALUE" if following[:1] in ("", "-") or "=" in following else following)
    name = key.replace("-", "_")
    return UserError(f"Unknown flag {flag}. Pass settings as {name}={value}")


def constant_keys(arguments: Sequence[str]) -> list[str]:
    """Returns the overridden keys that are constant in a sweep. Job folder names omit them."""
    overrides = [argument for argument in arguments if not argument.startswith("-")]
    try:
        parsed = OverridesParser.create().parse_overrides(overrides)
    except OverrideParseException:
        # Hydra reports the syntax error later.
        return []
    return [override.key_or_group for override in parsed if not override.is_sweep_override()]


@contextmanager
def hydra_config(
    overrides: Sequence[str], config_name: str = "train", config_dir: Path | None = None
) -> Iterator[DictConfig]:
    """Initializes Hydra and yields the composed configuration, including its `hydra` node.

    `rlzoo.config.origins` tells who set each of its keys.

    Args:
        overrides: as on the command line: `key=value`, `group=option`, `+new=value`, `~key`.
        config_name: the primary config, without `.yaml`.
        config_dir: the folder of the primary config. None means `conf_dir()`.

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
        record_overrides(cfg, written_overrides(cfg.hydra))
        move_overlong_filter(cfg)
        escape_file_texts(cfg)
        run_dir = to_container(cfg, resolve=False).get("run_dir", "none")
        if not isinstance(run_dir, str) or not run_dir.strip():
            hint = QUOTES if isinstance(run_dir, int | float) else ""
            raise UserError(f"run_dir must be a non-empty string, got {run_dir!r}.{hint}")
        yield cfg


def compose_with_short_names(config_name: str, overrides: Sequence[str]) -> DictConfig:
    """Works like Hydra's `compose`, but also accepts short key names such as `kl_coef=0.1`."""
    # First try the overrides without expanding short names. Skip this attempt if an override starts
    # with `++`, which is common for those from a settings file. With `++`, Hydra would add a short
    # name as a new key instead of failing.
    if not any(text.startswith("++") for text in overrides):
        with suppress(ConfigCompositionException):
            return compose(config_name, with_chosen_values(overrides), return_hydra_config=True)
    complete = complete_keys(overrides, config_name)
    return compose(config_name, with_chosen_values(complete), return_hydra_config=True)


class UnknownKeys(UserError):
    """The error for overrides whose keys are not in the configuration.

    `rlzoo.run.PARTS` names the code that adds advice for TRL's and verl's keys.

    Args:
        messages: the error message for each override.
        keys: the keys that the configuration has. It is empty for configs other than `train`.
    """

    def __init__(self, messages: Mapping[str, str], keys: Sequence[str]) -> None:
        super().__init__("\n".join(messages.values()))
        self.messages = messages
        self.keys = keys

    def __reduce__(self) -> tuple[type, tuple[object, ...]]:
        return type(self), (self.messages, self.keys)


def is_choice(override: Override) -> bool:
    """Returns whether an override selects a config group option or a class, or configures Hydra."""
    key = override.key_or_group
    if key.startswith("hydra.") or key.endswith("._target_"):
        return True
    loader = GlobalHydra.instance().config_loader()
    is_group = any(source.is_group(key) for source in loader.get_sources())
    # `get_group_options` is called last, because it copies Hydra's whole ConfigStore.
    return is_group and bool(loader.get_group_options(key))


def adds_component(override: Override) -> bool:
    """Returns whether an override adds a whole node with a `_target_`, as `reward=[a,b]` does."""
    is_added = override.is_add() or override.is_force_add()
    return is_added and isinstance(value := override.value(), dict) and "_target_" in value


def complete_keys(overrides: Sequence[str], config_name: str) -> list[str]:
    """Returns the overrides with each short key expanded to its full name (see `full_name`).

    Raises:
        UserError: a key does not exist, or a short name is ambiguous.
    """
    parsed = OverridesParser.create().parse_overrides([*overrides])
    single = [override for override in parsed if not override.is_sweep_override()]
    choices = [str(override.input_line) for override in single if is_choice(override)]
    cfg = compose(config_name, choices, return_hydra_config=True)
    keys = [*all_keys(cfg)]
    # Leave list-item keys, such as `algo.optimizer.betas.1`, for Hydra to check.
    values = leaves(to_container(cfg, resolve=False))
    lists = tuple(f"{key}." for key, value in values if isinstance(value, list))
    complete = []
    unknown = dict[str, str]()
    ambiguous = dict[str, str]()
    added = {override.key_or_group for override in single if override.is_force_add()}
    new_nodes = tuple(f"{x.key_or_group}." for x in single if adds_component(x))
    for override, text in zip(parsed, overrides, strict=True):
        name = override.key_or_group
        if override.is_add() and name.startswith("algo.") and name in keys:
            # The algorithm class's defaults already define this key, so turn `+` into `++` for
            # Hydra.
            text = f"+{text}"
        elif name.startswith(new_nodes) and name not in keys and text[0] not in "+~":
            # Use `++` to add the key without Hydra's check. The key is checked later against its
            # component's signature.
            text = f"++{text}"
        elif not (is_choice(override) or override.is_add() or name.startswith(lists)):
            try:
                key = name if override.is_delete() or name in keys else full_name(cfg, name)
            except UserError as error:
                # Report an ambiguous name together with the other problems.
                ambiguous[text] = unknown[text] = str(error)
                continue
            is_new = key not in keys and not override.is_force_add()
            is_unknown = key in (None, *OPTIONAL_KEYS) and name not in added
            if is_new and (override.is_delete() or is_unknown):
                similar = [*dict.fromkeys([*keys, *class_keys(cfg)])]
                unknown[text] = unknown_key_message(override, config_name, similar)
                if not override.is_delete() and reads_any_key(cfg, name.rpartition(".")[0]):
                    unknown[text] += f" To add a new key, write +{text}."
            text = as_choice("++" * is_new + text.replace(name, key or name, 1))
        complete.append(text)
    # Raise an error for unknown keys only if this is not a Hydra sweep. In a sweep, the swept
    # config files may still define these keys.
    if problems := unknown if len(single) == len(parsed) else ambiguous:
        raise UnknownKeys(problems, keys if config_name == "train" else ())
    return complete


def reads_any_key(cfg: DictConfig, key: str) -> bool:
    """Returns whether the node at `key` accepts arbitrary keys.

    That holds for a class that takes any keyword argument, and for a mapping that is passed as an
    argument.
    """
    if key not in all_keys(cfg) or not isinstance(node := OmegaConf.select(cfg, key), DictConfig):
        return False
    if "_target_" in node:
        return not is_listed(str(node._target_)) and signature_of(node).open
    parent = key.rpartition(".")[0]
    return bool(parent) and "_target_" in OmegaConf.select(cfg, parent)


def complete_arguments(arguments: Sequence[str]) -> list[str]:
    """Expands short keys in a command line with flags, before Hydra parses it."""
    overrides: list[str] = hydra_parser().parse_intermixed_args(arguments).overrides
    flags = arguments[: len(arguments) - len(overrides)]
    with initialize_config_dir(version_base="1.3", config_dir=str(conf_dir()), job_name="run"):
        # On an error, return the arguments unchanged. Hydra reports the error when it parses them.
        with suppress(HydraException):
            overrides = complete_keys(overrides, "train")
            # The jobs of a sweep may have different recipes, so `JobLoader` handles each.
            is_sweep = not {"-m", "--multirun"}.isdisjoint(flags)
            return [*flags, *(overrides if is_sweep else with_chosen_values(overrides))]
    return [*arguments]


def compose_config(overrides: Sequence[str], config_name: str) -> DictConfig:
    """Composes the configuration without its `hydra` node, for commands that Hydra does not start.

    Raises:
        UserError: see `hydra_config`.
    """
    with hydra_config(overrides, config_name) as cfg, open_dict(cfg):
        del cfg["hydra"]
    return cfg


def compose_node(group: str, name: str, overrides: Sequence[str] = ()) -> DictConfig:
    """Returns the config node that `GROUP=NAME` selects, for use from Python code."""
    config = compose_in_program([f"{group}={name}", "run_dir=unused", *overrides], "train")
    return config[group]  # type: ignore[no-any-return]


def compose_in_program(overrides: Sequence[str], config_name: str) -> DictConfig:
    """Works like `compose_config`, but can be called while Hydra is already initialized.

    The user's program may use Hydra itself. Within a run, the run's `hydra.searchpath` applies.
    """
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
    """Within the block, `compose_in_program` uses the `hydra.searchpath` from `overrides`.

    This is for a run whose configuration is not composed yet.
    """
    token = _run_overrides.set([*_run_overrides.get(), *overrides])
    try:
        yield
    finally:
        _run_overrides.reset(token)


def search_path() -> list[str]:
    """Returns a list with the run's last `hydra.searchpath` override, or an empty list."""
    composed = HydraConfig.get().overrides.hydra if HydraConfig.initialized() else ()
    return [text for text in (*composed, *_run_overrides.get()) if SEARCH_PATH.match(text)][-1:]


def reference_message(error: GrammarParseError) -> str:
    """Returns the error message for a `${` in a config file that OmegaConf cannot parse."""
    return (
        f"{error.full_key or 'A value'} cannot be read: in a config group file, `${{` starts a "
        "reference to another setting. Write `\\${` to escape it, and put the value in single "
        "quotes."
    )


def syntax_message(override: str) -> str:
    return (
        f"{override!r} is not a valid Hydra override. Use key=value, without spaces around '='. A "
        "value that contains a space, a non-ASCII letter or one of ,=:(){}[] needs quotes for "
        "both Hydra and the shell: \"key='a, b'\"."
    )


def composition_message(
    error: HydraException | ValueError, config_name: str, overrides: Sequence[str]
) -> str:
    """Returns the error message for overrides that make Hydra's config composition fail."""
    if isinstance(cause := error.__cause__ or error.__context__, GrammarParseError):
        return reference_message(cause)
    parser = OverridesParser.create()
    parsed = []
    for text in overrides:
        try:
            parsed.append(parser.parse_override(text))
        except HydraException:
            # The override contains a character that Hydra's grammar does not allow.
            return syntax_message(text)
    for override in parsed:
        is_null = override.value() is None and not override.is_delete()
        if is_null and "must be a string" in str(error):
            return (
                f"{override.input_line}: a config group must be set to the name of one of its "
                f"files. To remove the group, use ~{override.key_or_group}."
            )
        if override.is_sweep_override():
            return (
                f"{override.input_line!r} lists several values, which requires a sweep. Add "
                f'--multirun, or quote a list as "{override.key_or_group}=[a,b]".'
            )
    if isinstance(error, MissingConfigException):
        return missing_option_message(error, parsed)
    text = " ".join(overrides)
    return f"The configuration {config_name!r} cannot be composed from {text!r}: {one_line(error)}"


def missing_option_message(error: MissingConfigException, parsed: Sequence[Override]) -> str:
    group, _, option = (error.missing_cfg_file or "").rpartition("/")
    overrides = [x for x in parsed if group.endswith(x.key_or_group.replace(".", "/"))]
    # Hydra's error lists no options if the value was a list, so they are read from conf/.
    names = error.options or [path.stem for path in (conf_dir() / group).glob("*.yaml")]
    options = [name for name in names if name not in PARTS and not name.startswith("rlzoo.")]
    # The name of the missing config file comes from a YAML `defaults` list, not from an override.
    if not overrides or not options:
        return one_line(error)
    option_names = ["math"] if option in REWARDS else near_matches(option, options)
    suggestion = did_you_mean(f"{group}={name}" for name in option_names if name in options)
    if group == "model":
        suggestion += (
            f" There is no folder {option} either, and Hub model names include an owner: "
            f"model=OWNER/{option}."
        )
    return (
        f"{overrides[0].input_line}: there is no {option!r} in the config group "
        f"{group!r}.{suggestion} Available options: {', '.join(sorted(options))}."
    )


def samplers_with(key: str) -> list[str]:
    """Returns the files of conf/sampler that have a setting such as `sampler.pool`."""
    group, _, name = key.partition(".")
    files = sorted((conf_dir() / group).glob("*.yaml")) if group == "sampler" else []
    return [file.stem for file in files if name in yaml.safe_load(file.read_text("utf-8"))]


def unknown_key_message(unknown: Override, config_name: str, keys: Sequence[str]) -> str:
    """Returns the error message for an unknown key, with suggestions from the valid `keys`."""
    key = unknown.key_or_group
    value = str(unknown.input_line).partition("=")[2]
    if re.fullmatch(r"callbacks\.\w+", key) and re.fullmatch(IMPORT_PATH, value):
        return f"{unknown.input_line}: to add a callback, write +{key}._target_={value}."
    if config_name == "train" and (samplers := samplers_with(key)):
        return (
            f"{unknown.input_line}: the chosen sampler has no such setting. Remove it, or choose a"
            f" sampler that has it: {' or '.join(f'sampler={name}' for name in samplers)}."
        )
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
