"""The module from which editors learn the names that `**shared` and `**settings` take."""

import inspect
import json
from collections.abc import Mapping
from contextlib import suppress
from keyword import iskeyword
from types import NoneType
from typing import Annotated, Any, Literal, Union, get_args, get_origin

from hydra.utils import get_class

import rlzoo
from rlzoo.algos import PolicyAlgorithm
from rlzoo.config.algorithm_nodes import class_files
from rlzoo.config.composition import compose_config
from rlzoo.config.names import OPTIONAL_KEYS, PASSED_BY_RUN, all_keys, full_name
from rlzoo.errors import UserError
from rlzoo.utils.introspection import VARIADIC, constructor_signature

from .markdown import ROOT

FILE = ROOT / "rlzoo/types/kwargs.py"
HEAD = '''"""The keyword arguments that editors and type checkers know, beside those of a signature.

`python docs/generate.py` writes this file from the constructors and conf/. Do not edit it.
"""

from typing import Any, Literal, TypedDict
'''
PLAIN_TYPES: dict[Any, str] = {
    bool: "bool",
    int: "int",
    float: "float",
    str: "str",
    NoneType: "None",
}
# These runs have most of the names.
CHOICES: tuple[list[str], ...] = ([], ["model=hf", "data=file", "sampler=gvm", "engine=vllm"])


def type_text(annotation: Any) -> str:
    """An annotation without its bounds; `Any` if it needs an import."""
    origin = get_origin(annotation)
    arguments = get_args(annotation)
    if origin is Annotated:
        return type_text(arguments[0])
    if origin is Literal:
        return f"Literal{json.dumps(arguments)}"
    if origin is Union:
        texts = dict.fromkeys(map(type_text, arguments))
        return "Any" if "Any" in texts else " | ".join(texts)
    return PLAIN_TYPES.get(annotation, "Any")


def typed_dict(name: str, base: str, fields: Mapping[str, str]) -> str:
    lines = [f"    {key}: {text}\n" for key, text in fields.items()] or ["    pass\n"]
    return f"class {name}({base}, total=False):\n{''.join(lines)}"


def passes_arguments_on(cls: type) -> bool:
    if cls is PolicyAlgorithm or "__init__" not in vars(cls):
        return False
    return inspect.getfullargspec(vars(cls)["__init__"]).varkw is not None


def inherited_arguments(cls: type) -> dict[str, str]:
    """The types of the arguments that a class takes and its constructor does not name."""
    own = inspect.signature(vars(cls)["__init__"]).parameters
    return {
        name: type_text(parameter.annotation)
        for name, parameter in constructor_signature(cls).parameters.items()
        if name not in own and parameter.kind not in VARIADIC
    }


def algorithm_dicts() -> list[str]:
    classes = filter(passes_arguments_on, map(get_class, sorted(class_files())))
    inherited = {cls.__name__: inherited_arguments(cls) for cls in classes}
    shared = {
        name: text
        for name, text in inherited["GRPO"].items()
        if all(fields.get(name) == text for fields in inherited.values())
    }
    dicts = [typed_dict("SharedKwargs", "TypedDict", shared)]
    for name, fields in inherited.items():
        others = {key: text for key, text in fields.items() if key not in shared}
        dicts.append(typed_dict(f"{name}Kwargs", "SharedKwargs", others))
    return dicts


def short_names(overrides: list[str]) -> set[str]:
    """The last parts of a run's keys that stand for one setting."""
    cfg = compose_config(overrides, "train")
    names = set()
    for name in {key.rpartition(".")[2] for key in all_keys(cfg)}:
        with suppress(UserError):
            is_setting = full_name(cfg, name) not in (None, *PASSED_BY_RUN)
            if is_setting and name[0].isalpha() and not iskeyword(name):
                names.add(name)
    return names


def train_dict() -> str:
    parameters = inspect.signature(rlzoo.train).parameters.values()
    names = {x.name for x in parameters if x.kind not in VARIADIC}
    names = names.union(OPTIONAL_KEYS, *map(short_names, CHOICES))
    return typed_dict("TrainKwargs", "TypedDict", dict.fromkeys(sorted(names), "Any"))


def module() -> str:
    return "\n\n".join([HEAD, *algorithm_dicts(), train_dict()])
