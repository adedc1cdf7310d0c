"""Ctrl-C and other signals, and when a SLURM job is requeued; whole jobs: tests/multinode."""

import io
import multiprocessing
import os
import signal
import time
from functools import partial
from types import SimpleNamespace

import pytest
from lightning import Callback

import rlzoo
from rlzoo.callbacks import preemption
from tests.helpers import warm
from tests.helpers.forked import Ranks
from tests.launch.two_ranks import TWO_RANKS
from tests.loop.whole_runs import ONLY_TRAINING, assert_same_run, finish, start, wait_for

INT, TERM, HUP = signal.SIGINT, signal.SIGTERM, signal.SIGHUP
INTERRUPT = f"+callbacks.told._target_={__name__}.Interrupt"
RUNNING = "JobState=RUNNING Reason=None Requeue=1 StartTime=2026-01-02T10:00:00 "


@pytest.mark.parametrize(
    "signal, job, requeued",
    [
        ("SIGUSR1", RUNNING, True),  # the time is nearly up
        ("SIGTERM", RUNNING + "PreemptTime=None", False),  # scancel
        ("SIGTERM", RUNNING + "PreemptTime=2026-01-02T11:00:00", True),
        ("SIGTERM", RUNNING + "PreemptTime=2026-01-01T11:00:00", False),  # before it was requeued
        ("SIGTERM", RUNNING.replace("=1 ", "=0 ") + "PreemptTime=2026-01-02T11:00:00", False),
        ("SIGHUP", "", False),  # scontrol fails
    ],
)
@pytest.mark.parametrize("array", [{}, {"SLURM_ARRAY_JOB_ID": "7", "SLURM_ARRAY_TASK_ID": "3"}])
def test_a_job_is_requeued_if_its_time_is_up_or_it_is_preempted(
    monkeypatch, signal, job, requeued, array
):
    for name, value in ({"SLURM_JOB_ID": "9"} | array).items():
        monkeypatch.setenv(name, value)
    calls: list[tuple[str, ...]] = []

    def scontrol(*arguments: str) -> tuple[str, str]:
        calls.append(arguments)
        return job, ""

    monkeypatch.setattr(preemption, "scontrol", scontrol)
    preemption.requeue(signal)
    expected = [("requeue", "7_3" if array else "9")] if requeued else []
    assert [call for call in calls if call[0] == "requeue"] == expected


@pytest.fixture
def handlers():
    """Python's own handler of Ctrl-C, which tests in the background lack. Restores all handlers."""
    before = {number: signal.getsignal(number) for number in (INT, TERM, HUP)}
    signal.signal(INT, signal.default_int_handler)
    yield
    for number, handler in before.items():
        signal.signal(number, handler)


@pytest.fixture
def listening(handlers, monkeypatch):
    """A run that has made an update and handles signals, whose clock the test sets."""
    ledger = SimpleNamespace(updates=1)
    state = SimpleNamespace(received_signal=None, ledger=ledger, seconds=0.0)
    monkeypatch.setattr(preemption, "time", SimpleNamespace(monotonic=lambda: state.seconds))
    callback = preemption.Preemption()
    callback.hangup_ends = True
    state.listen = lambda: callback.listen(state)
    state.listen()
    return state


@pytest.mark.parametrize(
    "first, seconds, second, ends",
    [
        (INT, 0.5, INT, False),  # pressed twice before the message could be read
        (INT, 1.5, INT, True),
        (INT, 1.5, TERM, True),  # torchrun's second Ctrl-C
        (INT, 9.0, HUP, False),  # the terminal is closed while the run saves
        (TERM, 1.5, TERM, False),  # forwarded by a launcher
        (TERM, 4.0, TERM, True),
        (TERM, 1.5, INT, True),
    ],
)
def test_second_signal_ends_run_at_once(listening, monkeypatch, first, seconds, second, ends):
    ended = []
    monkeypatch.setattr(preemption, "end", ended.append)
    signal.raise_signal(first)
    assert listening.received_signal == first.name and not ended
    listening.seconds = seconds
    signal.raise_signal(second)
    assert ended == ([second] if ends else [])


def test_ctrl_c_before_first_update_stops_at_once(listening):
    listening.ledger.updates = 0
    with pytest.raises(KeyboardInterrupt):
        signal.raise_signal(INT)


@pytest.mark.slow
def test_sigterm_during_the_first_validation_stops_at_once(tmp_path):
    validation = ("data.num_val=400", "data.num_train=16", "engine=transformers")
    process = start(tmp_path / "run", *validation)
    while "responses of up to" not in process.said.read_text():
        assert process.poll() is None, process.said.read_text()
        time.sleep(0.05)
    process.terminate()
    assert process.wait(timeout=20) == -TERM


def test_program_keeps_its_own_sigint_handler(listening):
    calls = []
    signal.signal(INT, lambda number, frame: calls.append(number))
    listening.listen()
    signal.raise_signal(INT)
    assert calls == [INT] and listening.received_signal is None


def test_run_saved_by_ctrl_c_resumes_to_the_same_end(tmp_path):
    options = (*warm.TOY, *ONLY_TRAINING, "callbacks.checkpoint.every=null")
    process = start(tmp_path / "stopped", *options, "report=false", INTERRUPT)
    output = finish(process, expected=130)
    assert "Press Ctrl-C again" in output and "SIGINT: saved. To resume, add run_dir=" in output
    assert not (tmp_path / "stopped" / "summary.json").exists()
    warm.passed(tmp_path / "stopped", *options, "ckpt_path=last", small=False)
    warm.passed(tmp_path / "whole", *options, small=False)
    assert_same_run(tmp_path / "stopped", tmp_path / "whole")


@pytest.mark.slow
@pytest.mark.heavy
def test_ranks_and_engines_of_a_terminal_save_on_ctrl_c(tmp_path):
    """A terminal sends SIGINT to every process that was started from it."""
    arguments = [f"run_dir={tmp_path / 'run'}", *TWO_RANKS, "engine=transformers_process"]
    ranks = Ranks("rlzoo.run", arguments, tmp_path / "output.txt")
    wait_for(tmp_path / "run" / "rollouts" / "step_000000.parquet", ranks)
    os.killpg(ranks.pid, INT)
    output = finish(ranks, expected=130)
    assert output.count("Press Ctrl-C again") == output.count("SIGINT: saved.") == 1


class Interrupt(Callback):
    """Presses Ctrl-C after the first rollout step."""

    def on_boundary(self, run, algo):
        signal.raise_signal(signal.SIGINT)


@pytest.mark.slow
@pytest.mark.sweep("16")
@pytest.mark.parametrize("max_responses", [16, 32])  # the only step, or the first of two
def test_ctrl_c_stops_program_after_saving(handlers, tmp_path, max_responses):
    settings = [*warm.TOY, "report=false", f"run_dir={tmp_path}"]
    settings += [f"limits.max_responses={max_responses}"]
    with warm.process_kept():
        with pytest.raises(KeyboardInterrupt, match='ckpt_path="last"') as raised:
            rlzoo.train(*settings, "callbacks.checkpoint.every=null", callbacks=[Interrupt()])
        assert raised.value.__context__ is None, "it would hold the model's memory"
        assert (tmp_path / "checkpoints" / "last.ckpt").exists()
        finished = rlzoo.train(*settings, ckpt_path="last")
    assert finished.summary["responses"] == max_responses


@pytest.mark.slow
def test_ctrl_c_in_last_step_of_a_job_ends_the_sweep(handlers, tmp_path):
    sweep = ("--multirun", "seed=0,1", f"hydra.sweep.dir={tmp_path}", "limits.max_responses=16")
    outcome = warm.run(tmp_path, *sweep, INTERRUPT)
    assert outcome.code == 130, outcome.output
    assert len(list(tmp_path.glob("*/summary.json"))) == 1


def test_signal_during_a_write_to_stderr_is_announced(monkeypatch, capfd):
    class Interrupted(io.BytesIO):
        def write(self, data):
            preemption.announce(TERM, saves=False)
            return len(data)

    with monkeypatch.context() as patch:
        stream = io.TextIOWrapper(io.BufferedWriter(Interrupted()))
        patch.setattr("sys.stderr", stream)
        print("progress", file=stream, flush=True)
    assert "then stopping" in capfd.readouterr().err


def test_process_that_a_reward_forks_can_be_terminated():
    context = multiprocessing.get_context("fork")
    started = context.Event()
    process = context.Process(target=lambda: (started.set(), time.sleep(5)))
    handler = partial(preemption.request_stop, SimpleNamespace(received_signal=None), True)
    before = signal.signal(signal.SIGTERM, handler)
    try:
        process.start()
    finally:
        signal.signal(signal.SIGTERM, before)
    assert started.wait(30)
    process.terminate()
    process.join()
    assert process.exitcode == -signal.SIGTERM
