"""One sampler beside another, on some seeds and over several cells of the study.

    python experiments/allocation/pairs.py auto uniform [--seeds 5-9] [--only 'default, *']

It prints the table of both, then their difference over all pairs of runs with its 95% interval.
"""

import argparse
from dataclasses import replace
from fnmatch import fnmatch
from pathlib import Path

from rlzoo.cli.study import parse_seeds
from rlzoo.report.comparison.folders import Folder, read_folders
from rlzoo.report.comparison.formats import format_comparison
from rlzoo.report.comparison.means import difference_over_seeds, pair_seeds
from rlzoo.report.comparison.table import compare_results


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("name")
    parser.add_argument("other")
    parser.add_argument("--seeds", default="0-99", help="0-4, or 5-9")
    parser.add_argument("--only", default="[!n]*", help="REGIME, ALGORITHM; all but narrow")
    args = parser.parse_args()
    results, design = read_folders([Folder(Path(__file__).parent)])
    selected = [
        result
        for result in results
        if result.seed in parse_seeds(args.seeds)
        and result.labels[-1] in (args.name, args.other)
        and fnmatch(", ".join(result.labels[:-1]), args.only)
    ]
    comparison = compare_results(selected, replace(design, reference=args.other))
    print(format_comparison(comparison, "markdown"))
    scores = {row.labels: row.values(comparison.metrics[0]) for row in comparison.rows}
    pairs = []
    for (*cell, sampler), by_seed in scores.items():
        if sampler == args.name:
            pairs += pair_seeds(by_seed, scores.get((*cell, args.other), {}))
    mean = difference_over_seeds(pairs)
    print(f"All {mean.size} pairs: {mean.value:+.1f} points ({mean.low:.1f} to {mean.high:.1f})")


if __name__ == "__main__":
    main()
