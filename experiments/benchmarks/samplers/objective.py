"""What a run's algorithm and sampler really optimised: the weight of a prompt, by its rate p.

The expected gradient of a prompt is omega(p) times that of its rate, whatever the budgets
(docs/formulas.md 9.5); omega is relative here, 1 on average over the prompts. Predicted is omega of
the algorithm where every prompt had as many responses. Writes `objective.png` beside the rollouts
that it read. The last line is JSON with `rates`, `prompts`, `weights`, `low`, `high`, `predicted`.
"""

import argparse
import json
from pathlib import Path

from rlzoo.errors import UserError
from rlzoo.evaluation.report.objective import objective, plot_objective


def main(argv: list[str]) -> None:
    parser = argparse.ArgumentParser(prog="rlzoo bench objective")
    parser.add_argument("run_dir", type=Path, help="with rollouts/ and config.yaml")
    args = parser.parse_args(argv)
    if not (args.run_dir / "config.yaml").is_file():
        raise UserError(f"{args.run_dir} is no run directory: it has no config.yaml.")
    result = objective(args.run_dir)
    plot_objective(args.run_dir, result)
    columns = {name: None if x is None else x.tolist() for name, x in result._asdict().items()}
    print(f"{'p':>5}{'prompts':>10}{'weight':>9}{'95% interval':>16}{'predicted':>11}")
    for i, rate in enumerate(result.rates.tolist()):
        interval = f"{result.low[i]:.2f} to {result.high[i]:.2f}"
        predicted = "-" if result.predicted is None else f"{result.predicted[i]:.2f}"
        shown = f"{rate:>5.2f}{result.prompts[i]:>10.1%}{result.weights[i]:>9.2f}"
        print(f"{shown}{interval:>16}{predicted:>11}")
    print(json.dumps({n: x if x is None else [round(v, 4) for v in x] for n, x in columns.items()}))
