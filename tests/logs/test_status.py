"""The steps and the time that a run has left, and whether it still runs."""

import json
import os
import random
import re
import subprocess
import time
from types import SimpleNamespace

import psutil
import pytest
from lightning import Callback

from rlzoo.callbacks.status import StatusFile
from rlzoo.logs.limits import Limits, Spent, StepCosts
from rlzoo.logs.machine import start_time
from rlzoo.logs.pace import Pace
from rlzoo.logs.status import SILENT_SECONDS, RunStatus, read_status, write_status
from tests.helpers import warm

RUNNING = RunStatus("running", 4, 6, 130.0)


def simulate(limits: Limits, costs: StepCosts, start: Spent) -> list[Spent]:
    """The totals after each step of 3 seconds, until a limit is reached."""
    totals = [start]
    bounds = {name.removeprefix("max_"): x for name, x in vars(limits).items() if x}
    while all(getattr(totals[-1], name) < bound for name, bound in bounds.items()):
        pilots = costs.pilots * (totals[-1].steps % costs.steps_per_epoch == 0)
        responses = costs.responses + pilots
        step = Spent(1, responses, pilots, responses * costs.tokens, costs.updates, 3.0)
        totals.append(Spent(*map(sum, zip(totals[-1], step, strict=True))))
    return totals[1:]


@pytest.mark.slow
def test_estimate_is_exact_for_equal_steps_under_any_limits():
    rng = random.Random(0)
    for _ in range(100):
        costs = StepCosts(rng.randint(8, 64), 3, rng.choice([0, 50]), rng.randint(1, 4), 10)
        planned = costs if costs.pilots else costs._replace(responses=8, updates=4)
        start = rng.choice([Spent(seconds=20.0), Spent(5, 100, 30, 400, 7, 31.0)])
        names = {"max_responses": 400, "max_tokens": 4000, "max_seconds": 50, "max_updates": 30}
        chosen = rng.sample(sorted(names), rng.randint(1, 4))
        limits = Limits(**{name: rng.randint(names[name], 2 * names[name]) for name in chosen})
        *earlier, end = simulate(limits, costs, start)
        pace = Pace(limits, planned._replace(tokens=0), start)
        for now in earlier:
            expected = (now.steps, end.steps, end.seconds - now.seconds)
            assert pace.progress(now) == expected


@pytest.mark.parametrize("responses", [4, 16, 28])
def test_uneven_steps_between_pilots_do_not_move_the_end(responses):
    pace = Pace(Limits(96), StepCosts(16, 1, pilots=16, steps_per_epoch=2), Spent())
    assert pace.progress(Spent(1, 16 + responses, 16)).total_steps == 4


def test_limit_that_is_never_reached_gives_no_estimate():
    start = Spent(responses=5)
    now = Spent(steps=2, responses=5, seconds=9.0)
    assert Pace(Limits(100), StepCosts(0, 1), start).progress(now) == (2, None, None)


@pytest.mark.parametrize("updates, total_steps", [(0, None), (2, 100)])
def test_estimate_counts_only_the_updates_that_were_made(updates, total_steps):
    pace = Pace(Limits(max_updates=10), StepCosts(8, 4), Spent())
    progress = pace.progress(Spent(steps=20, responses=160, updates=updates, seconds=20.0))
    assert progress.total_steps == total_steps
    assert progress.seconds_left == (total_steps and total_steps - 20)


def change_status(run_dir, **changes):
    path = run_dir / "status.json"
    path.write_text(json.dumps(json.loads(path.read_text()) | changes))


def test_killed_process_has_died_at_once(tmp_path):
    write_status(tmp_path, RUNNING)
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as process:
        change_status(tmp_path, pid=process.pid, started=start_time(process.pid))
        assert read_status(tmp_path).describe() == "Running: step 4 of 6, about 2 min left."
        process.kill()
        while psutil.Process(process.pid).status() != psutil.STATUS_ZOMBIE:
            time.sleep(0.01)
        assert read_status(tmp_path) == RunStatus("died", 4, 6)
    change_status(tmp_path, pid=os.getpid())  # another process has got its id
    assert read_status(tmp_path).describe().startswith("Died after step 4 of 6. Resume")


@pytest.mark.parametrize("age, state", [(60, "running"), (SILENT_SECONDS + 1, "died")])
def test_run_on_another_machine_dies_by_silence(age, state, tmp_path):
    write_status(tmp_path, RUNNING)
    change_status(tmp_path, machine="other")
    os.utime(tmp_path / "status.json", (0, time.time() - age))
    assert read_status(tmp_path).state == state


def test_file_is_renewed_during_a_step(tmp_path, monkeypatch):
    monkeypatch.setattr("rlzoo.callbacks.status.HEARTBEAT_SECONDS", 0.01)
    callback = StatusFile(tmp_path)
    trainer = SimpleNamespace(is_global_zero=True, datamodule=SimpleNamespace(rollout_step=3))
    callback.on_train_start(trainer, None)
    change_status(tmp_path, machine="other")
    os.utime(tmp_path / "status.json", (0, 0))
    deadline = time.monotonic() + 60
    while read_status(tmp_path).state == "died":
        assert time.monotonic() < deadline
    callback.on_exception(trainer, None, KeyboardInterrupt())
    assert read_status(tmp_path) == RunStatus("stopped", 3, reason="KeyboardInterrupt")


@pytest.mark.parametrize("text", [None, "", "[]", '{"state": "running", "step": "many"}'])
def test_run_without_status_is_read_from_its_results(text, tmp_path):
    if text is not None:
        (tmp_path / "status.json").write_text(text)
    (tmp_path / "metrics.csv").write_text("rollout_step\n0\n1\n2\n")
    assert read_status(tmp_path) == RunStatus("unknown", 2)
    (tmp_path / "summary.json").write_text("{}")
    assert read_status(tmp_path) == RunStatus("finished", 2, 2)


class PrintsStatus(Callback):
    def on_boundary(self, run, algo):
        print(read_status(algo.trainer.logger.run_dir).describe())


WATCHED = f"+callbacks.mine._target_={__name__}.PrintsStatus"


@pytest.mark.slow
@pytest.mark.sweep("overrides0-4")
@pytest.mark.parametrize(
    "overrides, total",
    [
        (("sampler=gvm", "limits.max_responses=64"), 4),
        (("sampler=gvm_paper", "sampler.pilots=2", "limits.max_responses=96"), 4),
        (("limits.max_responses=null", "trainer.max_epochs=1"), 2),
    ],
)
def test_run_shows_step_of_steps_and_time_left(overrides, total, tmp_path):
    overrides += ("datamodule.max_response_tokens=4",)
    output = warm.passed(tmp_path, WATCHED, *overrides)
    lines = re.findall(r"^ +(\d+) +(\d+) .*?( s| min)?$", output, re.M)
    shown = [(int(step), int(of), bool(left)) for step, of, left in lines]
    assert shown == [(step, total, 0 < step < total) for step in range(total + 1)]
    assert f"Running: step 1 of {total}, about " in output
    warm.refused(tmp_path, WATCHED, *overrides, "ckpt_path=last", "seed=5")
    assert read_status(tmp_path) == RunStatus("finished", total, total)
