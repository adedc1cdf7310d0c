"""What a dry run tells a cluster user: wall-clock time, the job's size and the sampler."""

import random

import pytest

from rlzoo.cli import plan
from rlzoo.cli.plan_disk import disk_answer, disk_space
from rlzoo.cli.plan_hours import UPDATE_PHASES, hours_range, wall_clock_hours
from rlzoo.cli.plan_tables import format_hours
from rlzoo.cli.plan_work import count_work
from rlzoo.errors import UserError
from rlzoo.memory.workload import Saves
from rlzoo.samplers import Sampler
from tests.cli.test_plan import on_h100

pytestmark = pytest.mark.slow

SERVERS = ("engine=vllm_server", "engine.servers=2")
# Three epochs of four rollout steps.
STEPS = ("prompts_per_epoch=64", "responses_per_prompt=8", "responses_per_step=128")
STEPS += ("max_responses=null", "trainer.max_epochs=3")


def simulated_time(steps, generating, updating, ahead, waiting):
    """Schedules each step's generation and updates as early as the run allows.

    Args:
        ahead: how many steps the servers may be ahead of the trainer.
        waiting: the steps whose generation waits until all earlier steps have trained.
    """
    generated = 0.0
    trained = {}
    for step in range(steps):
        needed = step - 1 if step in waiting else step - 1 - ahead
        generated = max(generated, trained.get(needed, 0)) + generating
        trained[step] = max(generated, trained.get(step - 1, 0)) + updating
    return trained[steps - 1]


@pytest.mark.parametrize(
    ("settings", "ahead", "waiting"),
    [
        ((*SERVERS, "sampler=uniform", "max_staleness=3"), 3, ()),
        ((*SERVERS, "sampler=gvm", "max_staleness=2"), 2, (4, 8)),
        ((*SERVERS, "sampler=uniform", "pipeline=one_step"), 1, (4, 8)),
        ((*SERVERS, "sampler=uniform"), 0, ()),
        # A colocated engine can't generate during an update.
        (("sampler=uniform", "max_staleness=3"), 0, ()),
    ],
)
def test_wall_clock_time_equals_a_simulated_schedule(settings, ahead, waiting):
    work = count_work(on_h100(*STEPS, *settings), 100)
    assert work.steps == 12
    generator = random.Random(0)
    serial = ("pilots", "planning", "validation", "weight syncs", "added responses")
    for _ in range(20):
        hours = {name: generator.expovariate(1) for name in (*serial, *UPDATE_PHASES)}
        hours["generation"] = generator.expovariate(0.25)
        per_step = hours["generation"] / 12, sum(hours[name] for name in UPDATE_PHASES) / 12
        expected = simulated_time(12, *per_step, ahead, waiting) + sum(map(hours.get, serial))
        assert wall_clock_hours(hours, work.overlap) == pytest.approx(expected)


def test_asynchronous_plan_prints_the_wall_clock_time(monkeypatch):
    run = ("model=Qwen/Qwen2.5-Math-7B", "trainer.devices=4", "max_response_tokens=3000")
    cfg = on_h100(*run, *SERVERS, "data=gsm8k", "max_staleness=2", "max_responses=1000000")
    planned = plan.plan_run(cfg, (0.5,))
    monkeypatch.setattr(plan, "plan_run", lambda cfg: planned)
    lines = [*plan.plan_lines(cfg)]
    (hours,), (work,) = planned.hours, planned.work
    longest = max(hours["generation"], sum(hours.get(name, 0) for name in UPDATE_PHASES))
    serial = hours["validation"] + hours["weight syncs"]
    assert planned.middle_hours == pytest.approx(longest + serial, rel=0.01)
    assert planned.middle_hours in [layout.hours for layout in planned.layouts]
    assert hours_range(hours, work.overlap) < hours_range(hours)
    total = format_hours(hours, work.overlap)
    (sentence,) = (line for line in lines if line.startswith("Expect"))
    assert f"Expect {total} hours" in sentence and "the slower of the two" in sentence
    assert f"total hours {total}" in [" ".join(line.split()) for line in lines]
    assert "The sampler is Uniform." in lines


def test_slurm_plan_asks_for_the_size_of_the_job(monkeypatch):
    monkeypatch.delenv("SLURM_NTASKS_PER_NODE", raising=False)
    monkeypatch.delenv("SLURM_NNODES", raising=False)
    with pytest.raises(UserError, match=r"Add trainer.devices=\w+ and trainer.num_nodes=\w+,"):
        plan.plan_run(on_h100("trainer=slurm"))
    with pytest.raises(UserError, match=r"Add trainer.num_nodes=\w+,"):
        plan.plan_run(on_h100("trainer=slurm", "trainer.devices=8"))
    monkeypatch.setenv("SLURM_NNODES", "2")
    with pytest.raises(UserError, match=r"Add trainer.devices=\w+,"):
        plan.plan_run(on_h100("trainer=slurm"))
    assert (
        plan.plan_run(on_h100("trainer=slurm", "trainer.devices=4"), ()).memory.inputs.setting.ranks
        == 8
    )


class Fixed(Sampler):
    per_step = True


class Varying(Fixed):
    max_step_ratio = 2.5


def test_plan_counts_the_largest_step_for_memory():
    settings = (*STEPS, "top_k=20", "algo.updates=1")
    configs = [on_h100(*settings, f"sampler={__name__}.{name}") for name in ("Fixed", "Varying")]
    fixed, varying = (plan.plan_run(cfg, (0.5,)) for cfg in configs)
    assert varying.work == fixed.work
    assert varying.memory.inputs.step == fixed.memory.inputs.step
    for size in ("update_tokens", "masks"):
        assert getattr(varying.memory.inputs, size) == 2.5 * getattr(fixed.memory.inputs, size) > 0
    assert plan.sampler_answer(configs[0], fixed) == "The sampler is Fixed."
    sentence = plan.sampler_answer(configs[1], varying)
    assert "up to 320 responses" in sentence and "average of responses_per_step=128" in sentence


def test_disk_space_counts_the_files_that_exist_at_once():
    """`rlzoo bench disk` compares the size of each file with those of real runs."""
    keeping = ("callbacks.checkpoint.keep_every_n_steps=5", "callbacks.checkpoint.keep_best=3")
    cfg = on_h100(*STEPS, *keeping, "callbacks.rollout_log.rollouts_every=2")
    planned = plan.plan_run(cfg, (0.5,))
    inputs = planned.memory.inputs
    disk = disk_space(cfg, inputs, planned.work[0])
    assert (disk.num_checkpoints, disk.num_best_weights) == (4, 6)
    assert disk.total == pytest.approx(76 * inputs.shape.parameters + disk.rollouts)
    assert "disk space: 4 checkpoints of 5.9 GB, 6 files of best" in disk_answer(disk)
    work = planned.work[0]._replace(validated=0)
    every_step = disk_space(on_h100(*STEPS), inputs, work)
    assert every_step.rollouts == pytest.approx(2 * disk_space(cfg, inputs, work).rollouts)
    off = ("callbacks.checkpoint=null", "callbacks.export=null", "callbacks.rollout_log=null")
    assert disk_space(on_h100(*off), inputs._replace(saves=Saves()), work).total == 0


@pytest.mark.parametrize(
    ("settings", "rollouts"),
    [
        (("algo=sft", "max_updates=1000"), ""),
        ((*STEPS[:4], "limits.max_seconds=86400"), "for the rollouts of the first 4 steps."),
    ],
)
def test_disk_answer_names_what_grows_with_an_unknown_number_of_steps(settings, rollouts):
    cfg = on_h100(*settings, "callbacks.checkpoint.keep_every_n_steps=2")
    (sentence,) = (line for line in plan.plan_lines(cfg) if "disk space" in line)
    assert "disk space: 2 checkpoints" in sentence and rollouts in sentence
    assert sentence.endswith("keep_every_n_steps keeps another checkpoint every 2 steps.")
