import re
from types import SimpleNamespace

import pytest
import torch

from rlzoo.data.lazy import as_lazy
from rlzoo.data.tasks.arithmetic import ArithmeticPrompts
from rlzoo.datamodule import RolloutDataModule
from rlzoo.errors import UserError
from rlzoo.models.loading import limits_of
from rlzoo.rollouts.generate import RolloutGenerator, add_further_rounds
from rlzoo.samplers import GVM, Dynamic, Neyman, Observation, TwoRounds, Uniform
from rlzoo.types import Rollouts
from rlzoo.utils import rng
from tests.helpers.recorded import judged
from tests.rollouts.epochs import begin_epoch
from tests.rollouts.without_engine import Draws, make


def draw_step(data: RolloutDataModule, generator: RolloutGenerator) -> Rollouts:
    """The next rollout step, as the loop draws it."""
    observe = lambda part: data.sampler.observe(Observation.from_rollouts(part))  # noqa: E731
    prompts, budgets = data.next_prompts()
    first = generator.generate(prompts, budgets, "train", data.rollout_step)
    rollouts = add_further_rounds(generator, data, prompts, first, observe)
    data.step_drawn()
    return rollouts


RAGGED = [40, 0, 1, 3, 0, 2, 2, 0, 0, 1, 1, 4, 4, 3, 3, 0]  # the first fills two and a half steps


@pytest.mark.parametrize("budgets", [[4] * 16, RAGGED, RAGGED[::-1]])
def test_an_epoch_draws_exactly_its_budgets_in_whole_groups(budgets):
    data, generator = make(), Draws()
    begin_epoch(data, budgets)
    order = [prompt.id for prompt in data.allocation_prompts()]
    sizes = [len(draw_step(data, generator)) for _ in range(data.steps_per_epoch)]
    assert sum(sizes) == 64 and not data.has_budgets
    drawn = {i: n for _, ids, counts in generator.draws for i, n in zip(ids, counts, strict=True)}
    assert drawn == {i: n for i, n in zip(order, budgets, strict=True) if i in drawn}
    for step in range(4):  # what one step overshoots the next gives back
        assert 16 * (step + 1) <= sum(sizes[: step + 1]) < 16 * (step + 1) + max(budgets)


def test_epochs_have_each_prompt_once_in_a_new_order():
    data = make()
    shards = []
    for _ in range(6):
        shards.append([prompt.id for prompt in data.allocation_prompts()])
        data.rollout_step += data.steps_per_epoch
    first_pass = sum(shards[:3], [])
    assert len(set(first_pass)) == 48  # of 50: two sit out
    assert sum(shards[3:], []) != first_pass


def test_data_set_is_shuffled_once_an_epoch(monkeypatch):
    data, orders = make(), []
    derive_seed = rng.derive_seed
    monkeypatch.setattr(rng, "derive_seed", lambda *k: orders.append(k) or derive_seed(*k))
    for _ in range(2):
        begin_epoch(data, [4] * 16)
        for _ in range(data.steps_per_epoch):
            draw_step(data, Draws())
    assert len(orders) == 2 and data.epoch == 2


def test_pilots_that_are_trained_on_leave_less_to_later_rounds():
    data, generator = make(TwoRounds(first=2)), Draws()
    begin_epoch(data, [2] * 4)
    prompts, _ = data.next_prompts()
    first = generator.generate(prompts, [1] * 4, "train", 0)
    rollouts = add_further_rounds(generator, data, prompts, first, lambda part: None, num_pilots=4)
    assert len(rollouts) == 12 and [sum(n) for _, _, n in generator.draws] == [4, 8]


@pytest.mark.slow
@pytest.mark.parametrize("count, pools", [(256, [128, 128]), (290, [145, 145]), (150, [150] * 2)])
def test_a_choice_is_made_of_even_parts_of_a_pass(count, pools):
    offered = []

    class First(Uniform):
        pool = 8

        def choose(self, prompts, count):
            offered.append(len(prompts))
            return range(count)

    data = make(First(), num_train=count)
    for _ in range(2):
        assert len(data.allocation_prompts()) == 16
        data.rollout_step += data.steps_per_allocation
    assert offered == pools


@pytest.mark.parametrize("budgets", [[4] * 15 + [5], [4] * 15 + [3], [-1, 9] + [4] * 14])
def test_budgets_of_another_sum_or_below_zero_are_refused(budgets):
    with pytest.raises(UserError, match="budgets of at least 0 that sum to 64"):
        begin_epoch(make(), budgets)


def test_restored_datamodule_continues_with_the_same_prompts():
    data, other = make(), make()
    begin_epoch(data, RAGGED[::-1])
    draw_step(data, Draws())
    other.load_state_dict(data.state_dict())
    found = []
    for module in (data, other):
        found.append(Draws())
        while module.has_budgets:
            draw_step(module, found[-1])
    assert found[0].draws == found[1].draws and found[1].draws


def test_a_checkpoint_of_other_sizes_is_refused_with_the_fix():
    state = make().state_dict()
    with pytest.raises(UserError, match="init_from=CHECKPOINT"):
        make(responses_per_prompt=8).load_state_dict(state)


def test_sizes_that_do_not_divide_are_refused():
    with pytest.raises(UserError, match="64 responses, not a multiple of responses_per_step=24"):
        make(responses_per_step=24)


@pytest.mark.parametrize("top_k, trained", [(0, 512), (20, 20)])
def test_implied_top_k_applies_only_to_training(top_k, trained):
    data = make(top_p=0.9, top_k=top_k)
    assert (data.params.top_k, data.val_params.top_k) == (trained, top_k)


def test_more_prompts_an_epoch_than_there_are_is_refused():
    with pytest.raises(UserError, match="prompts_per_epoch=64, but the data has only 50") as error:
        make(prompts_per_epoch=64)
    sizes = dict(re.findall(r"datamodule\.(\w+)=(\d+)", str(error.value)))
    assert make(**{name: int(size) for name, size in sizes.items()}).steps_per_epoch == 1


class Alternating(Draws):
    """Makes every second prompt of a draw right once, so that its group has contrast."""

    def generate(self, *args: object, joins: object = ()) -> Rollouts:
        rollouts = super().generate(*args)
        once = (rollouts.group_ids % 2 == 0) & (torch.arange(len(rollouts)) % 4 == 0)
        return judged(rollouts, once.float())


def test_dynamic_sampling_replaces_prompts_without_contrast():
    data, generator = make(Dynamic(max_rounds=9)), Alternating()
    begin_epoch(data, [4] * 16)
    rollouts = draw_step(data, generator)
    rounds = [ids for _, ids, _ in generator.draws]
    assert [len(ids) for ids in rounds] == [4, 2, 1]  # half of each round is replaced
    ids = sum(rounds, [])
    assert len(set(ids)) == len(ids) == len(rollouts.prompts)
    assert [prompt.id for prompt in rollouts.prompts] == ids
    assert torch.bincount(rollouts.group_ids).tolist() == [4] * 7
    assert rollouts.rounds == 3
    assert data.next_prompt == 4  # the others are not taken from the epoch's order


def test_dynamic_sampling_keeps_its_groups_after_the_last_round():
    data, generator = make(Dynamic(max_rounds=2)), Draws()  # no group ever has contrast
    begin_epoch(data, [4] * 16)
    assert len(draw_step(data, generator)) == 16 + 16
    assert len(generator.draws) == 2


def test_dynamic_sampling_is_equal_for_equal_seeds():
    draws = []
    for seed in (0, 0, 1):
        data, generator = make(Dynamic(max_rounds=3), seed=seed), Draws()
        begin_epoch(data, [4] * 16)
        draw_step(data, generator)
        draws.append(generator.draws)
    assert draws[0] == draws[1] != draws[2]


def test_a_replay_has_no_use_for_a_sampler(tmp_path):
    with pytest.raises(UserError, match="sampler=uniform"):
        make(GVM(), replay=str(tmp_path))
    with pytest.raises(UserError, match=f"replay={tmp_path} is neither"):
        make(replay=str(tmp_path))


def test_validation_prompts_that_are_trained_on_are_named(caplog):
    data = make()
    data.train_prompts = ()
    data.source.load = lambda split: ArithmeticPrompts(num_train=50).load("train")
    data.on_overlap = "warn"
    data.setup("fit")
    assert "50 of 50 validation prompts also appear in the training data" in caplog.text


@pytest.mark.parametrize("slack", [0, 5])
def test_bounds_of_lazy_lengths_do_not_decide_what_fits(slack, monkeypatch):
    data = make()
    splits = {split: data.encode(split) for split in ("train", "val")}
    longest = max(len(x.token_ids) for prompts in splits.values() for x in prompts)
    splits["train"].hashes.max_tokens[:] += slack
    data.encode = splits.get
    data.max_prompt_tokens = longest + 9

    def load(room):
        limits = limits_of(data.tokenizer)._replace(longest=room + data.max_response_tokens)
        monkeypatch.setattr(data.tokenizer, "token_limits", limits, raising=False)
        data.train_prompts = as_lazy([])
        data.load_prompts()

    load(longest)
    with pytest.raises(UserError, match=f"the longest prompt has {longest}"):
        load(longest - 1)


def test_validation_accepts_the_checkpoint_of_another_sampler():
    data = make(Neyman())
    data.trainer = SimpleNamespace(state=SimpleNamespace(fn="validate"))
    data.load_state_dict(make(GVM()).state_dict() | {"rollout_step": 3})
    assert data.rollout_step == 3
