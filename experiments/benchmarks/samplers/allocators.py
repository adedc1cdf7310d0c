"""How long samplers take to share responses out.

Each allocator has seen every prompt once, with four responses and a norm, and gives out eight
responses a prompt. The last line is JSON with `NAME_seconds` for gvm, neyman, uniform and
two_rounds (its second round), the median of the repeats, and `exact`: whether every budget was a
whole number of 0 or more and their sum the total. With `--slow` it times knapsack and vip too,
which go response by response, on a twentieth of the prompts.
"""

import argparse
import json
from collections.abc import Callable
from functools import partial
from statistics import median

import numpy as np

from rlzoo.errors import check_at_least
from rlzoo.samplers import (
    GVM,
    VIP,
    Knapsack,
    Neyman,
    Observation,
    Sampler,
    TwoRounds,
    Uniform,
)
from rlzoo_bench.helpers._interleaved import interleaved

PILOTS, RESPONSES, SLOWER = 4, 8, 20


def seen_once(allocator: Sampler, prompts: int) -> list[str]:
    """Shows an allocator prompts of all rates; their ids."""
    draws, ids = np.random.default_rng(0), [f"prompt-{i:016x}" for i in range(prompts)]
    correct = draws.random((prompts, PILOTS)) < draws.beta(0.5, 0.5, (prompts, 1))
    norms = np.where(correct.any(1), draws.lognormal(0, 0.5, prompts), 0.0)
    allocator.observe(Observation(ids, correct.tolist(), norms.tolist(), pilots=True))
    return ids


def main(argv: list[str]) -> None:
    parser = argparse.ArgumentParser(prog="rlzoo bench allocators")
    parser.add_argument("--prompts", type=int, default=1_000_000)
    parser.add_argument("--repeats", type=int, default=3)
    parser.add_argument("--slow", action="store_true", help="knapsack and vip too")
    args = parser.parse_args(argv)
    check_at_least("--prompts", args.prompts, 1)
    check_at_least("--repeats", args.repeats, 1)
    fast: dict[str, tuple[Sampler, int, int]] = {  # with its prompts and the round
        "gvm": (GVM(), args.prompts, 0),
        "neyman": (Neyman(), args.prompts, 0),
        "uniform": (Uniform(), args.prompts, 0),
        "two_rounds": (TwoRounds(first=PILOTS), args.prompts, 1),
    }
    few = max(1, args.prompts // SLOWER)
    slow = {"knapsack": (Knapsack(), few, 0), "vip": (VIP(), few, 0)}
    budgets_by_name: dict[str, list[int]] = {}
    runs: dict[str, Callable[[], object]] = {}

    def share_out(name: str, allocator: Sampler, ids: list[str], round_: int) -> None:
        budgets_by_name[name] = allocator.allocate(ids, RESPONSES * len(ids), round_)

    for name, (allocator, prompts, round_) in (fast | slow if args.slow else fast).items():
        runs[name] = partial(share_out, name, allocator, seen_once(allocator, prompts), round_)
    seconds = interleaved(runs, args.repeats)
    result: dict[str, float | bool] = {
        f"{name}_seconds": round(median(taken), 3) for name, taken in seconds.items()
    }
    result["exact"] = all(
        sum(budgets) == RESPONSES * len(budgets) and min(budgets) >= 0
        for budgets in budgets_by_name.values()
    )
    for name, value in result.items():
        print(f"{name:<20}{value!s:>10}")
    print(json.dumps(result))
