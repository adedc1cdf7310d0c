"""A signal to all processes of a job changes no reward, and the run ends as a preempted one."""

import json
import os
import signal
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor

import psutil
import pytest
from lightning import Callback

from rlzoo.rewards.code.isolation import Limits
from rlzoo.rewards.code.reward import sandbox_pool
from tests.helpers import warm
from tests.helpers.signals import signal_tree
from tests.loop.stopped_runs import trained
from tests.loop.whole_runs import finish, start

pytestmark = pytest.mark.slow

senders = []  # of the signal that is due

PROGRAM = """
import multiprocessing, time
child = multiprocessing.Process(target=time.sleep, args=[60])
child.start()
time.sleep(0.5)
was_alive = child.is_alive()
child.terminate()
child.join()
print(was_alive)
"""
HANDLER = """
import os, signal
parent = os.getpid()
signal.signal(signal.SIGTERM, lambda *_: os.getpid() == parent or os._exit(1))
"""


@pytest.mark.linux
@pytest.mark.parametrize(
    "number, start_of_program",
    [(signal.SIGTERM, ""), (signal.SIGUSR1, ""), (signal.SIGTERM, HANDLER)],
    ids=["term", "usr1", "only_its_child_ends"],
)
def test_signal_changes_no_result_of_a_program(number, start_of_program, own_server):
    task = (start_of_program + PROGRAM, None, Limits(5.0, 512, 16, 64, 16, "full"))
    with sandbox_pool(1, 5.0) as pool, ThreadPoolExecutor() as threads:
        pool.start()
        server = psutil.Process(pool._workers[0].pid).parent()
        result = threads.submit(pool.run, [task])
        while len(server.children(recursive=True)) < 5:  # worker, launcher, runner, program, child
            assert not result.done()
            time.sleep(0.005)
        signal_tree(server.pid, number)
        assert result.result() == [json.dumps(["True\n", ""]).encode()]


class SignalInSecondStep(Callback):
    """Lets the next call of the reward signal the run, or all processes of its job."""

    def __init__(self, receiver):
        self.receiver = receiver

    def on_boundary(self, run, algo):
        if run.progress.step == 1:
            senders.append(signal_tree if self.receiver == "job" else os.kill)


def runs_tests(completions, **_):
    """Takes a killed process for a failed test."""
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as tests:
        send_signal()
    return [float(tests.returncode == 0)] * len(completions)


def starts_no_process(completions, **_):
    send_signal()
    return [1.0] * len(completions)


def send_signal():
    if senders:
        senders.pop()(os.getpid(), signal.SIGTERM)


@pytest.mark.parametrize(
    "reward, signalled, num_steps",
    [("runs_tests", "job", 1), ("runs_tests", "run", 2), ("starts_no_process", "job", 2)],
)
def test_step_trains_unless_a_child_is_killed(reward, signalled, num_steps, tmp_path):
    folder = tmp_path / "run"
    options = [x for x in warm.SMALL if not x.startswith("reward")]
    options += [f"reward=[math,{__name__}.{reward}]", "limits.max_responses=64", "report=false"]
    options += ["callbacks.checkpoint.every=null", "datamodule.max_response_tokens=4"]
    options += [f"+callbacks.own={{_target_:{__name__}.SignalInSecondStep,receiver:{signalled}}}"]
    assert "SIGTERM: saved." in finish(start(folder, *options), expected=143)
    assert (folder / "checkpoints" / f"step_{num_steps:06d}.ckpt").exists()
    assert (trained(folder).reward >= 1).all()
