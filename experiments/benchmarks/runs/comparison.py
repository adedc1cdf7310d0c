"""How often the intervals of a comparison cover the truth, on generated learning curves.

Each seed has its own level, which the variants share, and each run and each validation has noise.
A variant ends higher, learns faster, or equals the reference. The last line is JSON.
"""

import argparse
import json
import math
from collections import defaultdict
from statistics import fmean

import numpy as np

from rlzoo.evaluation.report.comparison.means import Mean
from rlzoo.evaluation.report.comparison.results import Design, Result
from rlzoo.evaluation.report.comparison.table import Row, compare_results, is_significant

PROGRESS = np.linspace(0, 1, 9)  # of each validation
GAIN = 0.02  # of the variant that ends higher
SPEED = 1.5  # of the variant that learns faster


def expected_scores(speed: float = 1.0) -> np.ndarray:
    return np.asarray(0.3 + 0.4 * (1 - np.exp(-1.5 * speed * PROGRESS)))


def generated_rows(rng: np.random.Generator, seeds: int, variants: list[np.ndarray]) -> list[Row]:
    """The rows of variants with these expected scores, compared with `expected_scores()`."""
    costs = {"rollout_step": (8 * PROGRESS).tolist(), "responses": (8192 * PROGRESS).tolist()}
    levels = rng.normal(0, 0.02, seeds)
    results = []
    for i, expected in enumerate([expected_scores(), *variants]):
        for seed, level in enumerate(levels):
            noise = rng.normal(0, 0.01) * PROGRESS + rng.normal(0, 0.01, len(PROGRESS))
            scores = (expected + level + noise).tolist()
            results.append(Result((str(i),), seed, costs | {"avg_at_4": scores}))
    return compare_results(results, Design(["variant"])).rows[1:]


def covers(mean: Mean, truth: float) -> bool:
    return mean.low <= truth <= mean.high


def measure(seeds: int, repetitions: int) -> dict[str, float]:
    """The share of the repetitions with each event."""
    rng = np.random.default_rng(0)
    events: dict[str, list[bool]] = defaultdict(list)
    better = expected_scores() + GAIN * PROGRESS
    for _ in range(repetitions):
        higher, faster = generated_rows(rng, seeds, [better, expected_scores(SPEED)])
        (metric,) = higher.scores
        events["score_covered"].append(covers(higher.scores[metric], 100 * better[-1]))
        events["difference_covered"].append(covers(higher.differences[metric], 100 * GAIN))
        if faster.cost_ratio and math.isfinite(faster.cost_ratio.low):
            events["ratio_covered"].append(covers(faster.cost_ratio, SPEED))
        equal = generated_rows(rng, seeds, [expected_scores()] * 3)
        tests = [row.differences[metric] for row in equal]
        events["equal_p_below_0.05"].append(tests[0].p < 0.05)
        events["equal_any_of_three_significant"].append(any(map(is_significant, tests)))
        ratio = equal[0].cost_ratio
        events["equal_ratio_excludes_1"].append(bool(ratio and (ratio.low > 1 or ratio.high < 1)))
    return {name: fmean(values) for name, values in events.items()}


def main(argv: list[str]) -> None:
    parser = argparse.ArgumentParser(prog="rlzoo bench comparison", description=__doc__)
    parser.add_argument("--seeds", type=int, nargs="+", default=[3, 5, 10], help="of a variant")
    parser.add_argument("--repetitions", type=int, default=1000)
    args = parser.parse_args(argv)
    shares = {}
    for seeds in args.seeds:
        shares[seeds] = measure(seeds, args.repetitions)
        print(f"{seeds} seeds:", ", ".join(f"{x} {y:.1%}" for x, y in shares[seeds].items()))
    print(json.dumps(shares))
