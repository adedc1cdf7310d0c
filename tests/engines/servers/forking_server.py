"""`python -m tests.engines.servers.forking_server MODULE ARGUMENTS` runs vLLM's server MODULE.

The server forks its engine, as it does by default on a GPU. vLLM's CPU build would spawn the
engine, which would then import torch and vLLM a second time.
"""

import multiprocessing
import runpy
import sys
from unittest import mock

if __name__ == "__main__":
    sys.argv = sys.argv[1:]
    fork = multiprocessing.get_context("fork")
    with mock.patch.object(multiprocessing, "get_context", return_value=fork):
        runpy.run_module(sys.argv[0], run_name="__main__", alter_sys=True)
