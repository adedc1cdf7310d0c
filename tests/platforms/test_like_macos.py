"""Runs and the verifier's workers under the imitation of macOS in like_macos/."""

import json
import os
import re
import socket
import subprocess
import sys
import time
from pathlib import Path

import psutil
import pytest

from rlzoo.environments.interpreter import PythonInterpreter
from rlzoo.errors import UserError
from rlzoo.logs.loggers import read_rows
from rlzoo.logs.machine import start_time
from rlzoo.rewards.code.reward import CodeReward
from rlzoo.rewards.pool import WorkerPool
from tests.helpers import warm
from tests.helpers.doc_pages import ROOT


@pytest.fixture
def like_macos(monkeypatch):
    """For the processes that a test starts."""
    monkeypatch.setenv("PYTHONPATH", str(Path(__file__).with_name("like_macos")), os.pathsep)


@pytest.fixture(params=["native", "like_macos"])
def pool(request, own_server):
    if request.param == "like_macos":
        request.getfixturevalue("like_macos")
    limits = {"num_workers": 1, "seconds": 60, "memory_mb": 64, "recycle_after": 10}
    with WorkerPool("tests.platforms.greedy_grader", **limits) as pool:
        platform = "darwin" if request.param == "like_macos" else sys.platform
        assert pool.run([("platform",)]) == [platform.encode()]
        yield pool


@pytest.mark.slow
def test_worker_has_a_memory_limit(pool):
    assert pool.run([("allocate", 128, 20), ("allocate", 16, 0.2)]) == [None, b"done"]


@pytest.mark.slow
def test_worker_has_a_limit_of_processor_time(pool, monkeypatch):
    monkeypatch.setattr("rlzoo.rewards.pool.MAX_SLOWDOWN", 600)
    pool.seconds = 0.1
    start = time.monotonic()
    assert pool.run([("compute",), ("allocate", 0, 0)]) == [None, b"done"]
    assert time.monotonic() - start < 30


@pytest.mark.slow
def test_busy_worker_ends_with_its_server(pool):
    (worker,) = pool._workers
    worker.send([0], [("compute",)], seconds=60)
    server = psutil.Process(pool._server._process.pid)
    descendants = server.children(recursive=True)
    server.kill()
    deadline = time.monotonic() + 20
    while any(start_time(process.pid) for process in descendants):
        assert time.monotonic() < deadline
        time.sleep(0.01)


@pytest.mark.slow
def test_worker_without_limits_grades_nothing(own_server, monkeypatch):
    monkeypatch.setenv("FORBID_LIMITS", "1")
    limits = {"num_workers": 1, "seconds": 60, "memory_mb": 64, "recycle_after": 10}
    with WorkerPool("tests.platforms.greedy_grader", **limits) as pool:
        with pytest.raises(UserError, match="could not set its resource limits: PermissionError"):
            pool.run([("platform",)])


@pytest.mark.parametrize("isolation", ["full", "limits"])
@pytest.mark.parametrize("kind", [CodeReward, PythonInterpreter])
def test_programs_of_the_model_need_linux(kind, isolation, monkeypatch):
    monkeypatch.setattr("rlzoo.rewards.code.reward.IS_LINUX", False)
    with pytest.raises(UserError, match="needs Linux"):
        kind(isolation=isolation)


def test_trainers_of_the_manual_name_their_accelerator():
    """On a Mac, Lightning would choose `mps`."""
    files = [ROOT / "README.md", *ROOT.glob("docs/**/*.md"), *ROOT.glob("examples/*.py")]
    call = re.compile(r"^ *(?:\w+ = )?Trainer\((?:\n(?:.*,\n)+|.*)", re.MULTILINE)
    calls = [text for file in files for text in call.findall(file.read_text())]
    assert len(calls) >= 10
    assert [text for text in calls if "accelerator=" not in text] == []


@pytest.mark.slow
@pytest.mark.heavy
def test_main_job_trains(like_macos, tmp_path):
    settings = [*warm.SMALL, "sampler=gvm", "sampler.pilots=2", "report=false"]
    command = [sys.executable, "-m", "rlzoo.run", f"run_dir={tmp_path}", *settings]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=600)
    assert done.returncode == 0, done.stdout + done.stderr
    status = json.loads((tmp_path / "status.json").read_text())
    assert status["state"] == "finished"
    assert status["machine"].startswith(socket.gethostname())  # on Linux, the id of the boot
    assert float(read_rows(tmp_path / "metrics.csv")[-1]["unverifiable"]) == 0
    assert json.loads((tmp_path / "forecast.json").read_text())["measured"]["training"] > 0.1e9
