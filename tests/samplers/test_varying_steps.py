"""Samplers with `max_step_ratio`, whose rollout steps vary in size."""

import random
import signal
from itertools import accumulate

import numpy as np
import pytest
from lightning.pytorch.callbacks import ModelCheckpoint

import rlzoo
from rlzoo.config.assembly.resolve import resolve
from rlzoo.config.composition import compose_config
from rlzoo.errors import UserError
from rlzoo.logs.limits import Limits
from rlzoo.models.tokenizer import load_tokenizer
from rlzoo.samplers import Sampler, round_to_total
from rlzoo.testing.samplers.simulation import StepSizes
from rlzoo.testing.samplers.trials import Trial, example_prompts, mixed_pass_rates
from tests.helpers import warm
from tests.loop.whole_runs import ONLY_TRAINING, SHORT_RESPONSES, assert_same_run, run
from tests.rollouts.plain import small_training as own

STEP = 16


class Scripted(Sampler):
    """Gives each round of each step the number of responses that `sizes[step][round]` names."""

    per_step = True
    max_step_ratio = 2.0

    def __init__(self, sizes=((5,), (0,), (24,), (0,), (0,), (13,))):
        self.sizes = sizes
        self.max_rounds = max(map(len, sizes))
        self.step = -1
        self.calls = []

    def allocate(self, prompt_ids, total, round_=0):
        self.step += round_ == 0
        self.calls.append((total, *self.run_usage))
        size = self.sizes[self.step % len(self.sizes)][round_]
        return round_to_total(np.ones(len(prompt_ids)), size)

    def done(self, prompt_id):
        return False

    def state_dict(self):
        return {"step": self.step}

    def load_state_dict(self, state):
        self.step = state["step"]


def simulate(sizes, **attributes):
    """Returns a simulated run of `Scripted`, with steps of four prompts."""
    sampler = Scripted(sizes)
    vars(sampler).update(attributes)
    tokenizer = load_tokenizer("tiny")
    prompts = example_prompts(8, tokenizer)
    trial = Trial(lambda: sampler, StepSizes(STEP, 4, 8), tokenizer, prompts, mixed_pass_rates(8))
    return trial.start()


@pytest.mark.quick("0")
@pytest.mark.parametrize("seed", range(6))
def test_steps_have_the_allocated_sizes_and_costs(seed):
    rng = random.Random(seed)
    sizes = [[rng.choice([0, rng.randrange(16)]) for _ in range(2)] for _ in range(6)]
    sizes += [[20, 12], [0, 32]]
    simulated = simulate(sizes)
    assert [len(simulated.step()) for _ in sizes] == [*map(sum, sizes)]
    assert simulated.ledger.responses == sum(map(sum, sizes))
    totals, used, limits = zip(*simulated.data.sampler.calls, strict=True)
    assert [*totals] == [x for first, _ in sizes for x in (STEP, max(0, STEP - first))]
    assert [*used] == [0, *accumulate(x for step in sizes for x in step)][:-1]
    assert {*limits} == {simulated.stream.limits.max_responses}


def test_usage_has_the_nearest_limit():
    simulated = simulate([[3]])
    simulated.ledger.record_responses("added", [1] * 10)
    for limits in (Limits(max_own_responses=50), Limits(55, max_own_responses=50), Limits()):
        simulated.stream.limits = limits
        simulated.step()
    assert simulated.data.sampler.calls == [(16, 10, 60), (16, 13, 55), (16, 16, None)]


@pytest.mark.parametrize(
    ("sizes", "attributes", "message"),
    [
        ([[33]], {}, "33 responses, but max_step_ratio=2.0 allows at most 32"),
        ([[30, 3]], {}, "33 responses, but max_step_ratio=2.0 allows at most 32"),
        ([[15]], {"max_step_ratio": None}, "sum to 16.*max_step_ratio"),
        ([[8, 9]], {"max_step_ratio": None}, "at most 8.*max_step_ratio"),
        ([[8]], {"max_step_ratio": 0.5}, "max_step_ratio=0.5 must be .* at least 1"),
        ([[8]], {"max_step_ratio": "2"}, "must be a finite number"),
        ([[8]], {"per_step": False}, "per_step = True"),
        ([[8]], {"max_oversampling": 2}, "can't be combined with `max_oversampling`"),
    ],
)
def test_invalid_size_or_declaration_is_explained(sizes, attributes, message):
    with pytest.raises(UserError, match=message):
        simulate(sizes, **attributes).step()


def test_twentieth_empty_step_in_a_row_stops_a_resumed_run():
    sizes = [[0]] * 19 + [[1]] + [[0]] * 20
    first = simulate(sizes)
    for _ in range(30):
        first.step()
    resumed = simulate(sizes)
    resumed.load_state_dict(first.state_dict())
    for _ in range(9):
        resumed.step()
    with pytest.raises(UserError, match="no prompt a response in 20 rollout steps in a row"):
        resumed.step()


def test_first_step_with_responses_counts_as_the_first():
    """The strict limit on the engine's log-prob gap applies to that step, as do other checks."""
    simulated = simulate([[0], [0], [3], [0], [3]])
    steps = [simulated.step() for _ in range(5)]
    assert [rollouts.is_first for rollouts in steps if len(rollouts)] == [True, False]


# --- whole runs -----------------------------------------------------------------------------------

SCRIPTED = f"sampler={__name__}.Scripted"


@pytest.mark.slow
@pytest.mark.sweep("0")
@pytest.mark.parametrize("staleness", [0, 2])
def test_run_skips_empty_steps_and_ends_at_its_limit(staleness, tmp_path):
    options = (SCRIPTED, "limits.max_responses=40", f"max_staleness={staleness}", "algo.updates=1")
    options += ("algo.entropy_coef=0.01", "engine=transformers", *ONLY_TRAINING)
    output = warm.passed(tmp_path, *warm.TOY, *options, small=False)
    assert "varies the size of a step, up to 32 responses" in output
    metrics = rlzoo.load(tmp_path).metrics
    assert [*metrics["responses"]] == [5, 5, 29, 29, 29, 42]
    assert [*metrics["updates"]] == [1, 1, 2, 2, 2, 3]
    # The learning rate warms up with the updates, and not with the steps.
    rates = metrics["lr"].iloc[[0, 2, 5]].to_numpy()
    assert rates / rates[0] == pytest.approx([1, 2, 3])


@pytest.mark.slow
@pytest.mark.heavy
def test_empty_first_step_is_no_sign_of_a_missing_monitor(tmp_path):
    options = (SCRIPTED, "+sampler.sizes=[[0],[8]]", "limits.max_responses=8")
    options += ("callbacks.checkpoint.monitor=reward", "engine=transformers", *ONLY_TRAINING)
    output = warm.passed(tmp_path, *warm.TOY, *options, small=False)
    assert "was not logged" not in output
    assert (tmp_path / "checkpoints" / "best.ckpt").exists()


@pytest.mark.slow
@pytest.mark.heavy
@pytest.mark.parametrize("strategy", ["ddp", "deepspeed_zero3"])
def test_killed_run_on_two_ranks_resumes_exactly(strategy, tmp_path):
    options = (*warm.SMALL[:-1], *SHORT_RESPONSES, *ONLY_TRAINING, "report=false")
    options += ("sampler=tests.samplers.from_papers.CERO", "data.num_train=8")
    options += ("limits.max_responses=150", "callbacks.checkpoint.every=1")
    options += ("trainer.devices=2", f"strategy={strategy}", "engine=transformers")
    run(tmp_path / "whole", *options)
    used = rlzoo.load(tmp_path / "whole").metrics["responses"]
    assert used.diff().nunique() > 2 and used.iloc[-2] < 150 <= used.iloc[-1]
    options += ("+callbacks.kills._target_=tests.algos.base.test_stored_responses.Kills",)
    run(tmp_path / "killed", *options, expected=-signal.SIGKILL)
    run(tmp_path / "killed", *options, "ckpt_path=last")
    assert_same_run(tmp_path / "killed", tmp_path / "whole")


@pytest.mark.slow
def test_schedule_needs_a_limit_on_updates():
    options = ["run_dir=unused", SCRIPTED, "algo.scheduler.num_warmup_steps=${updates:0.5}"]
    options += ["responses_per_step=16", "algo.updates=1"]
    with pytest.raises(UserError, match="max_step_ratio.*limits.max_updates.*would make 10"):
        resolve(compose_config([*options, "max_responses=160"], "train"))
    resolved = resolve(compose_config([*options, "limits.max_updates=6"], "train"))
    assert resolved.settings.algo.scheduler.num_warmup_steps == 3


@pytest.mark.slow
def test_own_loop_gets_no_empty_step():
    data = own.make_data(sampler=Scripted())
    steps = own.train_in_loop(own.make_policy(), data, 3)
    assert [len(rollouts) for rollouts, _ in steps] == [5, 24, 13]
    assert data.sampler.calls[-1] == (12, 29, None)
    costs = [data.rollout_metrics[name] for name in ("responses", "updates", "skipped/empty")]
    assert costs == [42, 3, 3]


@pytest.mark.slow
@pytest.mark.heavy
def test_own_module_resumes_exactly_around_empty_steps(tmp_path):
    def fit(callbacks=(), ckpt_path=None):
        module = own.OwnModule()
        options = {"enable_checkpointing": bool(callbacks), "callbacks": [Scripted(), *callbacks]}
        trainer = own.make_trainer(tmp_path, max_epochs=2, **options)
        trainer.fit(module, datamodule=own.make_data(), ckpt_path=ckpt_path)
        return module

    whole = fit([ModelCheckpoint(tmp_path, "{step}", save_top_k=-1, every_n_train_steps=1)])
    assert [len(rollouts) for rollouts, _ in whole.steps] == [5, 24, 13] * 2
    for step in (1, 3, 5):
        resumed = fit(ckpt_path=tmp_path / f"step={step}.ckpt")
        assert own.responses_of(resumed.steps) == own.responses_of(whole.steps[step:])
        assert own.distance(resumed.policy, whole.policy) == 0
