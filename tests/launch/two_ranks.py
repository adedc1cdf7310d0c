"""Settings of a run on two ranks."""

from tests.loop.whole_runs import SMALL

TWO_RANKS = (
    *SMALL,  # four rollout steps
    "trainer.devices=2",
    "strategy=ddp",
    "algo.tokens_per_microbatch=400",
)
