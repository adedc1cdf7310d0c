"""How much of the code a reader has to know: `rlzoo bench readability [--step]`.

Prints
    filler words used as identifiers, such as `found` or `kept`, which say nothing about a value;
    lines and files of the package, lines of its core, and lines of its longest file.
With --step it also trains for a rollout step (half a minute), and prints
    files and lines of the functions that run in a GRPO step, from the loop to the optimizer;
    modules of the package that `import rlzoo.loop.step` loads.
"""

import argparse
import ast
import contextlib
import io
import json
import re
import subprocess
import sys
import tempfile
import tokenize
from collections import defaultdict
from collections.abc import Sequence
from pathlib import Path
from types import FrameType
from typing import Any

import rlzoo

PACKAGE = Path(rlzoo.__file__).parent
FILLERS = {*"found told known there place places kept some each own said asked".split()}
EXPRESSION = re.compile(r"\{([^{}]+)\}")  # in an f-string
NAME = re.compile(r"(?<![\w'\"])[A-Za-z_]\w*")
OPTIONAL = (  # parts that a GRPO run on math questions does not need: loaded by name
    *("api", "cli", "environments", "evaluation", "algos.distillation", "loop.supervised"),
    *("data.tasks", "data.vision", "callbacks.curriculum", "engines.servers", "engines.vllm"),
    *("rewards.code", "rewards.classifier", "rewards.judges", "strategies.deepspeed"),
    *("logs.trackers", "logs.panels", "models.from_gguf", "testing"),
)
RUN = (  # one rollout step
    *("algo=grpo", "sampler=uniform", "engine=transformers", "logger=csv", "report=false"),
    *("val_every=0", "data.num_train=16", "data.num_val=4", "datamodule.prompts_per_epoch=8"),
    *("datamodule.responses_per_prompt=4", "datamodule.responses_per_step=32", "num_threads=1"),
    *("datamodule.max_response_tokens=16", "limits.max_responses=32", "algo.updates=1"),
)


def count_fillers(source: str) -> int:
    """Filler words among the identifiers of a source file."""
    count = 0
    for token in tokenize.generate_tokens(io.StringIO(source).readline):
        if token.type == tokenize.NAME:
            count += token.string in FILLERS
        elif token.type == tokenize.STRING and re.match("r?f", token.string, re.IGNORECASE):
            names = (
                name for part in EXPRESSION.findall(token.string) for name in NAME.findall(part)
            )
            count += sum(name in FILLERS for name in names)
    return count


def functions_of_a_step() -> dict[Path, set[int]]:
    """First lines of the package's functions that run between two rollout steps, by file."""
    from rlzoo.loop import RolloutLoop
    from rlzoo.run import main

    calls: dict[Path, set[int]] = defaultdict(set)
    updates, end_step = RolloutLoop.updates, RolloutLoop.end_step

    def record(frame: FrameType, event: str, argument: object) -> None:
        is_ours = frame.f_code.co_filename.startswith(f"{PACKAGE}/")
        if event == "call" and is_ours and frame.f_code.co_name != "find_spec":  # of an import
            calls[Path(frame.f_code.co_filename)].add(frame.f_code.co_firstlineno)

    def traced_updates(self: Any) -> Any:
        sys.setprofile(record)
        yield from updates(self)

    def traced_end(self: Any, trainer: Any) -> None:
        sys.setprofile(None)
        end_step(self, trainer)

    setattr(RolloutLoop, "updates", traced_updates)  # noqa: B010
    setattr(RolloutLoop, "end_step", traced_end)  # noqa: B010
    with tempfile.TemporaryDirectory() as folder, contextlib.redirect_stdout(io.StringIO()):
        sys.argv = ["rlzoo run", *RUN, f"run_dir={folder}/run"]
        with contextlib.redirect_stderr(io.StringIO()), contextlib.suppress(SystemExit):
            main()
    return calls


def lines_of_functions(file: Path, first_lines: set[int]) -> int:
    """Lines of the functions that begin there, decorators included."""
    lines: set[int] = set()
    for node in ast.walk(ast.parse(file.read_text())):
        if isinstance(node, ast.FunctionDef):
            first = min([node.lineno, *(line.lineno for line in node.decorator_list)])
            if first in first_lines:
                lines |= set(range(first, (node.end_lineno or first) + 1))
    return len(lines)


def is_optional(file: Path) -> bool:
    module = ".".join(file.relative_to(PACKAGE).with_suffix("").parts)
    return f"{module}.".startswith(tuple(f"{part}." for part in OPTIONAL))


def source_figures() -> dict[str, float]:
    files = {file: file.read_text() for file in PACKAGE.rglob("*.py")}
    lines = [len(source.splitlines()) for source in files.values()]
    num_fillers = sum(map(count_fillers, files.values()))
    return {
        "filler words in 1,000 lines": round(1000 * num_fillers / sum(lines), 1),
        "lines": sum(lines),
        "files": len(files),
        "lines of the core": sum(
            len(source.splitlines()) for file, source in files.items() if not is_optional(file)
        ),
        "lines of the longest file": max(lines),
    }


def step_figures() -> dict[str, float]:
    count = "import sys, rlzoo.loop.step; print(sum(m.startswith('rlzoo') for m in sys.modules))"
    loaded = subprocess.run([sys.executable, "-c", count], stdout=subprocess.PIPE).stdout
    calls = functions_of_a_step()
    return {
        "files of a step": len(calls),
        "lines of a step": sum(lines_of_functions(file, first) for file, first in calls.items()),
        "modules loaded by the loop": int(loaded),
    }


def main(argv: Sequence[str]) -> None:
    parser = argparse.ArgumentParser(prog="rlzoo bench readability", description=__doc__)
    parser.formatter_class = argparse.RawDescriptionHelpFormatter
    parser.add_argument("--step", action="store_true", help="also train for a rollout step")
    options = parser.parse_args(argv)
    figures = source_figures() | (step_figures() if options.step else {})
    for name, value in figures.items():
        print(f"{name:32}{value:>9,}")
    print(json.dumps(figures))
