"""Helper functions for the study scripts of old releases. Their results are unchanged.

`cost_ratios` counts a run that misses the target with its whole cost, or with the baseline's if
that is higher. Use `rlzoo.compare` instead.
"""

from collections import defaultdict
from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np
from scipy.optimize import isotonic_regression

# Runs are compared by their cost to reach a target score. That score is the mean of the baseline's
# last `LAST` validation scores.
LAST = 3
Curve = tuple[list[float], list[float]]  # (validation scores, cost at each validation)


def markdown(rows: Sequence[Sequence[str]]) -> str:
    head, *body = (f"| {' | '.join(row)} |" for row in rows)
    return "\n".join([head, "|---" * len(rows[0]) + "|", *body, ""])


def curves_by_variant(
    points: Sequence[Mapping[str, Any]], axes: Sequence[str], k: int | None, cost: str
) -> dict[tuple[str, ...], dict[str, Curve]]:
    """Groups the rows of `curves.csv` into curves, by variant and seed."""
    curves: dict[tuple[str, ...], dict[str, Curve]] = defaultdict(dict)
    for point in points:
        seeds = curves[tuple(point[axis] for axis in axes)]
        scores, costs = seeds.setdefault(str(point["seed"]), ([], []))
        scores.append(float(point["reward" if k is None else f"avg_at_{k}"]))
        costs.append(float(point[cost]))
    return curves


def cost_ratios(
    baseline: Mapping[str, Curve], variant: Mapping[str, Curve]
) -> tuple[list[float], int]:
    """Returns baseline cost / variant cost for each seed that both were run with.

    The cost is what a run needs to reach the baseline's final score. The second result is the
    number of the variant's runs that reach that score.
    """
    target = float(np.mean([np.mean(scores[-LAST:]) for scores, _ in baseline.values()]))
    ratios = []
    num_reached = 0
    for seed in sorted(baseline.keys() & variant.keys()):
        total = baseline[seed][1][-1]
        baseline_cost = crossing(*baseline[seed], target) or total
        variant_cost = crossing(*variant[seed], target)
        num_reached += variant_cost is not None
        if variant_cost is None:
            variant_cost = max(total, variant[seed][1][-1])
        ratios.append(baseline_cost / (variant_cost or baseline_cost))
    return ratios, num_reached


def crossing(scores: list[float], costs: list[float], target: float) -> float | None:
    rising = isotonic_regression(scores).x
    if rising[-1] < target:
        return None
    i = int(np.searchsorted(rising, target))
    return float(np.interp(target, rising[i - 1 : i + 1], costs[i - 1 : i + 1]) if i else costs[0])
