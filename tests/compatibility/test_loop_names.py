"""Methods of the loop that the documentation of released versions names."""

import pytest

from rlzoo.compatibility import OldNameWarning
from rlzoo.loop import RolloutLoop


@pytest.mark.parametrize("old, new", [("plan_budgets", "ensure_budgets"), ("plan", "allocate")])
def test_old_method_of_the_loop_warns_and_is_the_new_one(old, new):
    loop = RolloutLoop()
    with pytest.warns(OldNameWarning, match=f"RolloutLoop.{new}"):
        assert getattr(loop, old) == getattr(loop, new)
