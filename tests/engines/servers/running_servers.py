"""Starts, queries and ends vLLM servers."""

import os
import subprocess
import time
import urllib.error
import urllib.request
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

import torch

from rlzoo.engines.base import Request, SamplingParams
from rlzoo.engines.servers.command import serve_command
from rlzoo.engines.servers.vllm_server import VLLMServerEngine
from rlzoo.engines.vllm.kernels import kernel_variables
from tests.helpers.forked import Program, free_port

LENGTHS = {"max_prompt_tokens": 64, "max_response_tokens": 64}
OPTIONS = ("--dtype", "float32", "--enforce-eager", "--no-enable-chunked-prefill")
OPTIONS += ("--kv-cache-memory-bytes", str(2**28))
NCCL = ("--weight-transfer-config", '{"backend": "nccl"}')
QUICK_START = {
    "VLLM_ENABLE_V1_MULTIPROCESSING": "0",  # the worker needs no process of its own, as on one GPU
    "TORCHDYNAMO_DISABLE": "1",  # or the first request compiles vLLM's sampler
}
FORKING_SERVER = "tests.engines.servers.forking_server"
PARAMS = SamplingParams(1.0, 24)
Server = Program | subprocess.Popen


@contextmanager
def served(
    policy_path: str, folder: Path, options: Sequence[Sequence[str]], **variables: str
) -> Iterator[dict[str, Server]]:
    """{address: process} of replicas, one for each of `options`, answering."""
    defaults = {"VLLM_SERVER_DEV_MODE": "1", "OMP_NUM_THREADS": "1"} | kernel_variables()
    environment = os.environ | defaults | variables
    found = {}
    try:
        for own in options:
            port = free_port()
            command = serve_command(policy_path, port, 128, *own)
            process = start_server(command, folder / f"{port}.log", environment)
            found[f"http://127.0.0.1:{port}"] = process
        for address, process in found.items():
            wait_for(address, process, folder)
        yield found
    finally:
        for process in found.values():
            kill(process)


def start_server(command: Sequence[str], log: Path, environment: dict[str, str]) -> Server:
    """In a process group of its own. It is a fork only on a CPU: CUDA allows none."""
    if not torch.cuda.is_available():
        arguments = command[2:]  # what follows `python -m`
        return Program(FORKING_SERVER, arguments, log, variables=environment)
    with log.open("w") as file:
        return subprocess.Popen(command, env=environment, stdout=file, stderr=file, process_group=0)


def wait_for(address: str, process: Server, folder: Path) -> None:
    for _ in range(1200):  # a busy machine takes minutes
        try:
            urllib.request.urlopen(f"{address}/health", timeout=2)
            return
        except OSError:
            assert process.poll() is None, "\n".join(p.read_text() for p in folder.iterdir())
            time.sleep(0.5)
    raise TimeoutError(address)


def kill(process: Server) -> None:
    try:
        os.killpg(process.pid, 9)
    except ProcessLookupError:
        return
    process.wait()


def make(policy_path: str, addresses: list[str], **options: object) -> VLLMServerEngine:
    return VLLMServerEngine(policy_path, [0], addresses=addresses, **LENGTHS | options)


def requests(count: int, each: int) -> list[Request]:
    return [
        Request(tuple(range(3, 10 + i)), tuple(1000 * i + j for j in range(each)))
        for i in range(count)
    ]


def drawn_tokens(engine: VLLMServerEngine, wanted: list[Request], version: int) -> list:
    drawn = engine.generate(wanted, PARAMS, version)
    return [[response.token_ids.tolist() for response in group] for group in drawn]
