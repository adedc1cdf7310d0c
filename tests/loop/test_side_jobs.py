"""A closed output, a tracker's outage or a failed report never costs the run."""

import itertools
import os
import signal
import subprocess
import sys
from types import SimpleNamespace
from unittest import mock

import pytest
from lightning import Callback
from lightning.pytorch.loggers import Logger

from rlzoo.logs import logger_outages
from rlzoo.logs.trackers import Tracker
from rlzoo.utils.closed_output import output_may_close
from tests.helpers import warm
from tests.helpers.forked import Program
from tests.loop.whole_runs import assert_same_run, finish, summary_of

THREE_STEPS = (*warm.TOY, "limits.max_responses=48", "val_every=1", "report=false")
SAVES_AT_END = (*THREE_STEPS, "callbacks.checkpoint.every=null")
TRACKER_CALLS = ("start_run", "send_metrics", "send_table", "end_run")


def without_reader(kind):
    reader, writer = os.pipe() if kind == "pipe" else os.openpty()
    os.close(reader)
    return writer


@pytest.mark.parametrize("kind", ["pipe", "terminal"])
@pytest.mark.parametrize("name", ["stdout", "stderr"])
@pytest.mark.parametrize("size, flush", [(1, False), (1, True), (100_000, False)])
def test_closed_stream_is_discarded(kind, name, size, flush):
    with open(without_reader(kind), "w") as stream, mock.patch.object(sys, name, stream):
        with output_may_close(), output_may_close():
            print("x" * size, file=stream, flush=flush)
        assert os.path.samestat(os.fstat(stream.fileno()), os.stat(os.devnull))
        assert not {"write", "flush"} & {*vars(stream)}


STARTS_A_CHILD = """
import subprocess, sys
from rlzoo.utils.closed_output import output_may_close
with output_may_close():
    print("stopping", file=sys.stderr, flush=True)
    subprocess.run(["echo", "a reward"], check=True)
"""


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["pipe", "terminal"])
def test_child_process_inherits_no_closed_output(kind):
    with open(without_reader(kind), "w") as stream:
        done = subprocess.run([sys.executable, "-c", STARTS_A_CHILD], stdout=stream, stderr=stream)
    assert done.returncode == 0


class CtrlCThroughTee(Callback):
    """Closes the output and sends SIGINT, in one phase of the second rollout step."""

    def __init__(self, phase):
        self.phase = phase

    def press(self, phase):
        if phase == self.phase:
            self.phase = None
            pipe = without_reader("pipe")
            os.dup2(pipe, 1)
            os.dup2(pipe, 2)
            signal.raise_signal(signal.SIGINT)

    def on_train_batch_start(self, trainer, algo, *_):
        if trainer.datamodule.rollout_step == 2:
            self.press("update")

    def on_validation_start(self, trainer, algo):
        if trainer.datamodule.rollout_step == 2:
            self.press("validation")

    def on_boundary(self, run, algo):
        generate = run.engine.generate

        def interrupted(*args, **kwargs):
            self.press("generation")
            return generate(*args, **kwargs)

        run.engine.generate = interrupted


@pytest.fixture(scope="module")
def uninterrupted(tmp_path_factory):
    run_dir = tmp_path_factory.mktemp("uninterrupted") / "run"
    warm.passed(run_dir, *SAVES_AT_END, small=False)
    return run_dir


@pytest.mark.slow
@pytest.mark.heavy
@pytest.mark.parametrize("phase", ["generation", "update", "validation"])
def test_ctrl_c_through_tee_saves_and_resumes_equally(phase, uninterrupted, tmp_path):
    run_dir = tmp_path / "run"
    press = f"+callbacks.press={{_target_:{__name__}.CtrlCThroughTee,phase:{phase}}}"
    arguments = ["run", f"run_dir={run_dir}", *SAVES_AT_END, press]
    finish(Program("rlzoo", arguments, tmp_path / "output.txt"), expected=130)
    assert (run_dir / "checkpoints/last.ckpt").resolve().name == "step_000002.ckpt"
    warm.passed(run_dir, *SAVES_AT_END, "ckpt_path=last", small=False)
    assert_same_run(run_dir, uninterrupted)


class FailingTracker(Tracker):
    library = "json"

    def __init__(self, run_dir, failing, error=ConnectionError):
        super().__init__(run_dir, rollouts_every=1)
        for name in TRACKER_CALLS:
            effect = error("no route") if name in failing else None
            setattr(self, name, mock.Mock(return_value=("run", "id"), side_effect=effect))


@pytest.mark.slow
@pytest.mark.parametrize("failing", [*itertools.combinations_with_replacement(TRACKER_CALLS, 2)])
def test_tracker_outage_warns_once_and_recovers(failing, tmp_path, caplog):
    tracker = FailingTracker(tmp_path, failing)
    tracker.log_metrics({"rollout_step": 0}, 0)
    tracker.log_rollouts(dict, 0)
    tracker.start_run.side_effect = None
    tracker.log_metrics({"rollout_step": 1}, 1)
    tracker.finalize("success")
    assert caplog.text.count("no route") == 1
    tracker.send_metrics.assert_called_with("run", {"rollout_step": 1}, 1)
    tracker.end_run.assert_called_once_with("run", True)


def test_tracker_error_refuses_only_a_new_run(tmp_path):
    with pytest.raises(ValueError, match="no route"):
        _ = FailingTracker(tmp_path, ["start_run"], ValueError).experiment
    assert FailingTracker(tmp_path, []).experiment == "run"
    assert FailingTracker(tmp_path, ["start_run"], ValueError).experiment is None


def test_slow_outage_takes_a_small_share_of_the_time(monkeypatch):
    waits = []
    steps = []
    clock = SimpleNamespace(monotonic=lambda: sum(waits) + sum(steps))
    monkeypatch.setattr(logger_outages, "time", clock)

    def time_out():
        waits.append(240)
        raise TimeoutError

    guard = logger_outages.OutageGuard("tracker")
    for _ in range(400):
        guard.attempt(time_out)
        steps.append(60)
    assert 0.05 < sum(waits) / clock.monotonic() < 0.1


class UnreachableLogger(Logger):
    name = "unreachable"
    version = ""

    def log_hyperparams(self, *args):
        pass

    def log_metrics(self, *args, **kwargs):
        raise ConnectionError("no route")

    save = after_save_checkpoint = finalize = log_metrics


@pytest.mark.slow
def test_run_is_whole_if_logger_and_reports_fail(uninterrupted, tmp_path, monkeypatch):
    for name in ("write_card", "instantiate"):
        monkeypatch.setattr(f"rlzoo.launch.summary.{name}", mock.Mock(side_effect=KeyError))
    logger = f"+logger.remote._target_={__name__}.UnreachableLogger"
    output = warm.passed(tmp_path, *SAVES_AT_END, "report=true", logger, small=False)
    assert "no route" in output and "report.html could not be written" in output
    assert summary_of(tmp_path)["exported"] and (tmp_path / "policy/model.safetensors").exists()
    assert_same_run(tmp_path, uninterrupted)
