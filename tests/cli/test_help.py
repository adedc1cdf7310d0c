"""No command imports PyTorch or another slow library to print its help or to refuse a flag."""

import json
import subprocess
import sys

import pytest

from rlzoo.__main__ import COMMANDS
from rlzoo_bench.__main__ import names

pytestmark = pytest.mark.slow

SLOW_LIBRARIES = "torch lightning transformers datasets pyarrow numpy matplotlib sympy".split()
# Runs each command line as `python -m` does, and prints its exit code, its output and its slow
# imports as JSON. Such an import fails, so that the next command would have to repeat it.
PROGRAM = f"""
import contextlib, io, json, runpy, sys

slow_imports = []

def refuse_slow_import(event, arguments):
    if event == "import" and arguments[0].partition(".")[0] in {SLOW_LIBRARIES}:
        slow_imports.append(arguments[0])
        sys.exit(1)

def run(line):
    sys.argv = line.split()
    slow_imports.clear()
    output = io.StringIO()
    code = 0
    try:
        with contextlib.redirect_stdout(output), contextlib.redirect_stderr(output):
            runpy.run_module(sys.argv[0], run_name="__main__", alter_sys=True)
    except SystemExit as end:
        code = end.code or 0
    return code, output.getvalue(), slow_imports.copy()

sys.addaudithook(refuse_slow_import)
print(json.dumps({{line: run(line) for line in sys.argv[1:]}}))
"""

PROGRAMS = ["rlzoo", "rlzoo.models.from_gguf", *(f"rlzoo {name}" for name in COMMANDS)]
BENCHMARKS = [f"rlzoo bench {name}" for name in names()]
HELPS = [
    *(f"{program} --help" for program in (*PROGRAMS, *BENCHMARKS)),
    "rlzoo.run algo=rlzoo.algos.GRPO reward=[math,format] -h",
    "rlzoo run model=hf algo=? lr=? kl_coef=?",
]
BAD_FLAGS = [f"{program} --no-such-flag" for program in (*PROGRAMS, BENCHMARKS[0])]


def test_help_and_bad_flags_import_no_slow_library(tmp_path):
    command = [sys.executable, "-c", PROGRAM, *HELPS, *BAD_FLAGS]
    process = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True)
    assert process.returncode == 0, process.stderr
    results = json.loads(process.stdout)
    assert {line: imports for line, (_, _, imports) in results.items() if imports} == {}
    for line, (code, output, _) in results.items():
        if line in HELPS:
            assert code == 0 and output, line
        else:
            assert code != 0, line
