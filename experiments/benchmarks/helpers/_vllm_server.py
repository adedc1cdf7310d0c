"""A vLLM server on this machine for a small model, for `rlzoo bench vllm_families --server`."""

import json
import multiprocessing
import os
import runpy
import socket
import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any
from unittest import mock

import psutil
import torch

from rlzoo.engines.base import empty_model
from rlzoo.engines.servers.command import serve_command
from rlzoo.engines.transformers.states import has_states
from rlzoo.engines.vllm.arguments import cpu_compilation_config
from rlzoo.engines.vllm.kernels import kernel_variables
from rlzoo.engines.vllm.overrides import hf_overrides
from rlzoo.models.loading import load_config

MAX_MODEL_LEN = 200
OPTIONS = ("--dtype", "float32", "--enforce-eager", "--no-enable-chunked-prefill")
OPTIONS_OF_MEMORY = ("--kv-cache-memory-bytes", str(2**26), "--gpu-memory-utilization", "0.1")
# CUDA does not work in a forked process, and a new one takes long to import vLLM.
PROCESSES: Any = multiprocessing.get_context("spawn" if torch.cuda.is_available() else "fork")


@contextmanager
def running_server(model: str, images: bool) -> Iterator[str]:
    """Yields the address of a server that answers."""
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        port = probe.getsockname()[1]
    config = load_config(model)
    overrides = hf_overrides(config, empty_model(config, images=images))
    options = [*OPTIONS, *OPTIONS_OF_MEMORY, "--hf-overrides", json.dumps(overrides)]
    options.append("--disable-uvicorn-access-log")
    if not torch.cuda.is_available():
        options += ["--compilation-config", json.dumps(cpu_compilation_config())]
    if has_states(config):
        options.append("--no-enable-prefix-caching")
    command = serve_command(model, port, MAX_MODEL_LEN, *options, images=images)
    server = PROCESSES.Process(target=serve, args=(command,))
    server.start()
    try:
        while not is_listening(port):
            if not server.is_alive():
                raise RuntimeError("The server has ended at its start; see output.log.")
            time.sleep(0.5)
        yield f"http://127.0.0.1:{port}"
    finally:
        if server.is_alive():
            for child in psutil.Process(server.pid).children(recursive=True):
                child.kill()
            server.kill()
        server.join()


def serve(command: Sequence[str]) -> None:
    """Runs `python -m MODULE ARGUMENTS` in this process."""
    _, _, module, *arguments = command
    os.environ |= kernel_variables()
    os.environ["VLLM_SERVER_DEV_MODE"] = "1"
    os.environ["VLLM_ENABLE_V1_MULTIPROCESSING"] = "0"  # the worker needs no process of its own
    sys.argv = [module, *arguments]
    with (
        mock.patch.object(multiprocessing, "get_context", return_value=PROCESSES),
        torch.compiler.set_stance("force_eager"),  # or the first request compiles vLLM's sampler
    ):
        runpy.run_module(module, run_name="__main__")


def is_listening(port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0
