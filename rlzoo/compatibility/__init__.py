"""Lets programs and configurations of released versions work: `old_names.py` has the tables.

An import of an old name works and warns once with the new name.
"""

import ast
import os
import re
import sys
import warnings
from collections.abc import Callable, MutableMapping, Sequence
from functools import partial, wraps
from importlib import import_module
from importlib.machinery import ModuleSpec, SourceFileLoader
from importlib.util import find_spec, spec_from_file_location
from types import CodeType, ModuleType
from typing import Any, TypeVar, cast

from rlzoo.compatibility.old_names import (
    DECLARATIONS,
    DEFAULT_PILOTS,
    MODULES,
    NAMES,
    OLD_KEYS,
    PILOT_SETTINGS,
    RATE_SAMPLERS,
    SETTINGS,
    SWITCHES,
    UNUSED,
)

Function = TypeVar("Function", bound=Callable[..., Any])


class OldNameWarning(DeprecationWarning):
    """A name was used that has changed."""


def present_name(path: str) -> str:
    """Today's dotted name of a module, a class or a function; a name of today stays as it is."""
    parts = path.split(".")
    for end in range(len(parts), 1, -1):
        old = ".".join(parts[:end])
        new = NAMES.get(old) or MODULES.get(old, old)
        if new != old and (old in NAMES or not file_of(old)):
            return present_name(".".join([new, *parts[end:]]))
    return path


def file_of(module: str) -> str | None:
    """The file of a module or package of rlzoo; None if there is none of this name."""
    package, *names = module.split(".")
    spec = find_spec(package)  # rlzoo or rlzoo_bench
    base = os.path.join(os.path.dirname(str(spec and spec.origin)), *names)
    files = (f"{base}.py", os.path.join(base, "__init__.py"))
    return next(filter(os.path.isfile, files), None)


class OldNames:
    """Finds modules under their old names, and old names in modules that still exist."""

    @staticmethod
    def find_spec(
        name: str, path: Sequence[str] | None = None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        if not name.startswith("rlzoo."):
            return None
        if file := file_of(name):
            if not any(old.rpartition(".")[0] == name for old in NAMES):
                return None
            return spec_from_file_location(name, file, loader=PresentModule(name, file))
        new = file_of(present_name(name))
        if new is None and not any(old.startswith(f"{name}.") for old in (*MODULES, *NAMES)):
            return None
        holds_modules = any(old.startswith(f"{name}.") for old in MODULES)
        is_package = holds_modules or str(new).endswith("__init__.py")
        return ModuleSpec(name, OldModule(name, new or ""), is_package=is_package)


class PresentModule(SourceFileLoader):
    """Loads a module that exists, some names of which have changed."""

    def exec_module(self, module: ModuleType) -> None:
        vars(module)["__getattr__"] = partial(old_attribute, module)
        super().exec_module(module)


class OldModule(SourceFileLoader):
    """Loads a module under its old name; its attributes are those of today's module."""

    def exec_module(self, module: ModuleType) -> None:
        old = module.__name__
        new = present_name(module.__name__)
        vars(module)["__getattr__"] = partial(old_attribute, module)
        if new != old:
            names = [
                f"; {k.rpartition('.')[2]} is {present_name(v)}"
                for k, v in NAMES.items()
                if k.rpartition(".")[0] == old
            ]
            warnings.warn(f"{old} is now {new}{''.join(names)}.", OldNameWarning, stacklevel=2)
            import_module(new)

    def get_code(self, fullname: str) -> CodeType:
        """What `python -m` runs."""
        source = f"from rlzoo.compatibility import run_module; run_module({fullname!r})"
        return compile(source, fullname, "exec")


def run_module(old: str) -> None:
    """Runs today's module as `python -m` does."""
    import runpy

    old = old.removesuffix(".__main__")
    new = present_name(old)
    warnings.warn(f"python -m {old} is now python -m {new}.", OldNameWarning, stacklevel=2)
    runpy.run_module(new, run_name="__main__", alter_sys=True)


def old_attribute(module: ModuleType, name: str, stacklevel: int = 2) -> object:
    """What a module's attribute of an old name is today; the `__getattr__` of such modules.

    Raises:
        AttributeError: there is none.
    """
    old = f"{module.__name__}.{name}"
    new = present_name(old)
    if new == old or name.startswith("__"):
        raise AttributeError(f"module {module.__name__!r} has no attribute {name!r}")
    holder, _, attribute = new.rpartition(".")
    value: object = getattr(import_module(holder), attribute) if holder else import_module(new)
    if file_of(module.__name__):  # the import of a module that is gone has warned
        warnings.warn(f"{old} is now {new}.", OldNameWarning, stacklevel=stacklevel)
    vars(module)[name] = value
    return value


def import_lazily(package: str) -> None:
    """Imports what a package's `__init__.py` lists as `import NAME as NAME` on first use."""
    module = sys.modules[package]
    with open(str(module.__file__), encoding="utf-8") as file:
        imports = [x for x in ast.walk(ast.parse(file.read())) if isinstance(x, ast.ImportFrom)]
    modules = {
        name.name: str(node.module) for node in imports for name in node.names if name.asname
    }

    def load(name: str) -> object:
        if name not in modules:
            return old_attribute(module, name, stacklevel=3)
        value: object = getattr(import_module(modules[name]), name)
        vars(module)[name] = value
        return value

    vars(module).update(__getattr__=load, __all__=sorted(modules), __dir__=lambda: sorted(modules))


def renamed_attribute(new: str) -> property:
    """An attribute's old name in a class: reads the attribute `new` and warns."""

    def read(instance: object) -> Any:
        name = f"{type(instance).__name__}.{new}"
        warnings.warn(f"An attribute was renamed: use {name}.", OldNameWarning, stacklevel=2)
        return getattr(instance, new)

    return property(read)


def install() -> None:
    """Lets Python import old names; called by `rlzoo/__init__.py`."""
    if OldNames not in sys.meta_path:
        sys.meta_path.insert(0, OldNames)


def show_warnings() -> None:
    """Shows the warnings of this module, which Python hides from the users of a command."""
    if not sys.warnoptions:
        warnings.simplefilter("default", OldNameWarning)


# --- settings -----------------------------------------------------------------------------------


def is_old_key(key: str) -> bool:
    """Whether `update_settings` moves the value of a key."""
    return bool(re.match(r"sampler\.(allocator|callback)\b", key)) or any(
        f"{key}.".startswith(f"{old}.") for old in OLD_KEYS
    )


def accept_old_keys(overrides: Sequence[str]) -> list[str]:
    """Overrides that Hydra takes although the configuration has no such key any more.

    `update_settings` then moves their values.
    """
    accepted = []
    for override in overrides:
        key = override.lstrip("+~").partition("=")[0]
        if not is_old_key(key):
            accepted.append(override)
        elif not override.startswith("~"):
            accepted.append("++" + override.lstrip("+"))
        elif key not in UNUSED:
            accepted.append(override)
    return accepted


def update_settings(config: MutableMapping[str, Any]) -> list[str]:
    """Moves the values of old keys to today's, in place.

    Returns:
        A sentence for each key that was found.
    """
    wrap_math_reward(config)
    messages = merge_sampler(config)
    for old in OLD_KEYS:
        path, _, name = old.rpartition(".")
        node = node_at(config, path)
        if node is None or name not in [*node]:  # `in` is false for a reference to nothing
            continue
        if old in UNUSED:
            del node[name]
            messages.append(f"{old} has no effect: {UNUSED[old]}.")
            continue
        value = node[name]
        new, for_true = SWITCHES.get(old, (SETTINGS.get(old, ""), None))
        target = node_at(config, new.rpartition(".")[0])
        if target is None:  # a class of the user's own that takes an argument of this name
            continue
        del node[name]
        if old in SWITCHES and value is False:
            messages.append(f"{old} is now {new}; leave out {old}=false.")
            continue
        value = for_true if old in SWITCHES and value is True else value
        target[new.rpartition(".")[2]] = value
        messages.append(f"{old} is now {new}: use {new}={value}.")
    return messages


def node_at(config: MutableMapping[str, Any], path: str) -> MutableMapping[str, Any] | None:
    """The mapping at a dotted key; None if there is none."""
    node: Any = config
    for name in path.split("."):
        node = node.get(name) if isinstance(node, MutableMapping) else None
    return node if isinstance(node, MutableMapping) else None


def wrap_math_reward(config: MutableMapping[str, Any]) -> None:
    """Makes the reward of format 1, a MathReward, the only part of a weighted sum."""
    reward = node_at(config, "reward")
    if reward is None or "truncated_is_wrong" not in reward or "parts" in reward:
        return
    part = {name: value for name, value in reward.items() if name != "truncated_is_wrong"}
    config["reward"] = {
        "_target_": present_name("rlzoo.rewards.weighted.WeightedReward"),
        "verdict": "accuracy",
        "truncated": "wrong" if reward["truncated_is_wrong"] else "score",
        "parts": {"accuracy": {**part, "weight": 1.0}},
    }


def merge_sampler(config: MutableMapping[str, Any]) -> list[str]:
    """Makes one node of a sampler's two, `allocator` and `callback`.

    Returns:
        A sentence if there were two.
    """
    sampler = node_at(config, "sampler")
    if sampler is None or not {"allocator", "callback"} & {*sampler}:
        return []
    if not isinstance(sampler, dict):
        from omegaconf import OmegaConf

        sampler = cast(Any, OmegaConf.to_container(cast(Any, sampler), resolve=False))  # ${seed}
    nodes = cast(dict[str, Any], sampler)
    allocator, callback = (nodes.get(name) or {} for name in ("allocator", "callback"))
    kind = callback.get("_target_", "").rpartition(".")[2]
    if kind not in ("", "Replan", *DEFAULT_PILOTS):
        return []  # a class of the user's own, which the check of the settings reports
    merged = {name: x for name, x in nodes.items() if name not in ("allocator", "callback")}
    merged |= allocator
    if merged.get("_target_", "").rpartition(".")[2] in RATE_SAMPLERS:
        merged = {"n_max": None, "pilots": 0} | merged  # their defaults then
    if kind in DEFAULT_PILOTS:
        merged["pilots"] = DEFAULT_PILOTS[kind]
    merged |= {name: callback[name] for name in PILOT_SETTINGS if name in callback}
    if not merged.get("_target_", "rlzoo.").startswith("rlzoo."):
        settings = {name: merged.pop(name) for name in PILOT_SETTINGS if name in merged}
        if kind == "GVM":
            settings["needs"] = "norms"
        if settings:
            merged = {"_target_": f"{__name__}.with_attributes", "sampler": merged, **settings}
    config["sampler"] = merged
    return ["sampler.allocator.NAME and sampler.callback.NAME are now sampler.NAME."]


def with_attributes(sampler: Any, **attributes: Any) -> Any:
    """A custom sampler whose class does not take the settings of its released callback."""
    for name, value in attributes.items():
        setattr(sampler, name, value)
    return sampler


# --- algorithms ---------------------------------------------------------------------------------


def renamed_arguments(**names: str | None) -> Callable[[Function], Function]:
    """Lets a function or class be called with old names of arguments (`old="new"`), and warns. None
    is for an argument that has no effect any more."""

    def decorate(function: Function) -> Function:
        if isinstance(function, type):
            function.__init__ = decorate(function.__init__)  # type: ignore[misc]
            return function

        @wraps(function)
        def call(*args: Any, **settings: Any) -> Any:
            for old in names.keys() & settings.keys():
                new = names[old]
                value = settings.pop(old)
                change = f"is now {new}" if new else "has no effect"
                warnings.warn(f"The argument {old} {change}.", OldNameWarning, stacklevel=2)
                settings |= {new: value} if new else {}
            return function(*args, **settings)

        return cast(Function, call)

    return decorate


def update_algorithm(algorithm: type) -> None:
    """Gives a new class of algorithm today's hooks and declarations for those of format 1."""
    members = dict(vars(algorithm))
    scores = getattr(algorithm, "scores", ())
    changes: dict[str, Any] = {}
    if "policy_scores" in members:  # for a subclass that calls it by the old name of `super()`
        changes["piece_scores"] = members["policy_scores"]
    elif "piece_scores" in members:
        changes["policy_scores"] = members["piece_scores"]
    if "units" in members:  # it alone said what trains, whatever algo.rejected was
        drop = property(lambda self: "drop", lambda self, value: None)
        changes |= {"select": members["units"], "rejected": drop}
    if members.get("needs_old_logprobs") is False:
        scores = tuple(name for name in scores if name != "old_logprobs")
        changes["scores"] = scores
    if members.get("needs_reference_always"):
        changes["scores"] = (*scores, "ref_logprobs")
    if members.get("credits_tokens"):
        changes["credit_scores"] = ("old_logprobs",)
    for name, value in changes.items():
        setattr(algorithm, name, value)
    for old in filter(members.__contains__, DECLARATIONS):
        message = f"{algorithm.__name__}.{old} is now {DECLARATIONS[old]}."
        warnings.warn(message, OldNameWarning, stacklevel=3)
