"""Restricts which code a saved run's config may import and call (docs/trust.md).

Plain values are never built into objects. A saved import path is called only if it names one of
rlzoo's components, is in one of the user's modules outside the run's folder, or has the interface
that its setting requires.

Checking this imports the module. Modules in the run's folder or in Python's standard library are
never imported for it.

Settings that choose a server, an environment variable or code outside a sandbox apply only if the
user repeats them.
"""

import argparse
import os
import re
import sys
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from importlib.util import find_spec
from pathlib import Path
from typing import Any

from rlzoo.config.component_allowlist import AGENT, ENVIRONMENT_CLASS, TOOL, Place, place_of
from rlzoo.config.environment_class import is_agent_node
from rlzoo.config.repeated import GUARDED, TRUST, NotRepeated, is_guarded, parse_repeated
from rlzoo.config.secrets import STORED, is_users_argument, with_values, withheld_values
from rlzoo.errors import UserError, describe_raised, is_user_code
from rlzoo.logs.run_settings import (
    escaped,
    latest_settings,
    resume_files,
    stored_settings,
    without_calls,
)
from rlzoo.models.stored_paths import RunLocation
from rlzoo.records import local
from rlzoo.utils.plain_values import value_at
from rlzoo.utils.targets import is_node, target_of

# Matches an import path, but not one with dunder parts such as `package.__main__` or
# `function.__call__`.
IMPORT_PATH = re.compile(r"\w+(\.(?!__)\w+)+")


@dataclass
class StoredRun:
    """Safe access to the settings of a saved run, which somebody else may have written.

    Attributes:
        settings: the result of `stored_settings`. Read it through the methods, unless you only
            display it.
        folder: the folder that the settings came from. No module in it is ever imported.
        untrusted: whether to reject all import paths outside rlzoo, and a model's remote code.
        repeated: the values that the user's command gives for the run's settings, by dotted key.
            They replace the stored values, and their `${...}` references are resolved.
    """

    settings: Mapping[str, Any] = field(default_factory=dict)
    folder: Path | None = None
    untrusted: bool = False
    repeated: Mapping[str, Any] = field(default_factory=dict)

    @classmethod
    def of_directory(cls, run_dir: Path, untrusted: bool = False) -> StoredRun:
        settings = latest_settings(run_dir)
        file = [run_dir / "config.yaml", *resume_files(run_dir)][-1]
        relocated = RunLocation.from_file(file, settings).relocate(settings)
        # The names of folders may contain `${` too.
        return cls(escaped(relocated), run_dir, untrusted)

    def repeating(self, settings: Mapping[str, Any]) -> StoredRun:
        return replace(self, repeated=settings)

    def value(self, key: str) -> Any:
        """Returns the plain value at a dotted key, or None if there is none."""
        return without_calls(value_at(self.settings, key))

    def text(self, key: str) -> str | None:
        """Works like `value`, but requires a string, such as a name or a path."""
        value = self.value(key)
        if not isinstance(value, str | None):
            raise UserError(
                f"{self.folder} has the setting {key}={value!r:.80}, which is not a string."
            )
        return value

    def component(self, key: str) -> dict[str, Any] | None:
        """Checks that the config node at a dotted key is safe to instantiate, and returns it.

        Returns None if there is no such node.

        Raises:
            UserError: the node names something that must not be called, or that cannot be imported.
            NotRepeated: the node has a secret, or a setting that the user has to repeat.
        """
        node = value_at(self.settings, key)
        if node is None:
            return None
        if not isinstance(node, dict):
            raise self.refusal(key, node, "is not a mapping")
        component: dict[str, Any] = with_values(node, self.repeated, (key,))
        needed = withheld_values(node, tuple(key.split(".")))
        for node_key, inner in mappings_in(key, component):
            self.check_node(node_key, inner)
            needed = {f"{node_key}.{x}": inner[x] for x in guarded_arguments(inner)} | needed
        if missing := {name: x for name, x in needed.items() if name not in self.repeated}:
            raise NotRepeated.of(self.folder, missing)
        return component

    @property
    def trust_remote_code(self) -> bool:
        """Whether the model may run its own Python code, which only the user can allow.

        Raises:
            NotRepeated: the run was trained with that code, and the user has not decided.
        """
        if self.untrusted:
            return False
        if TRUST not in self.repeated and self.value(TRUST) is True:
            raise NotRepeated.of(self.folder, {TRUST: True})
        return self.repeated.get(TRUST) is True

    def check_node(self, key: str, node: Mapping[str, Any]) -> None:
        for name_key, name, place in names_in(key, node):
            self.check_name(name_key, name, place)
        if "_target_" in node:
            self.check_loaded_code(key, node)
        # Positional arguments would bypass the checks of the named arguments.
        if "_args_" in node and (self.untrusted or key == "environment" or may_be_guarded(node)):
            raise self.refusal(f"{key}._args_", node["_args_"], "passes positional arguments")
        if not self.untrusted:
            return
        if node.get("isolation", "full") != "full":
            reason = (
                "would run model-generated code without isolation (not allowed with untrusted=true)"
            )
            raise self.refusal(f"{key}.isolation", node["isolation"], reason)
        if "address" in node:
            reason = "would receive your API key (not allowed with untrusted=true)"
            raise self.refusal(f"{key}.address", node["address"], reason)

    def check_name(self, key: str, name: Any, place: Place) -> None:
        if not isinstance(name, str) or not IMPORT_PATH.fullmatch(name):
            raise self.refusal(key, name, f"is not a valid {place.noun} import path")
        path = name
        if self.untrusted and (not path.startswith("rlzoo.") or local.is_local(path)):
            raise self.refusal(key, name, "is not part of rlzoo (not allowed with untrusted=true)")
        if reason := why_not_imported(path, self.folder):
            raise self.refusal(key, name, reason)
        try:
            target = target_of({"_target_": path})
        except UserError as error:
            fix = " Move it from your script to an importable module."
            raise UserError(f"{key}: {error}{fix * name.startswith('__main__.')}") from error
        if not local.is_local(path) and not self.may_call(target, place):
            raise self.refusal(
                key, name, f"is neither a valid {place.noun} nor defined in one of your own modules"
            )

    def check_loaded_code(self, key: str, node: Mapping[str, Any]) -> None:
        """Checks the code that a component would load because of its arguments.

        A component that loads plugins declares them with a static method `loaded_code(arguments)`,
        which yields module names as strings, and files or folders as paths.
        """
        target = target_of(node)
        for source in target.loaded_code(node) if hasattr(target, "loaded_code") else ():
            if isinstance(source, str):
                reason = why_not_imported(source, self.folder)
            elif self.folder and os.path.exists(source) and came_with(source, self.folder):
                reason = "came with the run; if it is yours, move it elsewhere"
            else:
                reason = None
            if reason:
                raise self.refusal(f"{key}.*", source, reason)

    def may_call(self, target: Any, place: Place) -> bool:
        """Returns whether `target` is safe to call.

        `place` says what kind of component it must be.

        The check uses the module that defines the target, not its import path, because a module
        also exposes every name that it imports.
        """
        while isinstance(target, partial):
            target = target.func
        module = str(getattr(target, "__module__", None))
        if module.partition(".")[0] == "rlzoo":
            return place.has_module(module) and place.has_interface(target)
        return not self.untrusted and (is_users_module(module) or place.has_interface(target))

    def refusal(self, key: str, value: Any, reason: str) -> UserError:
        return UserError(
            f"The settings in {self.folder} have {key}={value!s:.100}, which {reason}. It was not "
            "loaded. To use only the weights with your own settings, run rlzoo evaluate "
            "model=RUN/policy."
        )


def guarded_arguments(node: Mapping[str, Any]) -> list[str]:
    """Returns the arguments of a checked node that apply only if the user repeats them."""
    names = [name for name, value in node.items() if is_guarded(name, value)]
    return [name for name in names if is_node(node) and not is_own_argument(node, name)]


def may_be_guarded(node: Mapping[str, Any]) -> bool:
    return is_node(node) and not all(is_own_argument(node, name) for name in GUARDED)


def is_own_argument(node: Mapping[str, Any], name: str) -> bool:
    """Returns whether one of the user's own modules gives an argument its meaning."""
    module = str(getattr(target_of(node), "__module__", None))
    is_own = local.is_local(node["_target_"]) or is_users_module(module)
    return is_own and is_users_argument(node, name)


def mappings_in(key: str, value: Any) -> Iterator[tuple[str, Mapping[str, Any]]]:
    """Yields each mapping in a value, at any depth, with its dotted key."""
    if isinstance(value, Mapping):
        yield key, value
        for name, item in value.items():
            yield from mappings_in(f"{key}.{name}", item)
    elif isinstance(value, list):
        for index, item in enumerate(value):
            yield from mappings_in(f"{key}.{index}", item)


def names_in(key: str, node: Mapping[str, Any]) -> Iterator[tuple[str, Any, Place]]:
    """Yields each import path in a config node, as (key, path, expected kind of component).

    Nested nodes are ignored.
    """
    if "_target_" in node:
        yield f"{key}._target_", node["_target_"], place_of(key)
    if key != "environment":
        return
    target = node.get("target")
    if target is not None and not is_node(target):
        yield f"{key}.target", target, AGENT if is_agent_node(node) else ENVIRONMENT_CLASS
    tools = node.get("tools") or []
    # If `tools` is not a list, yield `[tools]` as the import path. `check_name` then rejects that
    # value, because it is a list.
    for tool in tools if isinstance(tools, list) else [[tools]]:
        if not is_node(tool):
            yield f"{key}.tools", tool, TOOL


def why_not_imported(path: str, folder: Path | None) -> str | None:
    """Returns the reason to refuse an import path, or None if its modules may be imported.

    Each package is checked before it is imported. Modules that are already imported are always
    allowed.
    """
    parts = path.split(".")
    for end in range(1, len(parts) + 1):
        name = ".".join(parts[:end])
        if name in sys.modules:
            continue
        try:
            spec = find_spec(name)
        except ModuleNotFoundError as error:
            # This part of the path is an attribute of a module, not a submodule.
            if error.name == name:
                return None
            return f"cannot be imported: {describe_raised(error)}"
        except Exception as error:
            # `find_spec` imports the parent package, which can raise anything.
            return f"cannot be imported: {describe_raised(error)}"
        if spec is None:
            return None
        file = spec.origin if spec.has_location else None
        if file and folder and came_with(Path(file), folder):
            return f"is code that came with the run ({file}); if it is yours, move it elsewhere"
        if name in sys.stdlib_module_names and not (file and is_user_code(file)):
            return "is in Python's standard library"
    return None


def came_with(file: Path, folder: Path) -> bool:
    """Returns whether a file is inside a folder, or is reached through a symbolic link in it."""
    paths = [file, *file.absolute().parents]
    return any(path.resolve().is_relative_to(folder.resolve()) for path in paths)


def is_users_module(name: str) -> bool:
    file = getattr(sys.modules.get(name), "__file__", None)
    # In a notebook, the module `__main__` has no file.
    return is_user_code(file) if file else name == "__main__"


def resumed_settings(content: Any, checkpoint: Path) -> dict[str, Any]:
    """Returns a checkpoint's settings, so that a resume can restore auto-chosen values.

    Examples are the sizes that were fitted to the data, and defaults that have changed since the
    run started.

    Nested `_target_` keys are removed, because the command line names the components. Only the
    groups themselves keep theirs.
    """
    stored = stored_settings(content, checkpoint)
    return {name: plain_arguments(group) for name, group in stored.items()}


def plain_arguments(node: Any) -> Any:
    if not isinstance(node, Mapping):
        return without_calls(node)
    return {name: without_calls(value) for name, value in node.items()}


def parse_with_untrusted(
    parser: argparse.ArgumentParser, arguments: Sequence[str]
) -> argparse.Namespace:
    """Parses the arguments of a command that opens a run, and the settings that say what it may do.

    These are `untrusted=true` and those that the user repeats, in the forms that `rlzoo evaluate`
    takes. They must never be mistaken for a positional argument, such as a question or a folder.
    The result has them as `untrusted` and `repeated`.
    """
    parser.add_argument(
        "--untrusted",
        action="store_true",
        help="same as untrusted=true: don't run any code outside rlzoo that the run refers to; "
        "use this for runs from other people",
    )
    settings = [text for text in arguments if text.startswith("untrusted=")]
    values = {text.partition("=")[2].lower() for text in settings}
    if not values <= {"true", "false"}:
        parser.error(f"{settings[-1]}: use untrusted=true or untrusted=false.")
    repeated = [text for text in arguments if text.startswith((f"{STORED}.", f"{TRUST}="))]
    parsed = parser.parse_args([text for text in arguments if text not in settings + repeated])
    try:
        parsed.repeated = parse_repeated(repeated)
    except UserError as error:
        parser.error(str(error))
    parsed.untrusted |= "true" in values
    return parsed
