"""`python -m tests.simulated_gpu MODULE ARGUMENTS` is `python -m MODULE ARGUMENTS` on a GPU."""

import runpy
import sys

from tests.simulated_gpu.patches import enable

if __name__ == "__main__":
    enable()
    del sys.argv[0]
    runpy.run_module(sys.argv[0], run_name="__main__", alter_sys=True)
