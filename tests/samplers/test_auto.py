"""`sampler=auto`: predictions from prompt text, and the prompts that it chooses."""

from dataclasses import replace

import numpy as np
import pytest
import torch

from rlzoo.samplers import Auto, Observation
from rlzoo.samplers.rates import beta_parameters
from rlzoo.types import Prompt

EASY, HARD, MIXED = 1, 2, 3  # tokens that a question of that kind has
RATES = {EASY: 0.97, HARD: 0.03, MIXED: 0.5}
LENGTHS = {EASY: 20, HARD: 40, MIXED: 30}


def questions(count: int, seed: int = 0) -> list[Prompt]:
    """No two of them alike: a kind, and digits."""
    rng = np.random.default_rng(seed)
    kinds = rng.choice([EASY, HARD, MIXED], count)
    digits = rng.integers(10, 20, (count, 6))
    return [
        Prompt(f"{seed}/{i}", "", "", token_ids=(int(kind), *map(int, row)))
        for i, (kind, row) in enumerate(zip(kinds, digits, strict=True))
    ]


def kinds(prompts) -> np.ndarray:
    return np.array([prompt.token_ids[0] for prompt in prompts])


def drawn(prompts, step: int, n: int = 8, rates=RATES) -> Observation:
    rng = np.random.default_rng(1000 + step)
    p = np.array([rates[kind] for kind in kinds(prompts)])
    correct = (rng.random((len(p), n)) < p[:, None]).astype(int).tolist()
    ids = [prompt.id for prompt in prompts]
    lengths = [[LENGTHS[kind]] * n for kind in kinds(prompts)]
    return Observation(ids, correct, lengths=lengths, rollout_step=step, prompts=prompts)


def trained(allocator: Auto, steps: int, rates=RATES, start: int = 0) -> Auto:
    for step in range(start, start + steps):
        allocator.observe(drawn(questions(8, seed=step), step, rates=rates))
    return allocator


def test_accept_rates_of_new_prompts_follow_from_their_text():
    prompts = questions(300, seed=999)
    rates, _ = trained(Auto(), 12).difficulty.predict(prompts)
    means = [rates[kinds(prompts) == kind].mean() for kind in (HARD, MIXED, EASY)]
    assert means == pytest.approx([0.1, 0.5, 0.9], abs=0.12)


def shares(allocator: Auto) -> np.ndarray:
    """Of each kind, in a tenth that is chosen of many."""
    prompts = questions(5000, seed=999)
    chosen = allocator.choose(prompts, 500)
    assert len({*chosen}) == 500
    assert chosen == sorted(chosen)
    chosen_kinds = kinds([prompts[i] for i in chosen])
    return np.array([(chosen_kinds == kind).mean() for kind in (EASY, HARD, MIXED)])


@pytest.mark.slow
def test_prompts_are_chosen_by_reward_variance_per_token():
    assert shares(Auto()) == pytest.approx([1 / 3] * 3, abs=0.04)  # nothing was seen
    allocator = trained(Auto(), 12)
    allocator.difficulty.predict = lambda prompts: (
        np.array([RATES[k] for k in kinds(prompts)]),
        np.array([LENGTHS[k] for k in kinds(prompts)]),
    )
    value = np.array([RATES[k] * (1 - RATES[k]) / LENGTHS[k] for k in (EASY, HARD, MIXED)])
    for allocator.power in (1.0, 0.5):
        weight = value**allocator.power
        assert shares(allocator) == pytest.approx(weight / weight.sum(), abs=0.04)


def test_a_large_power_chooses_the_best_prompts_only():
    prompts = questions(64, seed=999)
    chosen = trained(Auto(power=50.0), 12).choose(prompts, 8)
    assert {*kinds([prompts[i] for i in chosen])} == {MIXED}


def test_prompts_with_short_responses_are_preferred():
    """A hard response costs as much as two easy ones."""
    allocator, rates = Auto(power=50.0), {EASY: 0.4, HARD: 0.5, MIXED: 0.95}
    prompts = questions(64, seed=999)
    chosen = trained(allocator, 12, rates).choose(prompts, 8)
    assert {*kinds([prompts[i] for i in chosen])} == {EASY}
    _, lengths = allocator.difficulty.predict(prompts)
    means = [lengths[kinds(prompts) == kind].mean() for kind in (EASY, MIXED, HARD)]
    assert means == pytest.approx([20, 30, 40], rel=0.1)


@pytest.mark.slow
def test_predictions_follow_an_improving_policy():
    """What was hard is mixed now, and what was mixed is solved."""
    allocator = trained(Auto(power=50.0), 30)
    trained(allocator, 30, {EASY: 0.97, HARD: 0.5, MIXED: 0.97}, start=30)
    prompts = questions(64, seed=999)
    assert {*kinds([prompts[i] for i in allocator.choose(prompts, 8)])} == {HARD}


@pytest.mark.slow
def test_a_long_template_does_not_change_predictions():
    """Few-shot examples, or a system prompt, that are the same for all."""

    def framed(prompts):
        ids = [(9, *range(100, 600), *p.token_ids, 7, 8) for p in prompts]
        return [replace(p, token_ids=x) for p, x in zip(prompts, ids, strict=True)]

    plain, allocator = trained(Auto(), 12), Auto()
    allocator.choose(framed(questions(64, seed=998)), 8)
    for step in range(12):
        seen = drawn(questions(8, seed=step), step)
        allocator.observe(seen._replace(prompts=framed(seen.prompts)))
    prompts = questions(300, seed=999)
    assert allocator.difficulty.template == (501, 2)
    assert allocator.estimates(framed(prompts)) == plain.estimates(prompts)


def results(prompts, step: int, solvable) -> Observation:
    """Four responses to each prompt: two correct ones, or none."""
    correct = [[1, 1, 0, 0] if yes else [0] * 4 for yes in solvable]
    ids, lengths = [prompt.id for prompt in prompts], [[30] * 4 for _ in prompts]
    return Observation(ids, correct, lengths=lengths, rollout_step=step, prompts=prompts)


def test_own_results_update_the_prediction_as_a_beta_prior():
    sampler, prompts = trained(Auto(), 12), questions(2, seed=999)
    predicted, _ = sampler.difficulty.predict(prompts)
    sampler.memory.observe(Observation([prompts[0].id], [[1, 1, 1, 0]], rollout_step=11))
    strength = sum(beta_parameters(sampler.memory.moments))
    expected = [(strength * predicted[0] + 3) / (strength + 4), predicted[1]]
    assert sampler.estimates(prompts)["accept_rate"] == pytest.approx(expected)


@pytest.mark.parametrize(("settings", "discount"), [({}, 0.999), ({"discount": 0.99}, 0.99)])
def test_own_results_fade_by_the_discount(settings, discount):
    sampler = Auto(**settings)
    early, late = questions(2)
    sampler.observe(results([early], 0, [True]))
    sampler.observe(results([late], 400, [True]))
    a, b, _ = sampler.predict([early, replace(early, id="unseen")])
    assert (a[0] - a[1], b[0] - b[1]) == pytest.approx((2 * discount**400,) * 2)


def test_earlier_results_count_if_the_text_says_little():
    allocator, prompts = Auto(power=50.0), questions(64)
    solvable = np.random.default_rng(5).random(64) < 0.5
    for step in range(2):
        allocator.observe(results(prompts, step, solvable))
    same_text = [replace(prompt, token_ids=prompts[0].token_ids) for prompt in prompts]
    assert solvable[allocator.choose(same_text, 16)].all()
    copy = Auto(power=50.0)
    copy.load_state_dict(allocator.state_dict())
    assert copy.choose(same_text, 16) == allocator.choose(same_text, 16)


@pytest.mark.slow
def test_the_gain_of_a_run_follows_from_its_chosen_prompts():
    """The sampler sees results of chosen prompts only, and estimates what all would have shown."""
    sampler, gains = trained(Auto(), 12), []
    for step in range(12, 60):
        prompts = questions(256, seed=step)
        chosen = [prompts[i] for i in sampler.choose(prompts, 32)]
        copy = Auto()
        copy.load_state_dict(sampler.state_dict())
        gains.append(sampler.metrics(seen := drawn(chosen, step))["plan/gain"])
        assert copy.metrics(seen)["plan/gain"] == gains[-1]
        sampler.observe(seen)
    p, length = (np.array([x[kind] for kind in RATES]) for x in (RATES, LENGTHS))
    offered = length.mean() / (p * (1 - p)).mean() ** 0.5  # kinds are equally frequent
    (count, variance, tokens), _ = sampler.sums
    expected = offered / (tokens / count) * (variance / count) ** 0.5
    assert expected > 1.3 and np.mean(gains[-20:]) == pytest.approx(expected, rel=0.1)


def test_the_gain_weighs_each_result_by_the_probability_of_its_choice():
    sampler, (often, rarely) = Auto(), questions(2)
    sampler.probabilities = {rarely.id: 0.25}
    seen = Observation(
        [often.id, rarely.id],
        [[1, 1, 0, 0], [1, 0, 0, 0]],  # variances 1/3 and 1/4
        lengths=[[10] * 4, [40] * 4],
        prompts=[often, rarely],
    )
    chosen = 25 / (7 / 24) ** 0.5
    offered = 34 / (4 / 15) ** 0.5  # the second prompt counts four times
    assert sampler.metrics(seen)["plan/gain"] == pytest.approx(offered / chosen)


def test_there_is_no_gain_without_a_choice():
    sampler, prompts = Auto(), questions(8)
    sampler.choose(prompts, 8)
    assert sampler.metrics(drawn(prompts, 0))["plan/gain"] == pytest.approx(1)


@pytest.mark.slow
def test_a_state_without_a_memory_of_prompts_loads():
    allocator, copy = trained(Auto(), 9), Auto()
    copy.load_state_dict(allocator.difficulty.state_dict())
    prompts = questions(50, seed=999)
    assert copy.choose(prompts, 9) == allocator.choose(prompts, 9)


def test_rewards_without_verdicts_are_chosen_by_their_variance():
    allocator, spread = Auto(power=50.0), {EASY: 0.05, HARD: 0.3, MIXED: 0.1}
    for step in range(12):
        seen = drawn(questions(8, seed=step), step)
        rewards = [[0.5 + spread[k], 0.5 - spread[k]] * 4 for k in kinds(seen.prompts)]
        lengths = [[30] * 8 for _ in rewards]
        seen = seen._replace(rewards=rewards, lengths=lengths, has_verdicts=False)
        allocator.observe(seen)
    prompts = questions(64, seed=999)
    assert {*kinds([prompts[i] for i in allocator.choose(prompts, 8)])} == {HARD}
    assert "accept_rate" not in allocator.estimates(prompts)
    copy = Auto(power=50.0)
    copy.load_state_dict(allocator.state_dict())
    assert copy.choose(prompts, 8) == allocator.choose(prompts, 8)


@pytest.mark.slow
def test_the_first_correct_responses_do_not_make_the_fit_diverge():
    """After steps in which all was wrong a fit without damping runs away."""
    none = dict.fromkeys(RATES, 0.0)
    allocator = trained(trained(Auto(), 5, none), 3, {EASY: 0.4, HARD: 0.0, MIXED: 0.1}, start=5)
    prompts = questions(300, seed=999)
    rates, _ = allocator.difficulty.predict(prompts)
    means = [rates[kinds(prompts) == kind].mean() for kind in (HARD, MIXED, EASY)]
    assert means == sorted(means) and means[2] < 0.5
    assert np.abs(allocator.difficulty.weights).max() < 20


def test_chosen_prompts_get_equal_budgets():
    assert trained(Auto(), 5).allocate("abc", 24) == [8, 8, 8]


@pytest.mark.slow
def test_a_saved_state_continues_identically(tmp_path):
    allocator, copy = trained(Auto(), 9), Auto()
    torch.save(allocator.state_dict(), tmp_path / "state")
    copy.load_state_dict(torch.load(tmp_path / "state"))
    trained(allocator, 3, start=9), trained(copy, 3, start=9)
    prompts = questions(50, seed=999)
    assert copy.choose(prompts, 9) == allocator.choose(prompts, 9)
    assert copy.estimates(prompts) == allocator.estimates(prompts)
