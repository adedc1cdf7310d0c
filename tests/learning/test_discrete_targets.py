"""Booleans and integers of `Credit.targets` work as such in a loss, and as floats."""

import copy

import pytest
import torch

from rlzoo.learning.advantages import as_credit
from rlzoo.learning.microbatching import Assignment, microbatch
from rlzoo.types import Credit
from rlzoo.types.discrete import BooleanFloats, IntegerFloats
from tests.helpers.recorded import recorded_rollouts

TABLE = torch.tensor([0.5, 1.5, 2.5])
AS_ORIGINAL = [
    lambda flag, index: ~flag | (flag & (index > 0)),
    lambda flag, index: torch.where(flag, TABLE[index], 0.0),
    lambda flag, index: TABLE[index][flag],
    lambda flag, index: TABLE[index].masked_fill(mask=flag, value=7.0),
    lambda flag, index: TABLE.expand(*index.shape, 3).gather(-1, index[..., None]),
    lambda flag, index: TABLE[index.amax(1)] * ~flag[:, 0],
    lambda flag, index: torch.nn.functional.one_hot(index, 3),
    lambda flag, index: TABLE[index.view_as(flag).permute(1, 0)],
    lambda flag, index: TABLE[index.to(TABLE.device)] * ~flag.to("cpu"),
    lambda flag, index: torch.stack([TABLE[row] for row in index]),
    lambda flag, index: TABLE[index.clamp(max=1).split(1)[0]],
]
AS_FLOATS = [
    lambda flag, index: 1 - flag,
    lambda flag, index: flag + flag,
    lambda flag, index: -flag[:, 0].mean() * (index - 1).std(),
    lambda flag, index: torch.full_like(flag, 0.5) + torch.cat([index, flag]).sum(0),
    lambda flag, index: flag.clone().mul_(0.5),
]


def make_batch(kind, rows=(0, 1, 2)):
    rollouts = recorded_rollouts((3,))
    flags = [True, False, True]
    indices = [2, 0, 1]
    if kind == "tensors":
        flags, indices = torch.tensor(flags), torch.tensor(indices, dtype=torch.int32)
    elif kind == "tokens":
        flags = [torch.arange(size) % 2 == 0 for size in rollouts.sizes]
        indices = [torch.arange(size) % 3 for size in rollouts.sizes]
    credit = as_credit(Credit(torch.ones(3), {"flag": flags, "index": indices}), 3, "hook")
    return microbatch(rollouts, Assignment([*rows], torch.ones(len(rows)), 1.0), credit, 0)


def check_uses(batch):
    flag, index = (torch.tensor(x.tolist()) for x in (batch.flag, batch.index))
    for uses, plain in ((AS_ORIGINAL, (flag.bool(), index.long())), (AS_FLOATS, (flag, index))):
        for use in uses:
            result = use(batch.flag, batch.index)
            assert type(result) is torch.Tensor
            torch.testing.assert_close(result, use(*plain), equal_nan=True)


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:std")
@pytest.mark.parametrize("kind", ["lists", "tensors", "tokens"])
def test_targets_work_in_their_own_type_and_as_floats(kind):
    batch = make_batch(kind)
    assert batch.flag[0, 0] == 1 and batch.index.max() == 2
    check_uses(batch)
    check_uses(copy.deepcopy(batch))
    check_uses(make_batch(kind, rows=()))
    assert copy.deepcopy(batch).index.equal(batch.index)


def test_targets_keep_their_type_on_another_device():
    batch = make_batch("tokens").to("meta")
    assert (~batch.flag).dtype == torch.bool


@pytest.mark.filterwarnings("ignore:std")
def test_targets_of_a_step_without_responses_fit_both_types():
    empty = recorded_rollouts((3,)).at([])
    check_uses(microbatch(empty, Assignment([], torch.ones(0), 0.0), Credit(torch.zeros(0)), 0))


def test_lack_of_memory_is_not_taken_for_a_refused_type():
    attempts = []

    def allocate(flag):
        attempts.append(flag.dtype)
        raise torch.OutOfMemoryError("CUDA out of memory")

    flag = torch.ones(2).as_subclass(BooleanFloats)
    with pytest.raises(torch.OutOfMemoryError):
        BooleanFloats.__torch_function__(allocate, (), (flag,))
    assert attempts == [torch.float32]


def test_writes_through_a_boolean_target_are_kept():
    batch = make_batch("lists")
    assigned, filled = batch.index.clone(), batch.index.clone()
    assigned[batch.flag] = 7
    filled.masked_fill_(batch.flag, 7)
    assert assigned[:, 0].tolist() == filled[:, 0].tolist() == [7, 0, 7]


def halved(values, mask):
    values[mask] = 0.5
    return values


@pytest.mark.slow
@pytest.mark.parametrize("kind", [BooleanFloats, IntegerFloats])
@pytest.mark.parametrize(
    "use",
    [
        halved,
        lambda values, mask: values[mask].mean(),
        lambda values, mask: 1 - values.masked_select(mask),
        lambda values, mask: values.masked_fill(mask, 0.5),
        lambda values, mask: values.masked_fill_(mask, -torch.inf),
        lambda values, mask: torch.where(mask, values.clamp(min=0.5), 0.0),
    ],
)
def test_target_stays_float_when_another_one_masks_it(use, kind):
    values = torch.tensor([0.0, 1.0, 1.0])
    mask = torch.tensor([True, True, False])
    result = use(values.clone().as_subclass(kind), mask.float().as_subclass(BooleanFloats))
    assert result.tolist() == use(values, mask).tolist()
