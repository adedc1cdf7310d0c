"""Checks the layers of rlzoo: imports only go down, and circles stay small and within a package.

Imports are read from the source. Those within functions and under `TYPE_CHECKING` count too.
"""

from __future__ import annotations

import ast
import functools
import graphlib
import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import networkx
import pytest

import rlzoo
import rlzoo.algos
from rlzoo.config.component_allowlist import is_within
from rlzoo_bench.versions.readability import OPTIONAL
from tests.helpers.layers import LAYERS

ROOT = Path(rlzoo.__file__).parent
# An algorithm and its parts name one another in their annotations.
MAX_CIRCLE = 7


def modules(root: Path) -> dict[str, Path]:
    """Each module of a package by its name without the package's: "run", "models.policy"."""
    files = sorted(root.rglob("*.py"))
    names = [".".join(file.relative_to(root).with_suffix("").parts) for file in files]
    return {n.removesuffix("__init__").rstrip("."): f for n, f in zip(names, files, strict=True)}


def is_type_checking(condition: ast.expr) -> bool:
    return isinstance(condition, ast.Name) and condition.id == "TYPE_CHECKING"


def statements(node: ast.AST, with_types: bool) -> Iterator[ast.AST]:
    """The statements within a node at any depth, with or without those for type checkers."""
    is_left_out = not with_types and isinstance(node, ast.If) and is_type_checking(node.test)
    for field in ("body", "orelse", "finalbody", "handlers", "cases"):
        if field == "body" and is_left_out:
            continue
        for child in getattr(node, field, ()):
            yield child
            yield from statements(child, with_types)


@functools.cache
def tree_of(file: Path) -> ast.Module:
    return ast.parse(file.read_text())


@functools.cache
def import_nodes(file: Path, with_types: bool = True) -> list[ast.Import | ast.ImportFrom]:
    """The imports of a file, within functions too."""
    nodes = statements(tree_of(file), with_types)
    return [node for node in nodes if isinstance(node, ast.Import | ast.ImportFrom)]


@functools.cache
def imports(root: Path, with_types: bool = True) -> dict[str, set[str]]:
    """What each module imports of its own package, wherever in it the import stands."""
    known = modules(root)
    found: dict[str, set[str]] = {name: set() for name in known}
    for name, file in known.items():
        for node in import_nodes(file, with_types):
            named = []
            if isinstance(node, ast.Import):
                named = [alias.name for alias in node.names]
            elif isinstance(node, ast.ImportFrom):
                assert node.level == 0, f"{file}:{node.lineno}: a relative import"
                named = [f"{node.module}.{alias.name}" for alias in node.names]
            own = (text.removeprefix(f"{root.name}.") for text in named if in_package(text, root))
            found[name] |= {t if t in known else t.rpartition(".")[0] for t in own} - {name}
    return found


def in_package(name: str, root: Path) -> bool:
    return name.startswith(f"{root.name}.")


def layer(module: str) -> str:
    return module.partition(".")[0]


def arrows_up(found: dict[str, set[str]]) -> list[str]:
    height = {name: level for level, name in enumerate(LAYERS)}
    return [
        f"{module} -> {other}"
        for module, others in found.items()
        for other in sorted(others)
        if module and other and height[layer(other)] > height[layer(module)]
    ]


def circle(found: dict[str, set[str]]) -> list[str]:
    """Modules that import one another in a ring; none, as a rule."""
    try:
        graphlib.TopologicalSorter(found).prepare()
    except graphlib.CycleError as error:
        return error.args[1]
    return []


def test_every_module_is_in_a_layer_of_the_order():
    assert {layer(module) for module in modules(ROOT)} - {""} == set(LAYERS)


def test_no_import_points_up():
    assert arrows_up(imports(ROOT)) == []


def test_no_modules_import_one_another_in_a_circle():
    assert circle(imports(ROOT, with_types=False)) == []


def test_circles_of_type_only_imports_are_small():
    circles = networkx.strongly_connected_components(networkx.DiGraph(imports(ROOT)))
    largest = max(circles, key=len)
    assert len(largest) <= MAX_CIRCLE, sorted(largest)


@pytest.mark.slow
def test_algorithms_samplers_and_models_load_no_hydra_or_peft():
    program = (
        "import sys; from rlzoo import GVM, PPO; import rlzoo.models.policy;"
        " sys.exit(not {'hydra', 'omegaconf', 'peft'}.isdisjoint(sys.modules))"
    )
    assert subprocess.run([sys.executable, "-c", program], cwd=ROOT.parent).returncode == 0


def test_hydra_stays_in_configuration_launcher_and_commands():
    # `utils.targets` imports Hydra lazily, if it is given a node of Hydra's.
    allowed = ("utils.targets", "config", "launch", "run", "evaluation", "cli", "api")
    importers = [
        module
        for module, file in modules(ROOT).items()
        if {"hydra", "omegaconf"} & {*map(layer, imported_names(file))}
    ]
    assert importers
    assert not [module for module in importers if not is_within(module, allowed)]
    assert not [x for x in importers if is_within(x, ("config.assembly", "evaluation.report"))]


def reached_from(start: str) -> set[str]:
    """The modules that a module imports, directly or through others."""
    graph = imports(ROOT, with_types=False)
    reached = {start}
    pending = [start]
    while pending:
        new = graph[pending.pop()] - reached
        reached |= new
        pending += new
    return reached


def test_stream_needs_no_algorithm_loop_or_configuration():
    layers = {layer(module) for module in reached_from("rollouts.stream")}
    assert "samplers" in layers
    assert layers.isdisjoint({"config", "memory", "algos", "callbacks", "loop"})


@functools.cache
def nodes_of(file: Path) -> list[ast.AST]:
    return list(ast.walk(tree_of(file)))


def files_with(pattern: str) -> dict[str, Path]:
    return {name: x for name, x in modules(ROOT).items() if re.search(pattern, x.read_text())}


def test_only_the_loops_two_parts_receive_the_loop():
    receivers = {
        f"{module}.{node.name}"
        for module, file in files_with("LoopCallback|RolloutLoop").items()
        if layer(module) != "testing"
        for node in nodes_of(file)
        if isinstance(node, ast.FunctionDef)
        for argument in node.args.args + node.args.kwonlyargs
        if re.search("LoopCallback|RolloutLoop", ast.unparse(argument))
    }
    parts = ("boundary", "error_exit")
    assert receivers == {f"loop.{part}.__init__" for part in parts}


def test_objects_of_the_loop_do_not_reach_it_through_the_algorithm():
    readers = files_with(r"(algo|module)\.loop\b")
    core = [name for name in readers if layer(name) in ("loop", "rollouts", "samplers", "engines")]
    # The data modules hand their batches to it. The others start from a Trainer, outside the loop.
    data_modules = {"loop.supervised.data"}
    assert set(core) <= data_modules | {"loop.run_folders"}


def test_only_rollouts_touch_the_responses_that_wait_in_the_stream():
    users = files_with(r"(stream|run)\.(queue|partial|pilots|step_start)\b")
    # `Run` forwards `partial` and `pilots`, which users may read.
    assert {name for name in users if layer(name) != "rollouts"} == {"callbacks.state"}


def test_no_package_hides_a_module():
    assert not [file for file in ROOT.rglob("*.py") if file.with_suffix("").is_dir()]


def test_every_file_of_the_zoo_is_an_algorithm():
    algorithms = {getattr(rlzoo.algos, name).__module__ for name in rlzoo.algos.__all__}
    assert {f"rlzoo.algos.{file.stem}" for file in ROOT.glob("algos/[!_]*.py")} <= algorithms


def is_optional(module: str) -> bool:
    return is_within(module, OPTIONAL)


def test_core_imports_no_optional_part():
    ties = {
        f"{module} -> {other}"
        for module, others in imports(ROOT, with_types=False).items()
        for other in filter(is_optional, others)
        if not is_optional(module)
    }
    assert not ties


def test_imports_within_functions_are_read(tmp_path):
    """An arrow up and a circle, both deferred, in a small package of the same layers."""
    root = tmp_path / "rlzoo"
    for name, source in {
        "errors.py": "def fail():\n    from rlzoo.models.policy import load\n",
        "models/policy.py": "from rlzoo.models import lora\n",
        "models/lora.py": "def merge():\n    import rlzoo.models.policy\n",
        "models/__init__.py": "",
        "types.py": "if TYPE_CHECKING:\n    from rlzoo.models.policy import Policy\n",
    }.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(source)
    found = imports(root)
    assert arrows_up(found) == ["errors -> models.policy", "types -> models.policy"]
    assert set(circle(found)) == {"models.lora", "models.policy"}


def imported_names(file: Path) -> list[str]:
    """The full name of all that a file imports, within functions too."""
    names = []
    for node in import_nodes(file):
        if isinstance(node, ast.Import):
            names += [alias.name for alias in node.names]
        elif isinstance(node, ast.ImportFrom):
            names += [f"{node.module}.{alias.name}" for alias in node.names]
    return names
