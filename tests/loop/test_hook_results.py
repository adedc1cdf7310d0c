"""What a hook returns trains the same in any form, or is refused with the hook's name."""

import inspect
from types import SimpleNamespace

import pyarrow
import pytest
import torch
from lightning import LightningModule
from lightning.pytorch.plugins.precision import Precision

import rlzoo
from rlzoo.algos import GRPO
from rlzoo.errors import UserError
from rlzoo.loop import prepare_updates
from rlzoo.loop.checks.mistakes.hook_names import HOOKS
from rlzoo.loop.extension import complete_attached
from rlzoo.samplers import GVM, Observation, Sampler, Uniform, hook_results
from rlzoo.samplers.base import budget_table
from rlzoo.types import Credit, Rollouts
from tests.helpers import warm
from tests.helpers.number_forms import forms_of, no_numbers
from tests.helpers.recorded import judged, recorded_rollouts
from tests.helpers.zoo import build, flat

MASK = [1, 0, 1, 1, 1, 0]
SIGNS = [1, -1, -1, 3, -1, -1]
TOKENS = [[1, 0, 1], [0, 0, 1]] * 3
WITH_SCORE = {"scores": ("old_logprobs", "mine")}


def step():
    """Two groups of three responses, with three tokens each."""
    rollouts = judged(recorded_rollouts((3, 3)), [1.0, 0.0, 0.0, 1.0, 0.0, 0.0])
    rollouts.responses = [*torch.arange(2, 20).view(6, 3)]
    rollouts.engine_logprobs = [*-torch.ones(6, 3)]
    return rollouts


def returning(value):
    return lambda self, *arguments: value


def assigning(field, value):
    def select(self, rollouts):
        setattr(rollouts, field, value)
        return MASK

    return {"select": select}


def policy_scores(self, batch):
    """Stands in for the model, with log-probs that are the only parameter."""
    logprobs = self.parameter[batch.response_ids]
    return {"logprobs": logprobs, "entropy": torch.zeros_like(logprobs)}


def with_score(value):
    return lambda self, batch: policy_scores(self, batch) | {"mine": value}


def with_metric(hook, value):
    def loss(self, *arguments):
        output = getattr(GRPO, hook)(self, *arguments)
        return output.loss_sum.double().reshape(1), {"mine": value}

    return {hook: loss}


def added(value):
    return {"add_scores": lambda self, x: x.scores.update(mine=value), **WITH_SCORE}


def stored(value):
    return {"stored_responses": lambda self, x: [x.store(0) | {"reward": value}]}


# Each case has a hook or field, its numbers, and a function that makes a class's members of them.
STEP_CASES = [
    *(
        (hook, numbers, lambda x, hook=hook: {hook: returning(x)})
        for hook, examples in {
            "select": (MASK, [[0, 1], [3, 5]]),
            "shape_rewards": (MASK, SIGNS, [[x] for x in SIGNS]),
            "compute_advantages": (MASK, SIGNS, [[x] for x in SIGNS], TOKENS),
            "auxiliary_loss": (1,),
            "keep": (MASK,),
            "weigh": (MASK, [2, 1, 3, 1, 1, 2]),
        }.items()
        for numbers in examples
    ),
    *(
        (
            "compute_advantages",
            numbers,
            lambda x: {"compute_advantages": returning(Credit(SIGNS, {"mine": x}))},
        )
        for numbers in (MASK, TOKENS)
    ),
    ("rewards", SIGNS, lambda x: assigning("rewards", x)),
    ("weights", MASK, lambda x: assigning("weights", x)),
    ("stored_responses", 1, stored),
    ("add_scores", MASK, added),
    ("add_scores", TOKENS, added),
    ("score_batch", TOKENS, lambda x: {"score_batch": returning({"mine": x}), **WITH_SCORE}),
    ("policy_scores", TOKENS, lambda x: {"policy_scores": with_score(x), **WITH_SCORE}),
    ("policy_loss", 1, lambda x: with_metric("policy_loss", x)),
    ("total_loss", 1, lambda x: with_metric("total_loss", x)),
]
each_step_case = pytest.mark.parametrize(
    "hook, numbers, members", STEP_CASES, ids=[case[0] for case in STEP_CASES]
)


@pytest.fixture(scope="module")
def train(tiny_policy):
    def train_step(members):
        """Returns all that a rollout step computes, for an algorithm and a sampler `Mine`."""
        algo = build("grpo", policy=lambda: tiny_policy, old_logprobs="engine")
        algo.__class__ = type("Mine", (GRPO,), {"policy_scores": policy_scores} | members)
        algo.trainer = SimpleNamespace(world_size=1, global_rank=0, precision_plugin=Precision())
        algo.parameter = torch.full((40,), -1.0, requires_grad=True)
        rollouts = step()
        updates = prepare_updates(rollouts, algo, sampler=type("Mine", (Uniform,), members)())
        loss = algo.training_step(updates[0], 0)
        loss.backward()
        assert algo.parameter.grad.any() and rollouts.advantages.shape == (6,)
        batches = [{k: x.tolist() for k, x in b.tensors().items()} for b in flat(updates)]
        logged = rollouts.advantages.tolist(), algo.means.compute()
        return batches, logged, loss.dtype, loss.tolist(), algo.parameter.grad.tolist()

    return train_step


@pytest.fixture(scope="module")
def tiny_policy():
    return build("grpo").policy


@pytest.mark.slow
@each_step_case
def test_any_form_trains_as_float32_does(train, hook, numbers, members):
    results = {form: train(members(values)) for form, values in forms_of(numbers).items()}
    assert not [form for form, result in results.items() if result != results["float32"]]


@pytest.mark.slow
@each_step_case
def test_result_without_numbers_is_refused_by_name(train, hook, numbers, members):
    for values in (*no_numbers(6), [1.0] * 5):
        with pytest.raises(UserError, match=rf"Mine( set rollouts)?\.{hook}"):
            train(members(values))


@pytest.mark.slow
@pytest.mark.parametrize(
    "hook, result",
    [
        ("select", [[0, 6]]),
        ("select", [[0, 0.5]]),
        ("select", [5, 4, 3, 2, 1, 0]),
        ("select", [[True, False, True]] * 2),
        ("keep", torch.arange(6)),
        ("keep", [0.5] * 6),
        ("shape_rewards", None),
        ("shape_rewards", torch.ones(6, 6)),
        ("score_batch", None),
        ("policy_scores", {}),
        ("policy_loss", 0.0),
    ],
)
def test_numbers_without_a_meaning_are_refused(train, hook, result):
    with pytest.raises(UserError, match=f"Mine.{hook}"):
        train({hook: returning(result), "scores": ("old_logprobs", "entropy")})


def test_advantages_may_mix_numbers_with_those_of_tokens(train):
    rows = [torch.tensor([1, 0, 1]), 0, [2, 1.0, True], torch.ones(1), torch.ones(1, 3), -1.0]
    full = [torch.as_tensor(row).float().flatten().expand(3) for row in rows]
    actual, expected = (train({"compute_advantages": returning(x)}) for x in (rows, full))
    assert actual == expected


@pytest.mark.slow
@pytest.mark.parametrize("scores", [MASK, TOKENS])
def test_extended_rollouts_take_any_form(scores):
    for form, values in forms_of(scores).items():
        rollouts = step()
        rollouts.rewards = forms_of(MASK)[form]
        rollouts.scores["mine"] = values
        joined = Rollouts.join([rollouts, step().at([5])])
        joined.attached = frozenset(joined.scores)
        complete_attached(joined)
        torch.testing.assert_close(joined.rewards, torch.tensor([*MASK, 0.0]))
        assert [x.tolist() for x in joined.scores["mine"]][:6] == scores, form


PROMPTS = recorded_rollouts((1, 1, 1)).prompts
# Maps a sampler's hook to its numbers, and to a function that calls it as a run does.
SAMPLER_CASES = {
    "choose": ([2, 0], lambda x: hook_results.checked_choice(x, PROMPTS, 2)),
    "allocate": ([1, 0, 1], lambda x: hook_results.checked_budgets(x, PROMPTS, 2)),
    "bounds": ([0, 1], lambda x: hook_results.checked_bounds(x, 3, 2)),
    "num_spare_prompts": (1, lambda x: hook_results.checked_num_spare(x, 3)),
    "done": (1, lambda x: hook_results.is_done(x, PROMPTS[0])),
    "prompt_weights": ([1, 0, 1], lambda x: x.allocate("abc", 12)),
    "metrics": (1, lambda x: hook_results.checked_metrics(x, Observation([], []))),
    "estimates": ([1, 0, 1], lambda x: pyarrow.table(budget_table(x, PROMPTS, [1] * 3, 0))),
}


@pytest.mark.slow
@pytest.mark.parametrize("hook", SAMPLER_CASES)
def test_result_of_a_sampler_takes_any_form(hook):
    numbers, call = SAMPLER_CASES[hook]

    def result(values):
        named = {"accept_rate": values} if hook in ("metrics", "estimates") else values
        return call(type("Mine", (GVM,), {hook: returning(named), "max_oversampling": 2})())

    for form, values in forms_of(numbers).items():
        assert repr(result(values)) == repr(result(numbers)), form
    for values in (*no_numbers(3), [1] * 5):
        with pytest.raises(UserError, match=f"Mine.{hook}"):
            result(values)


def test_every_hook_that_returns_numbers_has_a_case():
    hooks = {name for name, x in vars(Sampler).items() if inspect.isfunction(x)} | {*HOOKS}
    hooks -= {*dir(LightningModule)}
    untested = hooks - {case[0] for case in STEP_CASES} - {*SAMPLER_CASES, "extend_rollouts"}
    assert {name for name in untested if not name.startswith(("on_", "_"))} == {
        *("observe", "estimate_added", "check_options", "build_models"),
        *("default_optimizer", "default_scheduler", "parameter_groups", "frozen_groups"),
    }


def in_form(parent, form, hooks):
    """A subclass whose hooks return the results of the parent in another form."""

    def converted(hook):
        def call(self, *arguments):
            result = getattr(parent, hook)(self, *arguments)
            return None if result is None else forms_of(result)[form]

        return call

    return type("Mine", (parent,), {hook: converted(hook) for hook in hooks})


@pytest.mark.slow
@pytest.mark.heavy
@pytest.mark.parametrize("form", ["torch.int64", "array of torch.float64"])
@pytest.mark.parametrize("oversample", [False, True])
def test_whole_run_is_the_same_in_another_form(tmp_path, form, oversample):
    hooks = ("choose", "allocate", "bounds", "num_spare_prompts", "done", "keep")
    sampler = in_form(rlzoo.samplers.Dynamic, form, hooks)
    algo = in_form(GRPO, form, ("select", "shape_rewards"))
    metrics = []
    for kinds in ((GRPO, rlzoo.samplers.Dynamic), (algo, sampler)):
        settings = {"algo": kinds[0], "sampler": kinds[1](max_rounds=2, oversample=oversample)}
        run = rlzoo.train(*warm.SMALL, **settings, run_dir=tmp_path / kinds[0].__name__)
        metrics.append(run.metrics[["responses", "reward", "loss", "grad_norm"]])
    assert metrics[0].grad_norm.any() and metrics[0].equals(metrics[1])
