"""Which prompts get GVM's budgets, and what do their correct responses teach?

    python experiments/gvm_tiny/budgets.py [RUNS]

RUNS has the run directories of the study; default: outputs/gvm_tiny. It reads those of RAFT++ on
the default data, prints two tables and writes budgets.png.
"""

import argparse
import operator
import re
from pathlib import Path

import pandas as pd
from matplotlib.figure import Figure

SAMPLERS = ("uniform", "gvm", "without_norms")
STEP = re.compile(r"(-?\d+)([-+*/%])(\d+)=(-?\d+)")
OPERATIONS = {
    "+": operator.add,
    "-": operator.sub,
    "*": operator.mul,
    "/": operator.floordiv,
    "%": operator.mod,
}


def is_flawed(response: str) -> bool:
    """Whether a response has a wrong step, or guesses without any."""
    steps = STEP.findall(response)
    for left, sign, right, result in steps:
        divides_by_zero = sign in "/%" and int(right) == 0
        if divides_by_zero or OPERATIONS[sign](int(left), int(right)) != int(result):
            return True
    return not steps


def read_all(runs: Path, sampler: str, pattern: str) -> pd.DataFrame:
    """The rows of some files of all runs with a sampler, with the name of their run."""
    files = sorted(runs.glob(f"default_raft_pp_{sampler}_[0-9]/{pattern}"))
    if not files:
        raise SystemExit(f"{runs} has no runs of {sampler}. See experiments/gvm_tiny/README.md.")
    return pd.concat([pd.read_parquet(file).assign(run=file.parents[1].name) for file in files])


def correct_responses(runs: Path, sampler: str, kind: str) -> pd.DataFrame:
    """Of rollout steps (`step`) or of `pilots`."""
    responses = read_all(runs, sampler, f"rollouts/{kind}_*.parquet").query("verdict == 'right'")
    return responses.assign(flawed=responses.response.map(is_flawed))


def effective_count(weights: pd.Series) -> float:
    """The number of equal weights whose mean is as noisy (Kish's effective sample size)."""
    return float(weights.sum() ** 2 / (weights**2).sum())


def what_trains(runs: Path, sampler: str) -> dict[str, float]:
    responses = correct_responses(runs, sampler, "step")
    tokens = responses.groupby(["run", "rollout_step", "prompt_id"]).length.sum()
    return {
        "correct responses per run": len(responses) / responses.run.nunique(),
        "flawed, %": 100 * responses.flawed.mean(),
        "effective prompts per step": tokens.groupby(level=[0, 1]).agg(effective_count).mean(),
    }


def budgets_with_pilots(runs: Path) -> pd.DataFrame:
    """GVM's budget of each prompt, and whether one of its correct pilots is flawed."""
    keys = ["run", "rollout_step", "prompt_id"]
    flawed = correct_responses(runs, "gvm", "pilots").groupby(keys).flawed.any().reset_index()
    budgets = read_all(runs, "gvm", "budgets/*.parquet").merge(flawed, how="left", on=keys)
    return budgets.assign(flawed=budgets.flawed.eq(True))


def draw(budgets: pd.DataFrame, path: Path) -> None:
    figure = Figure(figsize=(6.4, 3.6), dpi=110, layout="constrained")
    axes = figure.subplots()
    labels = {False: "other prompts", True: "a correct pilot has a wrong step"}
    for flawed, prompts in budgets.groupby("flawed"):
        by_rate = prompts.groupby("accept_rate").budget
        label = f"{labels[flawed]} ({len(prompts) / len(budgets):.0%})"
        axes.plot(by_rate.mean(), "o-", label=label)
        quartiles = by_rate.quantile([0.25, 0.75]).unstack()
        axes.fill_between(quartiles.index, quartiles[0.25], quartiles[0.75], alpha=0.2)
    axes.axhline(budgets.budget.mean(), color="grey", linestyle="dashed", label="uniform budgets")
    axes.set(xlabel="pass rate of the prompt's pilots", ylabel="budget: mean and quartiles")
    axes.set_xticks(sorted(budgets.accept_rate.unique()))
    figure.legend(loc="outside upper center", ncols=3, frameon=False, fontsize="small")
    figure.savefig(path)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("runs", type=Path, nargs="?", default=Path("outputs/gvm_tiny"))
    runs = parser.parse_args().runs
    print(pd.DataFrame({name: what_trains(runs, name) for name in SAMPLERS}).T.round(1))
    budgets = budgets_with_pilots(runs)
    solved = budgets.query("accept_rate > 0").groupby("flawed")
    print(solved[["accept_rate", "grad_norm", "budget"]].mean().assign(prompts=solved.size()))
    print(f"Prompts without a correct pilot: {(budgets.accept_rate == 0).mean():.1%}")
    draw(budgets, Path(__file__).with_name("budgets.png"))


if __name__ == "__main__":
    main()
