"""The text of `rlzoo run --help` and `rlzoo run KEY=?`."""

import inspect
import itertools
import math
import re
import textwrap
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

import yaml
from hydra.core.global_hydra import GlobalHydra
from hydra.types import RunMode
from omegaconf import DictConfig, OmegaConf

from rlzoo.config.algorithm_nodes import class_files, derived_file, nearest_class
from rlzoo.config.class_source import documented_arguments, lineage
from rlzoo.config.composition import PARTS, complete_keys, hydra_config
from rlzoo.config.names import full_name, to_container
from rlzoo.config.origins import Origin, origin_of
from rlzoo.config.placeholders import declared_lr, is_supervised, model_path, placeholder_arguments
from rlzoo.config.subclasses import OPTIMIZATION, RUN_VALUES, class_with_defaults
from rlzoo.models.defaults import AUTO_LR_BELOW, declared_defaults, default_lr
from rlzoo.utils.conf_folder import conf_dir
from rlzoo.utils.introspection import constructor_signature
from rlzoo.utils.plain_values import leaves
from rlzoo.utils.targets import is_known, target_of

GROUPS = (
    "algo",
    "sampler",
    "model",
    "data",
    "reward",
    "environment",
    "engine",
    "strategy",
    "trainer",
    "logger",
)
WIDTH = 100  # the line width of `rlzoo run --help`, in characters
QUESTION = re.compile(r"\+*([\w/.]+)=\?")
EXAMPLES = """
  rlzoo run run_dir=outputs/mine ckpt_path=last limits.max_responses=4096
  rlzoo run trainer=gpu model=Qwen/Qwen2.5-Math-1.5B data=numina_math
"""
# A setting's (full key, value, explanations). The explanations map a file's path to the comment or
# docstring about the setting in that file.
Description = tuple[str, str, dict[Path, str]]


def help_text(overrides: Sequence[str]) -> str | None:
    """Returns the help text if the arguments contain `--help` or `KEY=?`, otherwise None.

    Raises:
        UserError: `KEY=?` names a setting that does not exist.
    """
    if {"-h", "--help"} & {*overrides}:
        return overview()
    names = [match[1] for text in overrides if (match := QUESTION.fullmatch(text))]
    others = [text for text in overrides if not QUESTION.fullmatch(text)]
    groups = [name for name in names if choices(name.replace(".", "/"))]
    lines = [describe_group(group) for group in groups]
    settings = [name for name in names if name not in groups]
    for key, value, comments in describe_settings(settings, others) if settings else ():
        sources = [f"  {comment}  ({file})" for file, comment in comments.items()]
        lines.append(
            "\n".join([f"{key}={value}", *(sources or ["  (not set in any config file)"])])
        )
    return "\n\n".join(lines) or None


def overview() -> str:
    """Returns the one-screen `--help`: the main settings, each group's choices, and examples."""
    text = (conf_dir() / "train.yaml").read_text("utf-8")
    first = re.findall("# Change first: (.*)", text)[0].split()
    rows = {name: (x, y) for name, x, y in re.findall(r"(?m)^  - (\w+): +(\S+) +# (.*)", text)}
    names = [name for name in first if name not in rows]
    for name, (_, value, comments) in zip(names, describe_settings(names, []), strict=True):
        rows[name] = value, next(iter(comments.values()))
    lines = ["Trains a policy: rlzoo run [KEY=VALUE ...]. The settings to change first:", ""]
    lines += [f"  {f'{name}={rows[name][0]}':24} {rows[name][1]}" for name in first]
    lines += ["", "Options for each config group:"]
    for group in GROUPS:
        options = " ".join(choices(group))
        title = f"  {group + '=':13}"
        indent = " " * 15
        lines += textwrap.wrap(options, WIDTH, initial_indent=title, subsequent_indent=indent)
    papers = sorted(path.name for path in (conf_dir() / "experiment").iterdir() if path.is_dir())
    lines += [f"  experiment= recipes from papers: {' '.join(f'{name}/...' for name in papers)}"]
    lines += ["", EXAMPLES.strip("\n")]
    lines += [
        "KEY='?' explains a setting or group; --cfg job prints all; plan=true estimates the cost.",
        f"+callbacks.NAME._target_=MODULE.CLASS adds a callback. The settings are in {conf_dir()}.",
    ]
    return "\n".join(lines)


def describe_group(group: str) -> str:
    """Lists the choices of a config group, each described by the first comment in its file."""
    descriptions = choices(group.replace(".", "/"))
    width = max(map(len, descriptions)) + 2
    lines = [f"  {name:{width}}{description}" for name, description in descriptions.items()]
    text = (conf_dir() / "train.yaml").read_text("utf-8")
    if default := re.search(rf"(?m)^  - {group}: +(?!null)(\w+)", text):
        lines.append(f"Start with the default, {group}={default[1]}.")
    return "\n".join([f"{group}=", *lines])


def describe_settings(names: Sequence[str], overrides: Sequence[str]) -> Iterator[Description]:
    """Returns the full key, value and explanations of each named setting.

    Args:
        names: the names of the settings. Short names such as `kl_coef` are allowed.
        overrides: the other command-line overrides, which may change the values.

    Raises:
        UserError: there is no such setting.
    """
    with hydra_config(overrides) as cfg:
        keys = [full_name(cfg, x) or complete_keys([f"{x}=?"], "train")[0] for x in names]
        loader = GlobalHydra.instance().config_loader()
        # These are the overrides as Hydra got them, with `data=FILE` and short names expanded.
        expanded = to_container(cfg.hydra.overrides, resolve=False)
        arguments = [*expanded["hydra"], *expanded["task"]]
        defaults = loader.compute_defaults_list("train", arguments, RunMode.RUN).defaults
    folders = [x.path for x in cfg.hydra.runtime.config_sources if x.schema == "file"]
    files = [(Path(y, f"{x.config_path}.yaml"), str(x.package)) for x in defaults for y in folders]
    return describe_keys(cfg, keys, files)


def describe_keys(
    cfg: DictConfig, keys: Sequence[str], files: Sequence[tuple[Path, str]]
) -> Iterator[Description]:
    """Yields the value and the explanatory comments of each of `keys` in a configuration.

    Args:
        files: the YAML files of the configuration, each with its Hydra package (the prefix of its
            keys).
    """
    tables = [(file, comments_in(file, package)) for file, package in files if file.is_file()]
    class_defaults = {}
    # The algorithm's class is inspected only when needed, since a user's class is slow to import.
    if any(key.startswith("algo.") for key in keys):
        tables = [*algorithm_comments(str(cfg.algo._target_)), *tables]
        class_defaults = defaults_of_subclass(cfg)
    written = dict(leaves(to_container(cfg, resolve=False))) | class_defaults
    for key in keys:
        sources = [key]
        while reference := re.fullmatch(r"\$\{([\w.]+)\}", str(written.get(sources[-1]))):
            sources.append(reference[1])
        value = class_defaults.get(key, OmegaConf.select(cfg, key))
        if sources[-1] in placeholder_arguments(cfg, "default_lr"):
            value = describe_default_lr(cfg)
        elif value is None:
            # Shows a placeholder such as ${passes:3} unresolved, because its value is determined
            # later.
            value = written.get(sources[-1])
        nodes = OmegaConf.to_container(OmegaConf.create([value]))
        text = yaml.safe_dump(nodes, default_flow_style=True, sort_keys=False, width=math.inf)
        comments = {shown(file): table[x] for x in sources for file, table in tables if x in table}
        yield key, text.strip()[1:-1], comments


def shown(file: Path) -> Path:
    """Makes a path relative to the working directory if it is inside that directory.

    Other paths are returned unchanged.
    """
    return file.relative_to(Path.cwd()) if file.is_relative_to(Path.cwd()) else file


def algorithm_comments(path: str) -> Iterator[tuple[Path, dict[str, str]]]:
    """Yields (file, explanations by key) for each file that documents an algorithm's settings.

    Base classes come first.
    """

    def as_keys(texts: Mapping[str, str], prefix: str = "") -> dict[str, str]:
        return {f"algo.{x.removeprefix(prefix)}": texts[x] for x in texts if x.startswith(prefix)}

    is_builtin = path in class_files()
    derived = comments_in(derived_file(), "")
    for source in reversed([*lineage(path if is_builtin else nearest_class(path))]):
        yield source.file, as_keys(source.explanations())
        yield derived_file(), as_keys(derived, f"{source.name}.")
    if is_builtin:
        return
    for cls in reversed(getattr(target_of({"_target_": path}), "__mro__", ())):
        if not is_known(cls.__module__) and inspect.isfunction(vars(cls).get("__init__")):
            docstrings = (inspect.cleandoc(x.__doc__ or "") for x in (cls, cls.__init__))
            texts = documented_arguments("\n\n".join(docstrings))
            yield Path(inspect.getfile(cls)), as_keys(texts)


def defaults_of_subclass(cfg: DictConfig) -> dict[str, Any]:
    """Returns a custom algorithm's scalar defaults for the arguments left unconfigured."""
    algorithm = class_with_defaults(cfg.algo)
    parameters = constructor_signature(algorithm).parameters if algorithm else {}
    return {
        f"algo.{name}": parameter.default
        for name, parameter in parameters.items()
        if isinstance(parameter.default, int | float | str | None)
        and name not in (*RUN_VALUES, *OPTIMIZATION)
        and (name not in cfg.algo or origin_of(cfg, f"algo.{name}") is Origin.CLASS)
    }


def describe_default_lr(cfg: DictConfig) -> float | str:
    """Returns the default learning rate, or a description if it depends on the model size.

    The text gives both possible rates, since looking up the model's size is slow.
    """
    declared = declared_lr(cfg, declared_defaults(model_path(cfg)))
    has_lora = cfg.model.get("lora") is not None
    if is_supervised(cfg):
        return default_lr(None, has_lora, declared)
    small = default_lr(AUTO_LR_BELOW - 1, has_lora, declared)
    large = default_lr(AUTO_LR_BELOW, has_lora, declared)
    if small == large:
        return small
    return f"{small} below {AUTO_LR_BELOW / 1000000000.0:g}B parameters and {large} otherwise"


def comments_in(file: Path, package: str) -> dict[str, str]:
    """Returns the comment beside or above each setting of a YAML file, by the setting's full key.

    `package` is the prefix of the file's keys.
    """

    def walk(node: yaml.Node | None, prefix: str) -> Iterator[tuple[str, int]]:
        for key, child in node.value if isinstance(node, yaml.MappingNode) else ():
            yield f"{prefix}{key.value}", key.start_mark.line
            yield from walk(child, f"{prefix}{key.value}.")

    text = file.read_text("utf-8")
    lines = text.splitlines()
    keys = walk(yaml.compose(text), f"{package}." if package else "")
    return {key: comment_at(lines, i) for key, i in keys}


def comment_at(lines: Sequence[str], i: int) -> str:
    """Returns the comment that belongs to line `i` of a YAML file.

    That is the comment at the end of the line, continued by the comments aligned below it. Without
    one, it is the comment on the line above.
    """
    beside = re.search("(?<= )# ?(.*)", lines[i])
    if beside is None:
        indent = lines[i].removesuffix(lines[i].lstrip())
        above = re.fullmatch(f"{indent}# ?(.*)", lines[i - 1]) if i else None
        return above[1] if above else ""
    start = " " * beside.start() + "#"
    below = itertools.takewhile(lambda line: line.startswith(start), lines[i + 1 :])
    return " ".join([beside[1], *(line.removeprefix(start).strip() for line in below)])


def choices(group: str) -> dict[str, str]:
    """Maps a config group's choices to their descriptions. Choices in subfolders come last."""
    folder = conf_dir() / group
    files = sorted(folder.rglob("*.yaml"), key=lambda file: (len(file.parts), file))
    nested = {path.parent for path in conf_dir().glob(f"{group}/*/*.yaml")}
    folders = {folder} | (nested if group == "experiment" else set())
    return {
        str(file.relative_to(folder).with_suffix("")): first_comment(file)
        for file in files
        if file.parent in folders and file.stem not in PARTS
    }


def first_comment(file: Path) -> str:
    """Returns the first sentence of a YAML file's opening comment, minus any "; rlzoo/..."."""
    lines = itertools.dropwhile(lambda line: line.startswith("# @"), file.read_text().splitlines())
    comment = " ".join(
        x[2:] for x in itertools.takewhile(lambda line: line.startswith("# "), lines)
    )
    return re.split(r"; rlzoo/|(?<=[a-z0-9)]{3})\. |\.$", comment)[0]
