"""Lists the statements for CUDA that have not run on the simulated GPUs.

    SIMULATED_GPU_LINES=build/lines python -m pytest -m "" tests/simulated_gpu
    python -m tests.simulated_gpu.cuda_lines build/lines

A statement is for CUDA if it names CUDA, if it is on the GPU's side of a condition that does, or if
its file is in `GPU_FILES`. The command fails unless unexecuted.yaml has a reason for each.
"""

import ast
import re
import sys
from collections.abc import Iterator
from pathlib import Path

import yaml

from tests.simulated_gpu.line_records import FUNCTIONS, SOURCES, read_records, statement_keys
from tests.simulated_gpu.patches import ROOT

REASONS = Path(__file__).with_name("unexecuted.yaml")
CUDA = re.compile(r"(?<!no_)(?<!include_)cuda|nccl|(on|has)_gpu")
GPU_FILES = (
    "experiments/benchmarks/gpu/_gpu_",
    "rlzoo/engines/servers/weight_transfer.py",
    "rlzoo/engines/vllm/gpu.py",
    "rlzoo/loop/engine_memory.py",
    "rlzoo/loop/memory_fit_check.py",
    "rlzoo/memory/host_state.py",
    "rlzoo/memory/host_shards.py",
    "rlzoo/memory/offload.py",
    "rlzoo/models/allocator.py",
    "rlzoo/utils/thread_device.py",
)


def value_on_gpu(test: ast.expr) -> bool | None:
    """The value that a GPU gives a condition's part about the device; None if it has no such."""
    match test:
        case ast.UnaryOp(op=ast.Not()):
            value = value_on_gpu(test.operand)
            return None if value is None else not value
        case ast.BoolOp():
            return next((x for x in map(value_on_gpu, test.values) if x is not None), None)
    text = ast.unparse(test)
    is_negated = isinstance(test, ast.Compare) and isinstance(test.ops[0], ast.NotEq | ast.NotIn)
    if CUDA.search(text):
        return not is_negated
    return is_negated if text.endswith(("= 'cpu'", ".is_cpu")) else None


def cuda_statements(block: list[ast.stmt], is_for_cuda: bool = False) -> Iterator[ast.stmt]:
    for statement in block:
        header = ast.unparse(statement).partition("\n")[0]
        if is_for_cuda or (CUDA.search(header) and not isinstance(statement, ast.Raise)):
            yield statement
        if isinstance(statement, ast.If) and (value := value_on_gpu(statement.test)) is not None:
            yield from cuda_statements(statement.body if value else statement.orelse, True)
            is_for_cuda |= not value and is_guard(statement)
            continue
        is_cuda_function = isinstance(statement, FUNCTIONS) and bool(CUDA.search(statement.name))
        for inner in inner_blocks(statement):
            yield from cuda_statements(inner, is_for_cuda or is_cuda_function)


def is_guard(statement: ast.If) -> bool:
    """Whether one part of its condition suffices to leave the function."""
    needs_all = isinstance(statement.test, ast.BoolOp) and isinstance(statement.test.op, ast.And)
    return not needs_all and isinstance(statement.body[-1], ast.Return | ast.Raise)


def inner_blocks(statement: ast.stmt) -> Iterator[list[ast.stmt]]:
    for name in ("body", "orelse", "finalbody"):
        yield getattr(statement, name, [])
    for name in ("handlers", "cases"):
        yield from (clause.body for clause in getattr(statement, name, []))


def cuda_lines(source: str, path: str) -> dict[str, int]:
    """The line of each statement for CUDA, by its key in the records."""
    tree = ast.parse(source)
    keys = statement_keys(tree, source, path)
    statements = cuda_statements(tree.body, path.startswith(GPU_FILES))
    return {keys[statement]: statement.lineno for statement in statements if statement in keys}


def main(folder: Path) -> None:
    lines = {}
    for file in sorted(file for source in SOURCES for file in Path(source).rglob("*.py")):
        lines |= cuda_lines(file.read_text(), str(file.relative_to(ROOT)))
    unexecuted = lines.keys() - read_records(folder)
    print(f"{len(lines) - len(unexecuted)} of {len(lines)} statements for CUDA have run.")
    for reason, prefixes in yaml.safe_load(REASONS.read_text()).items():
        explained = {key for key in unexecuted if key.startswith(tuple(prefixes))}
        unexecuted -= explained
        print(f"{len(explained)} have not: {reason}")
    for key, line in lines.items():
        if key in unexecuted:
            print(key.replace("::", f":{line} ", 1).rpartition(" #")[0])
    if unexecuted:
        sys.exit(f"{len(unexecuted)} have not run, and have no reason in {REASONS.name}.")


if __name__ == "__main__":
    main(Path(sys.argv[1]))
