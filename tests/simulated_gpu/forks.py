"""Runs commands one after another. They and their ranks are forks of a process that has imported
vLLM, which takes longer than a short run.

python -m tests.simulated_gpu tests.simulated_gpu.forks 'MODULE ARGUMENTS' ...
"""

import gc
import importlib
import os
import shlex
import subprocess
import sys
from pathlib import Path

from rlzoo_bench.families._torchvision import enable_torchvision
from tests.simulated_gpu.patches import constant

VLLM_MODULES = (
    "vllm.entrypoints.llm",
    "vllm.v1.worker.gpu_worker",
    "vllm.v1.worker.gpu.model_runner",
)


def import_gpu_worker() -> None:
    from rlzoo.engines.vllm.base import import_vllm, isolated

    log = Path(os.devnull)
    with isolated(log):
        vllm = import_vllm(log)
        for name in VLLM_MODULES:
            importlib.import_module(name)
        # The module of the tiny policy's family depends on the version of vLLM.
        vllm.ModelRegistry.models["Qwen2ForCausalLM"].load_model_cls()


def freeze_imports() -> None:
    """Hides vLLM and all earlier imports from the collector for good, and nothing that follows."""
    gc.disable()
    import_gpu_worker()
    gc.freeze()
    gc.enable()
    gc.freeze = gc.unfreeze = constant()


def serve_with_vllm() -> None:
    """Makes the server of tests/helpers/forked.py a fork of this process, with vLLM imported."""
    from rlzoo.memory import forecast
    from rlzoo.models.malloc import keep_freed_memory
    from tests.helpers import forked

    import_gpu_worker()
    keep_freed_memory()  # as CUDA's allocator does
    gc.unfreeze = constant()  # after it, each of vLLM's collections would take a second
    # Larger microbatches are not faster on this GPU, so a run rehearses just its longest sequence.
    forecast.MAX_TOKENS["cuda"] = forecast.TOKENS_STEP
    forked.serve_from_here()


def main(commands: list[str]) -> None:
    gc.disable()  # until `serve_from_here` has frozen what was imported
    enable_torchvision()  # vLLM's Qwen3.5 imports it.
    from tests.helpers.forked_popen import ForkedLauncher
    from tests.simulated_gpu.short_runs import short_rows

    with short_rows():
        serve_with_vllm()
    for command in commands:
        program = [sys.executable, "-m", *shlex.split(command)]
        process = ForkedLauncher(program, stdout=subprocess.PIPE, stderr=subprocess.STDOUT)
        output, _ = process.communicate()  # This waits for all ranks, which share the pipe.
        print(output.decode(), flush=True)
        if process.returncode:
            sys.exit(f"Exit code {process.returncode}: {command}")


if __name__ == "__main__":
    main(sys.argv[1:])
