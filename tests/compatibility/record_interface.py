"""Records the public interface of this checkout, which later versions must keep.

A release replaces the record:

    python -m tests.compatibility.record_interface > tests/compatibility/interface.yaml
"""

import contextlib
import enum
import inspect
import io
import pkgutil
import re
import sys
from pathlib import Path
from unittest import mock

import yaml

import rlzoo
from rlzoo.__main__ import COMMANDS, main

ROOT = Path(rlzoo.__file__).parents[1]
PAGES = ("README.md", "docs/**/*.md", "examples/**/*.py", "rlzoo/cli/starter/*.py")
# These pages describe the internals, or what has been removed.
NOT_PUBLIC = ("architecture.md", "upgrading.md")
IMPORT = re.compile(r"from (rlzoo[\w.]*) import (\([^)]+\)|[\w, ]+)")
DOTTED = re.compile(r"(?<![\w/.])rlzoo(?:\.\w+)+")
ENTRY = re.compile(r"^### `.+`\n\n`from (\S+) import (\w+)`|^#### `\w+\.(\w+)`", re.MULTILINE)
# The tables of settings have four columns, and those of the choices have three.
SETTING = re.compile(r"^\| `([\w.]+)` \|(?:.* \|){3}$", re.MULTILINE)
FLAG = re.compile(r"(?<![\w-])--[a-z][\w-]*")


def resolve(path):
    """Returns the object at an import path, or None if there is none."""
    try:
        return pkgutil.resolve_name(path)
    except ImportError, AttributeError:
        return None


def parameters(target):
    """Returns the names of the parameters of a function, or of a class that rlzoo defines."""
    if not callable(target) or not str(getattr(target, "__module__", "")).startswith("rlzoo"):
        return []
    if isinstance(target, enum.EnumType):  # Python defines the signature of an enum.
        return []
    with contextlib.suppress(ValueError):  # An exception class has no signature.
        arguments = inspect.signature(target).parameters.values()
        return [x.name for x in arguments if x.kind not in (x.VAR_KEYWORD, x.VAR_POSITIONAL)]
    return []


def mentioned_paths():
    """Yields the import paths in the manual, the examples and the starter project."""
    for file in (file for pattern in PAGES for file in ROOT.glob(pattern)):
        text = "" if file.name in NOT_PUBLIC else file.read_text()
        yield from DOTTED.findall(text)
        for module, names in IMPORT.findall(text):
            yield from (f"{module}.{name}" for name in re.findall(r"\w+", names))


def member_paths():
    """Yields the methods and attributes that have an entry in the API reference."""
    owner = None
    for module, name, member in ENTRY.findall((ROOT / "docs/reference/api.md").read_text()):
        if member:
            yield f"{owner}.{member}"
        else:
            owner = f"{module}.{name}"


def names():
    """Returns each documented import path with its parameters."""
    paths = {*mentioned_paths(), *member_paths(), *(f"rlzoo.{x}" for x in rlzoo.__all__)}
    targets = {path: resolve(path) for path in sorted(paths)}
    return {path: parameters(target) for path, target in targets.items() if target is not None}


def settings():
    """Returns the keys in the reference of the settings."""
    return sorted({*SETTING.findall((ROOT / "docs/reference/settings.md").read_text())})


def choices():
    """Returns the files of conf/, such as `algo/grpo`."""
    conf = ROOT / "conf"
    return sorted(str(file.relative_to(conf).with_suffix("")) for file in conf.rglob("*.yaml"))


def flags(command):
    """Returns the flags that the help of a command names."""
    output = io.StringIO()
    with mock.patch.object(sys, "argv", ["rlzoo", command, "--help"]):
        with contextlib.redirect_stdout(output), contextlib.suppress(SystemExit):
            main()
    return sorted({*FLAG.findall(output.getvalue())})


if __name__ == "__main__":
    record = {
        "version": rlzoo.__version__,
        "names": names(),
        "settings": settings(),
        "choices": choices(),
        "commands": {command: flags(command) for command in COMMANDS},
    }
    print("# Written by tests/compatibility/record_interface.py.")
    print(yaml.safe_dump(record, sort_keys=False, default_flow_style=None, width=100), end="")
