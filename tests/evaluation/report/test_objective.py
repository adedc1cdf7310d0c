"""omega(p), the weight of a prompt, equals the exact formula of simple algorithms."""

import numpy as np
import pytest
import torch

from rlzoo.data.rollout_files import write_rollouts
from rlzoo.errors import UserError
from rlzoo.evaluation.report.objective import (
    RATES,
    advantages_by_correct,
    load_groups,
    objective,
    omega_uniform,
    plot_objective,
)
from rlzoo.learning.advantages import response_advantages
from rlzoo.loop import prepare_updates
from rlzoo.loop.step import compute_advantages, training_groups
from rlzoo.models.tokenizer import load_tokenizer
from rlzoo.samplers import PODS
from tests.helpers import zoo
from tests.helpers.recorded import judged, recorded_rollouts

N = 6
EXPECTED = {  # with N responses to every prompt, by hand
    "raft": lambda p: N + 0 * p,
    "dr_grpo": lambda p: N - 1 + 0 * p,
    "rloo": lambda p: N + 0 * p,
    "reinforce_rej": lambda p: 2 * N - N * (p ** (N - 1) + (1 - p) ** (N - 1)),
}


def stored_advantages(name, folder, *steps):
    """`advantages_by_correct` of rollout steps with these numbers of correct responses."""
    algo = zoo.build(name, configure=False)
    for step, counts in enumerate(steps):
        rollouts = recorded_rollouts((N,) * len(counts), step)
        judged(rollouts, torch.cat([torch.arange(N) < count for count in counts]).float())
        training_groups(algo, rollouts)
        rollouts.advantages = response_advantages(rollouts, compute_advantages(algo, rollouts))
        write_rollouts(folder / f"step_{step:06d}.parquet", rollouts, load_tokenizer("tiny"))
    return advantages_by_correct(load_groups(folder)[1])


@pytest.mark.parametrize("name", EXPECTED)
def test_the_prediction_is_the_exact_formula(name, tmp_path):
    advantages = stored_advantages(name, tmp_path, range(N + 1), [0, 0, 3])
    torch.testing.assert_close(omega_uniform(*advantages, RATES), EXPECTED[name](RATES))


def test_advantages_over_several_groups_have_no_prediction(tmp_path):
    assert stored_advantages("reinforce_pp_baseline", tmp_path, range(N + 1), [0, 0, 3]) is None


def test_outcome_that_never_occurred_has_no_prediction(tmp_path):
    assert stored_advantages("rloo", tmp_path, range(N)) is None


@pytest.fixture(scope="module")
def run_dir(tmp_path_factory):
    """A run's rollouts: 1,500 prompts of all rates, GRPO, six responses each."""
    folder, draws = tmp_path_factory.mktemp("objective"), np.random.default_rng(0)
    algo, tokenizer = zoo.build("grpo"), load_tokenizer("tiny")
    zoo.prepared(algo, recorded_rollouts())  # has a trainer then
    del algo.logprob_passes.old_logprobs  # A single update needs no scoring pass.
    for step in range(1, 16):  # the first would be compared with the engine
        rates = draws.beta(0.8, 0.8, 100).repeat(N)
        rollouts = recorded_rollouts((N,) * 100, step)
        judged(rollouts, torch.from_numpy(draws.random(len(rates)) < rates).float())
        rollouts.rollout_step = step
        prepare_updates(rollouts, algo, sampler=PODS(group_size=N))
        write_rollouts(folder / "rollouts" / f"step_{step:06d}.parquet", rollouts, tokenizer)
    return folder


@pytest.mark.slow
def test_weights_are_estimated_from_the_rollouts_of_a_run(run_dir):
    weights = objective(run_dir)
    middle = slice(2, 17)  # 0.15 to 0.85
    assert weights.weights[middle] == pytest.approx(weights.predicted[middle].numpy(), rel=0.06)
    inside = (weights.low <= weights.predicted) & (weights.predicted <= weights.high)
    assert inside.float().mean() > 0.7
    assert weights.prompts.sum() == pytest.approx(1)
    assert weights.weights[1] > 1.1 * weights.weights[9], "GRPO favours the ends"
    plot_objective(run_dir, weights)
    assert (run_dir / "objective.png").stat().st_size > 5000


@pytest.mark.slow
def test_missing_advantages_and_too_few_groups_are_user_errors(run_dir, tmp_path):
    with pytest.raises(UserError, match="has 1500 groups, fewer than 2000"):
        objective(run_dir, at_least=2000)
    (tmp_path / "rollouts").mkdir()
    with pytest.raises(UserError, match="has no rollouts with advantages"):
        objective(tmp_path)
