"""`${updates:FRACTION}` makes a learning-rate schedule follow the run's length."""

import pytest

from rlzoo.config.assembly.resolve import resolve
from rlzoo.config.assembly.schedule import resolve_schedule
from rlzoo.config.composition import compose_config
from rlzoo.errors import UserError

pytestmark = pytest.mark.slow

WARMUP = ("run_dir=unused", "algo.scheduler.num_warmup_steps=${updates:0.1}")


def test_fraction_counts_all_updates_of_the_run():
    sizes = ("responses_per_step=16", "max_responses=160", "algo.updates=4", "algo.passes=2")
    cfg = compose_config([*WARMUP, *sizes], "train")
    resolve_schedule(cfg, is_dry_run=False)
    assert cfg.algo.scheduler.num_warmup_steps == 8


def test_schedule_follows_the_limit_of_a_resumed_run():
    settings = [*WARMUP, "responses_per_step=16", "algo.updates=4"]
    first = resolve(compose_config([*settings, "max_responses=160"], "train")).config
    longer = resolve(compose_config([*settings, "max_responses=320"], "train"), resumed=first)
    assert longer.settings.algo.scheduler.num_warmup_steps == 8


def test_run_of_unknown_length_is_refused():
    cfg = compose_config([*WARMUP, "max_responses=null", "limits.max_seconds=60"], "train")
    with pytest.raises(UserError, match="Set limits.max_updates"):
        resolve_schedule(cfg, is_dry_run=False)
