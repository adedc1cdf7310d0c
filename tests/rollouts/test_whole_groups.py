"""A reward that takes lists gets whole groups, however their responses were generated."""

import json
from pathlib import Path

import pytest
import torch
import torch.distributed as dist

from tests.helpers import forked
from tests.rollouts.voting import SAMPLERS, cases, run_steps

pytestmark = pytest.mark.slow

CASES = cases()
# Every sampler in one of its modes, and a sampler with pilots in all
MODES = {sampler: [mode for name, mode in CASES if name == sampler] for sampler in SAMPLERS}
ON_RANKS = [(name, modes[i % len(modes)]) for i, (name, modes) in enumerate(MODES.items())]
ON_RANKS = sorted({*ON_RANKS, *(("gvm", mode) for mode in MODES["gvm"])})


def check(counts: dict, mode: str, scored_alone: int) -> None:
    assert counts["checked"] > 60
    assert counts["wrong"] == 0
    generated = sum(counts.get(f"responses/{x}", 0) for x in ("train", "pilot", "val", "ahead"))
    if mode == "partial":  # some groups are still open
        assert counts["checked"] < scored_alone <= generated
    else:
        assert scored_alone == generated


@pytest.mark.sweep("gvm", "uniform")
@pytest.mark.parametrize(("sampler", "mode"), CASES)
def test_vote_is_that_of_the_whole_group(sampler, mode):
    counts = run_steps(sampler, mode)
    check(counts, mode, counts["scored_alone"])


def test_group_of_fewer_pilots_votes_again():
    """With more pilots than its budget, a group has no new response."""
    counts = run_steps("gvm", "whole", pilots=8)
    check(counts, "whole", counts["scored_alone"])


@pytest.mark.parametrize("mode", ["whole", "prefetch"])
def test_only_pilots_are_scored_twice(mode):
    assert "rescored_responses" not in run_steps("uniform", mode)
    assert 0 < run_steps("gvm", mode)["rescored_responses"] <= 3 * 8 * 2  # of three epochs


def run_on_rank(rank: int, folder: str) -> None:
    torch.set_num_threads(1)
    dist.init_process_group("gloo", init_method=f"file://{folder}/store", rank=rank, world_size=3)
    results = [run_steps(*case) for case in ON_RANKS]
    Path(folder, f"{rank}.json").write_text(json.dumps(results))
    dist.destroy_process_group()


@pytest.mark.heavy
def test_vote_on_three_ranks_is_that_of_the_whole_group(tmp_path):
    forked.on_ranks(run_on_rank, (str(tmp_path),), 3)
    ranks = [json.loads((tmp_path / f"{rank}.json").read_text()) for rank in range(3)]
    for (_, mode), *results in zip(ON_RANKS, *ranks, strict=True):
        for counts in results:
            check(counts, mode, sum(x["scored_alone"] for x in results))
