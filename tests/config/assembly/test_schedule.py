"""`${updates:FRACTION}` makes a learning-rate schedule follow the run's length."""

import pytest

from rlzoo.config.assembly.schedule import resolve_schedule
from rlzoo.config.composition import compose_config
from rlzoo.errors import UserError

pytestmark = pytest.mark.slow

WARMUP = ("run_dir=unused", "algo.scheduler.num_warmup_steps=${updates:0.1}")


def test_fraction_counts_all_updates_of_the_run():
    sizes = ("responses_per_step=16", "max_responses=160", "algo.updates=4", "algo.passes=2")
    for resumed, expected in ((None, 8), ({"algo": {"scheduler": {"num_warmup_steps": 3}}}, 3)):
        cfg = compose_config([*WARMUP, *sizes], "train")
        resolve_schedule(cfg, resumed, is_dry_run=False)
        assert cfg.algo.scheduler.num_warmup_steps == expected


def test_run_of_unknown_length_is_refused():
    cfg = compose_config([*WARMUP, "max_responses=null", "limits.max_seconds=60"], "train")
    with pytest.raises(UserError, match="Set limits.max_updates"):
        resolve_schedule(cfg, None, is_dry_run=False)
