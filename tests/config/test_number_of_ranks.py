"""A resume may have another number of ranks, whichever settings repeat that number."""

import pytest

from rlzoo.config.composition import compose_config
from rlzoo.config.names import to_container
from rlzoo.records.comparison import compare
from rlzoo.records.effects import ALLOW, Caller
from rlzoo.records.record import make_record

pytestmark = pytest.mark.slow


def record_of(*overrides):
    cfg = compose_config([*overrides, "run_dir=unused"], "train")
    groups = {name: to_container(cfg[name], resolve=True) for name in ("strategy", "reward")}
    return make_record(groups, Caller.EXACT)


@pytest.mark.parametrize("override", ["trainer.devices=2", "trainer.num_nodes=2"])
def test_default_strategy_resumes_with_other_ranks(override):
    differences = compare(record_of(), record_of(override))
    assert any(x.key.startswith("strategy.") for x in differences)
    assert [str(x) for x in differences if x.action(Caller.EXACT) is not ALLOW] == []
