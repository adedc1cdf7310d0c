"""Finds modules, classes and functions under their old names, and warns once with the new name."""

import ast
import os
import sys
import warnings
from collections.abc import Sequence
from functools import partial
from importlib import import_module
from importlib.machinery import ModuleSpec, SourceFileLoader
from importlib.util import find_spec, spec_from_file_location
from pathlib import Path
from types import CodeType, ModuleType

from rlzoo.compatibility.deprecation import OldNameWarning
from rlzoo.compatibility.old_names import BECAME_PACKAGES, MODULES, NAMES, SUPPORTED

# The source folder of the package `rlzoo_bench` in a git checkout, where the package need not be
# installed. A wheel installs the package beside rlzoo.
BENCHMARKS = Path(__file__).parents[2] / "experiments" / "benchmarks"


def present_name(path: str) -> str:
    """Returns the current dotted name of a module, class or function that may be renamed."""
    parts = path.split(".")
    for end in range(len(parts), 1, -1):
        old = ".".join(parts[:end])
        new = NAMES.get(old) or MODULES.get(old, old)
        if new != old and (old in NAMES or not file_of(old)):
            return present_name(".".join([new, *parts[end:]]))
    return path


def is_supported(old: str) -> bool:
    """Returns whether an old import path still works without a deprecation warning."""
    return any(f"{old}.".startswith(f"{name}.") for name in SUPPORTED)


def file_of(module: str) -> str | None:
    """Returns the file of a module or package of rlzoo, or None if there is none of this name."""
    package, *names = module.split(".")
    spec = find_spec(package)  # The package is rlzoo or rlzoo_bench.
    base = os.path.join(os.path.dirname(str(spec and spec.origin)), *names)
    files = (f"{base}.py", os.path.join(base, "__init__.py"))
    return next(filter(os.path.isfile, files), None)


class OldNames:
    """An import finder that resolves renamed modules, and renamed attributes of modules."""

    @staticmethod
    def find_spec(
        name: str, path: Sequence[str] | None = None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        if name == "rlzoo_bench" and (BENCHMARKS.parents[1] / "setup.py").is_file():
            return spec_from_file_location(name, BENCHMARKS / "__init__.py")
        if not name.startswith(("rlzoo.", "rlzoo_bench.")):
            return None
        if file := file_of(name):
            has_old_names = any(old.rpartition(".")[0] == name for old in NAMES)
            if not has_old_names and name not in BECAME_PACKAGES:
                return None
            return spec_from_file_location(name, file, loader=PresentModule(name, file))
        new = file_of(present_name(name))
        if new is None and not any(old.startswith(f"{name}.") for old in (*MODULES, *NAMES)):
            return None
        holds_modules = any(old.startswith(f"{name}.") for old in MODULES)
        is_package = holds_modules or str(new).endswith("__init__.py")
        return ModuleSpec(name, OldModule(name, new or ""), is_package=is_package)


class PresentModule(SourceFileLoader):
    """Loads a module that still exists, and lets the old names of its attributes keep working."""

    def exec_module(self, module: ModuleType) -> None:
        vars(module)["__getattr__"] = partial(old_attribute, module)
        super().exec_module(module)


class OldModule(SourceFileLoader):
    """Loads a module under its old name, with the attributes of the module that replaced it."""

    def exec_module(self, module: ModuleType) -> None:
        old = module.__name__
        new = present_name(module.__name__)
        vars(module)["__getattr__"] = partial(old_attribute, module)
        if new == old:
            return
        if not is_supported(old):
            names = [
                f"; {k.rpartition('.')[2]} is {present_name(v)}"
                for k, v in NAMES.items()
                if k.rpartition(".")[0] == old
            ]
            warnings.warn(f"{old} is now {new}{''.join(names)}.", OldNameWarning, stacklevel=2)
        present = import_module(new)
        public = [name for name in vars(present) if not name.startswith("_")]
        vars(module)["__all__"] = getattr(present, "__all__", public)

    def get_code(self, fullname: str) -> CodeType:
        """Returns the code that `python -m OLD_NAME` runs."""
        source = f"from rlzoo.compatibility import run_module; run_module({fullname!r})"
        return compile(source, fullname, "exec")


def run_module(old: str) -> None:
    """Runs the module that replaced `old`, as `python -m` would."""
    import runpy

    old = old.removesuffix(".__main__")
    new = present_name(old)
    if not is_supported(old):
        warnings.warn(f"python -m {old} is now python -m {new}.", OldNameWarning, stacklevel=2)
    runpy.run_module(new, run_name="__main__", alter_sys=True)


def old_attribute(module: ModuleType, name: str, stacklevel: int = 2) -> object:
    """Serves as a module's `__getattr__`: returns the current object for an old attribute name.

    Raises:
        AttributeError: the name is not a known old name.
    """
    old = f"{module.__name__}.{name}"
    new = present_name(old)
    if module.__name__ in BECAME_PACKAGES and not file_of(old):
        new = f"{module.__name__}.{BECAME_PACKAGES[module.__name__][0]}.{name}"
    if new == old or name.startswith("__"):
        raise AttributeError(f"module {module.__name__!r} has no attribute {name!r}")
    holder, _, attribute = new.rpartition(".")
    value: object = getattr(import_module(holder), attribute) if holder else import_module(new)
    # Warn only if the module itself still exists. A renamed module has already warned when it was
    # imported.
    if file_of(module.__name__) and not is_supported(old):
        warnings.warn(f"{old} is now {new}.", OldNameWarning, stacklevel=stacklevel)
    vars(module)[name] = value
    return value


def import_lazily(package: str) -> None:
    """Makes a package import its exports on first use.

    The exports are the names that its `__init__.py` lists as `import NAME as NAME`.
    """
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


def install() -> None:
    """Registers the import finder for old names. `rlzoo/__init__.py` calls this function."""
    if OldNames not in sys.meta_path:
        sys.meta_path.insert(0, OldNames)
