"""All settings of a run, from conf/ and the signatures of the classes that it names, each with
another valid value and an invalid one."""

import functools
import inspect
import pydoc
import typing
from collections.abc import Iterator, Mapping, Sequence
from typing import Annotated, Any, Literal, NamedTuple, Union

from omegaconf import OmegaConf
from omegaconf.errors import OmegaConfBaseException

from rlzoo.config import schema, signatures
from rlzoo.config.algorithm_nodes import class_files
from rlzoo.config.composition import PARTS, compose_in_program, conf_dir
from rlzoo.utils.plain_values import leaves
from rlzoo.utils.values import fits, refuses

NO_GROUPS = ("curate", "experiment")  # of another command; values for the keys of the other groups
GROUPS = sorted(x.name for x in conf_dir().iterdir() if x.is_dir() and x.name not in NO_GROUPS)
RUN = "run"  # stands for the keys outside the groups
TEXT = "other"
READERS = {"critic_lr": "algo=ppo", "sizes.max_solution_tokens": "algo=sft"}  # GRPO reads neither


class Setting(NamedTuple):
    choice: str  # the override with which a run has the key
    key: str
    node: str  # the key of the node that has it
    target: Any  # the class or function of that node; None for RUN
    annotation: Any
    default: Any

    @property
    def name(self) -> str:
        return self.key.rpartition(".")[2]

    @property
    def valid(self) -> Any:
        """Another value than the default. Arguments that take objects get a name."""
        values = candidates(self.annotation, self.default)
        return next((x for x in values if x != self.default and fits(self.annotation, x)), TEXT)

    @property
    def invalid(self) -> Any:
        return next((x for x in (-1, "wrong", [0.5]) if not fits(self.annotation, x)), -1)


def candidates(annotation: Any, default: Any) -> Iterator[Any]:
    """Values of a type, near the default. Whole numbers stay multiples or divisors of it."""
    origin = typing.get_origin(annotation) or annotation
    parts = typing.get_args(annotation)
    number = default if type(default) in (int, float) else 0
    if origin is Annotated:
        yield from candidates(parts[0], default)
    elif origin is Union:
        for part in parts:
            yield from candidates(part, default)
    elif origin is Literal:
        yield from reversed(parts)  # "auto" and its old names come first
    elif origin is bool:
        yield not default
    elif origin is int:
        yield from (int(2 * number) or 2, int(number // 2), 16)
    elif origin is float:
        yield from (number * 0.875 or 0.4375, number * 1.125 or 7.4375)
    elif origin in (tuple, list, Sequence):
        items = [*default] if type(default) in (list, tuple) else []
        yield from filter(None, (items[:-1], items[::-1]))
        yield from ([item] for item in candidates(parts[0] if parts else str, None))
    elif origin in (dict, Mapping, str):
        yield TEXT if origin is str else {TEXT: 3}


@functools.cache
def composed(choice: str) -> Any:
    return compose_in_program([*filter(None, [choice]), "run_dir=unused"], "train")


def choices(group: str) -> list[str]:
    """An override for each file of a group that names a class, the default first. The other
    files set arguments of these classes."""
    defaults = OmegaConf.load(conf_dir() / "train.yaml").defaults
    default = next(x[group] for x in defaults if not isinstance(x, str) and group in x)
    files = sorted((conf_dir() / group).glob("*.yaml"))
    others = (default, "file", *(class_files().values() if group == "algo" else ()))
    names = [x.stem for x in files if "_target_" in x.read_text() or x.stem in others]
    names.sort(key=lambda name: (name != default, name != "file"))  # others need the hub
    supervised = group in ("datamodule", "callbacks")  # algo=sft chooses their file
    return [
        "algo=sft" if supervised and name == "sft" else f"{group}={name}"
        for name in names
        if name not in PARTS
    ]


def nodes(value: Any, key: str) -> Iterator[tuple[str, dict[str, Any]]]:
    if isinstance(value, dict):
        if value.get("_target_", "???") != "???":
            yield key, value
        for name, child in value.items():
            yield from nodes(child, f"{key}.{name}")


def value_in(choice: str, key: str) -> Any:
    try:
        value = OmegaConf.select(composed(choice), key)
        return OmegaConf.to_container(value) if OmegaConf.is_config(value) else value
    except OmegaConfBaseException:  # it follows a value that the user must give
        return None


@functools.cache
def owner(target: Any, name: str) -> Any:
    """The class whose constructor declares an argument, so that subclasses share one case."""
    for base in getattr(target, "__mro__", ()):
        if "__init__" in vars(base) and name in inspect.signature(base.__init__).parameters:
            return base
    return target


def node_settings(choice: str, key: str, node: dict[str, Any]) -> Iterator[Setting]:
    """The keys of a node, and the other arguments of its class if that is one of rlzoo."""
    target: Any = pydoc.locate(node["_target_"])
    annotations = signatures.signature_of(node).arguments
    names = [name for name, x in node.items() if name[0] != "_" and "_target_" not in str(x)]
    if inspect.isclass(target):
        others = [name for name in annotations if name not in node]
        names += [x for x in others if owner(target, x).__module__.startswith("rlzoo.")]
    for name in names:
        default = value_in(choice, f"{key}.{name}")
        if name not in node:
            default = inspect.signature(owner(target, name).__init__).parameters[name].default
            default = None if default is inspect.Parameter.empty else default
        annotation = annotations.get(name, Any)
        if name in node and default is not None and annotation is Any:
            annotation = type(default)
        if not refuses(annotation):
            yield Setting(choice, f"{key}.{name}", key, target, annotation, default)


@functools.cache
def settings_of(group: str, by_class: bool = True) -> list[Setting]:
    """The settings of a group. One that several files have is listed once, with its shortest key;
    the data of a benchmark are those of the group `data`.

    Args:
        by_class: whether a key is listed again for each constructor that declares it, and not only
            for each annotation.
    """
    if group == RUN:
        values = OmegaConf.to_container(composed(""))
        own = {name: value for name, value in values.items() if name not in GROUPS}
        defaults = {key: value_in("", key) for key, _ in leaves(own) if "._" not in key}
        kinds = {key: int if x is None else type(x) for key, x in defaults.items()} | schema.TOP
        return [
            Setting(READERS.get(key, ""), key, "", None, kinds[key], x)
            for key, x in defaults.items()
        ]
    found = [
        setting
        for choice in choices(group)
        for key, node in nodes(OmegaConf.to_container(composed(choice)).get(group), group)
        if group != "eval" or ".data" not in key
        for setting in node_settings(choice, key, node)
    ]
    distinct: dict[Any, Setting] = {}
    for setting in sorted(found, key=lambda setting: setting.key.count(".")):
        is_part = ".parts." in setting.key and setting.name == "weight"  # which the sum reads
        place = None if is_part else owner(setting.target, setting.name)
        if not by_class and group == "algo":
            place = setting.node, str(setting.annotation)
        distinct.setdefault((place, setting.name), setting)
    return [*distinct.values()]
