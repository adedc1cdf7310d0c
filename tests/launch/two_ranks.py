"""Settings of a run on two ranks."""

from tests.loop.whole_runs import SMALL

TWO_RANKS = (
    *(option for option in SMALL if not option.startswith("limits")),
    "limits.max_responses=192",  # four rollout steps
    "trainer.devices=2",
    "strategy=ddp",
    "algo.tokens_per_microbatch=400",
)
