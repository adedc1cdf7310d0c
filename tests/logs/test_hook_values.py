"""Values that Lightning's hooks log are reduced as Lightning reduces them."""

from types import SimpleNamespace

import pytest

from rlzoo.logs.hook_values import START_HOOKS, HookValues


@pytest.mark.parametrize("hook", [*START_HOOKS, "on_train_epoch_end"])
@pytest.mark.parametrize(("reduce_fx", "expected"), [("mean", 3), ("sum", 9), ("max", 6)])
def test_calls_of_one_hook_are_reduced_for_each_row(hook, reduce_fx, expected):
    trainer = SimpleNamespace(sanity_checking=False, validating=False)
    module = SimpleNamespace(trainer=trainer, current_epoch=0, _current_fx_name=hook)
    values = HookValues(add_to_epoch=None)
    take = values.take_early if hook in START_HOOKS else values.take_late
    for scale in (10, 1):
        for value in (1, 6, 2):
            values.record(module, "mine", scale * value, {"reduce_fx": reduce_fx, "batch_size": 1})
        assert take() == {"mine": scale * expected}
