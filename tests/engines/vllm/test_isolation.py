"""vLLM's start does not change the trainer's process."""

import io
import logging
import os
import shutil
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import redirect_stderr, redirect_stdout
from types import SimpleNamespace

import pytest
import torch
from torch._inductor import config as inductor_config
from torch._inductor.runtime.cache_dir_utils import triton_cache_dir

from rlzoo.callbacks.rank_watch import write_notice
from rlzoo.engines import auto
from rlzoo.engines.vllm.base import LogFile, isolated, torch_threads
from rlzoo.engines.vllm.engine import VLLMEngine
from rlzoo.logs import progress
from rlzoo.models.loading import TINY


@pytest.mark.parametrize("precision", ["high", "medium"])
def test_precision_of_matrix_products_is_restored(precision, tmp_path):
    before = torch.get_float32_matmul_precision()
    torch.set_float32_matmul_precision(precision)
    try:
        with isolated(tmp_path / "vllm.log"):
            torch.set_float32_matmul_precision("highest")
        assert torch.get_float32_matmul_precision() == precision
    finally:
        torch.set_float32_matmul_precision(before)


@pytest.mark.parametrize("set_by", ["inductor", "user"])
def test_vllm_sees_only_the_users_triton_cache(set_by, tmp_path, monkeypatch):
    monkeypatch.setenv("TORCHINDUCTOR_CACHE_DIR", str(tmp_path))
    monkeypatch.delenv("TRITON_CACHE_DIR", raising=False)
    folder = triton_cache_dir(device=1) if set_by == "inductor" else str(tmp_path / "triton")
    monkeypatch.setenv("TRITON_CACHE_DIR", folder)
    with isolated(tmp_path / "vllm.log"):
        assert os.environ.get("TRITON_CACHE_DIR") == (folder if set_by == "user" else None)
    assert os.environ["TRITON_CACHE_DIR"] == folder


@pytest.mark.parametrize("is_terminal", [False, True])
def test_only_vllms_output_goes_to_its_log(is_terminal, tmp_path, capfd, caplog, monkeypatch):
    log_file = tmp_path / "vllm.log"
    shown = ""

    def import_slowly():
        nonlocal shown
        with isolated(log_file):
            print("of Python")
            os.write(2, b"of native code\n")
            record = {"name": "torch", "pathname": torch.__file__, "levelno": logging.WARNING}
            logging.root.handle(logging.makeLogRecord(record | {"msg": "of a library"}))
            logging.getLogger("rlzoo.engines").warning("a warning")
            # The compiler of FlashAttention 4 replaces the streams, and prints their text later.
            with redirect_stdout(io.StringIO()), redirect_stderr(io.StringIO()):
                write_notice("a notice")
                shown += "".join(capfd.readouterr()).replace("importing vLLM", "")
                deadline = time.monotonic() + 10
                while shown.count("importing vLLM") < 2 and time.monotonic() < deadline:
                    time.sleep(0.01)
                    shown += "".join(capfd.readouterr())

    monkeypatch.setattr(progress, "HEARTBEAT_SECONDS", 0.01)
    monkeypatch.setenv("TTY_COMPATIBLE", str(int(is_terminal)))
    monkeypatch.setenv("TERM", "xterm")
    monkeypatch.setattr(auto, "why_not_vllm", lambda accelerator: None)
    caplog.set_level(logging.INFO, "rlzoo")
    with open(1, "w", closefd=False) as stdout, open(2, "w", closefd=False) as stderr:
        with monkeypatch.context() as real_streams:
            real_streams.setattr(sys, "stdout", stdout)
            real_streams.setattr(sys, "stderr", stderr)
            real_streams.setattr(logging.root, "handlers", [logging.StreamHandler(stdout)])
            engine = SimpleNamespace(unsupported=import_slowly)
            auto.auto_engine(lambda **tokens: engine, None, [0], 1)
    assert sorted(log_file.read_text().splitlines()) == [
        "of Python",
        "of a library",
        "of native code",
    ]
    assert shown.count("importing vLLM") >= 2 and "of Python" not in shown
    assert shown.count("a warning") == shown.count("rlzoo: a notice") == 1


def test_torch_threads_are_restored():
    before = torch.get_num_threads()
    with pytest.raises(KeyError), torch_threads(before + 2):
        assert torch.get_num_threads() == before + 2
        raise KeyError
    assert torch.get_num_threads() == before


class Stream:
    """A CUDA stream that records the streams it waited for."""

    def __init__(self, name: str) -> None:
        self.name, self.waited_for = name, set()

    def wait_stream(self, other: Stream) -> None:
        self.waited_for.add(other.name)


@pytest.fixture
def trainer_stream(monkeypatch) -> Stream:
    """The thread's current one, on a machine with CUDA."""
    current = [Stream("trainer")]
    monkeypatch.setattr(torch.cuda, "is_initialized", lambda: True)
    monkeypatch.setattr(torch.cuda, "current_stream", lambda: current[-1])
    monkeypatch.setattr(torch.cuda, "set_stream", current.append)
    return current[0]


def start_on_gpu(engine: VLLMEngine, stream: Stream) -> None:
    """Starts an engine whose vLLM changes the CUDA stream, as it does with several GPUs."""

    def start() -> SimpleNamespace:
        torch.cuda.set_stream(stream)
        return SimpleNamespace(collective_rpc=lambda function: [False])  # it has no ALiBi

    engine.cuda, engine.sleep_level = True, 2
    engine._start = start
    engine.wake()


def test_trainer_and_engine_use_separate_cuda_streams(trainer_stream, tmp_path):
    engine = VLLMEngine(
        str(TINY), [0], max_prompt_tokens=8, max_response_tokens=8, log_file=tmp_path / "log"
    )
    engine_stream = Stream("engine")
    start_on_gpu(engine, engine_stream)
    assert torch.cuda.current_stream() is trainer_stream
    assert trainer_stream.waited_for == {"engine"} and not engine_stream.waited_for
    with engine._serving():
        assert torch.cuda.current_stream() is engine_stream
        assert engine_stream.waited_for == {"trainer"}
    assert torch.cuda.current_stream() is trainer_stream


def compile_threads_of_new_thread():
    with ThreadPoolExecutor() as pool:
        return pool.submit(lambda: inductor_config.compile_threads).result()


def test_inductor_starts_no_workers_for_vllm(trainer_stream, tmp_path, monkeypatch):
    monkeypatch.setattr(inductor_config._config["compile_threads"], "default", 16)
    engine = VLLMEngine(
        str(TINY), [0], max_prompt_tokens=8, max_response_tokens=8, log_file=tmp_path / "log"
    )
    start_on_gpu(engine, Stream("engine"))
    with inductor_config.patch(compile_threads=32):
        for context in (isolated(engine.log_file), engine._serving()):
            with context:
                assert inductor_config.compile_threads == compile_threads_of_new_thread() == 1
            assert inductor_config.compile_threads == 32
            assert compile_threads_of_new_thread() == 16


def test_logging_outlives_the_folder_of_the_log(tmp_path):
    (tmp_path / "run").mkdir()
    handler = LogFile(tmp_path / "run" / "vllm.log")
    handler.close()
    shutil.rmtree(tmp_path / "run")
    handler.emit(logging.makeLogRecord({"msg": "late"}))
    assert not (tmp_path / "run").exists()
