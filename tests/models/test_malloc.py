"""malloc keeps freed memory during a run, and afterwards works as it did."""

import json
import os
import subprocess
import sys

import pytest

from tests.helpers.warm import ROOT

pytestmark = [pytest.mark.slow, pytest.mark.linux]

PROGRAM = """
import ctypes, json, sys
import psutil
from rlzoo.models.malloc import keep_freed_memory, restored_malloc
from tests.helpers.heap import is_mapped, load_libc

def resident():
    return psutil.Process().memory_info().rss

libc = load_libc()
if "before" in sys.argv:
    keep_freed_memory()
start = resident()
with restored_malloc():
    keep_freed_memory()
    block = libc.malloc(2**25)
    ctypes.memset(block, 1, 2**25)
    libc.free(block)
    kept = [resident() > start + 2**24]
kept.append(resident() > start + 2**24)
print(json.dumps({"kept": kept, "mapped": [is_mapped(2**23), is_mapped(2**28)]}))
"""
CASES = {  # arguments, variables, kept in and after a run, then blocks of 8 and 256 MiB mapped
    "run": ([], {}, [True, False], [False, True]),
    "called_before": (["before"], {}, [True, True], [False, False]),
    "variable": ([], {"MALLOC_MMAP_THRESHOLD_": "65536"}, [True, False], [True, True]),
    "tunable": ([], {"GLIBC_TUNABLES": "glibc.malloc.mmap_max=0"}, [True, False], [False, False]),
}


@pytest.mark.parametrize("case", CASES)
def test_malloc_is_restored_with_the_users_options(case):
    arguments, variables, kept, mapped = CASES[case]
    others = {k: x for k, x in os.environ.items() if not k.startswith(("MALLOC_", "GLIBC_"))}
    command = [sys.executable, "-c", PROGRAM, *arguments]
    output = subprocess.check_output(command, env=others | variables, cwd=ROOT)
    assert json.loads(output) == {"kept": kept, "mapped": mapped}
