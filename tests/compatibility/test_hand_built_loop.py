"""The loop that a program builds by hand; `test_programs.py` runs such programs."""

from types import SimpleNamespace

import pytest

from rlzoo.callbacks import WeightSync
from rlzoo.callbacks.state import Run
from rlzoo.compatibility import OldNameWarning
from rlzoo.compatibility.hand_built_loop import LoopComponents
from rlzoo.logs.ledger import Ledger
from rlzoo.logs.limits import Limits
from rlzoo.logs.progress import ProgressBars
from rlzoo.loop import RolloutLoop
from rlzoo.loop.checks.engine_checks import NoLogprobCheck


def test_the_loop_and_the_data_use_the_parts_of_the_program():
    bars = ProgressBars(enabled=False)
    run = Run(Limits(), Ledger(), bars, SimpleNamespace(engine="engine", reward="reward"))
    data = SimpleNamespace(engine=None, reward=None)
    sync = WeightSync()
    with pytest.warns(OldNameWarning, match="is deprecated") as caught:
        loop = RolloutLoop(run, data, "algo", LoopComponents(weight_sync=sync, validation=None))
    assert caught[0].filename == __file__
    assert loop.make_run(bars) is run
    assert loop.find(WeightSync) is sync
    assert loop.find(NoLogprobCheck)
    assert (data.engine, data.reward) == ("engine", "reward")
