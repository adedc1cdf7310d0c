"""Compares the held-out texts of all runs, of rlzoo and of TRL.

    python experiments/sentiment/compare.py [outputs/sentiment]

Writes `held_out.csv` with a row for each run and evaluation, `steps.csv` with reward, KL and
entropy of each step, and `figure.png`. Both files keep the rows of runs that are not in the folder.
Prints a table of the last evaluations:

- reward: mean probability of POSITIVE.
- very positive: share of responses with a probability above 0.99.
- distinct: share of different pairs of words among all pairs in the responses; repeated praise
  lowers it.
- logprob: mean log-prob of a token of the responses under the initial GPT-2, nats. Praise that it
  would write itself raises it, and text that nobody writes lowers it.
"""

import sys
from itertools import pairwise
from pathlib import Path
from typing import Any

import pandas as pd
import torch
from matplotlib.figure import Figure
from transformers import AutoModelForCausalLM, AutoTokenizer

from experiments.sentiment.held_out import GPT2
from rlzoo.evaluation.tables import markdown_table

HERE = Path(__file__).parent
RESPONSES_PER_STEP = 16
VERY_POSITIVE = 0.99
COLUMNS = ("reward", "very positive", "distinct", "logprob")
NAMES = {  # of the folders of runs
    "kl": "rlzoo, KL penalty",
    "auto": "rlzoo, KL penalty, sampler=auto",
    "trl": "TRL, KL penalty",
    "trl_defaults": "TRL with dropout and padding",
    "threshold": "rlzoo, 1 above 0.99, else 0",
    "rare": "rlzoo, 1 above 0.9998, else 0",
    "continuous": "rlzoo, no KL penalty",
    "continuous_long": "rlzoo, no KL penalty, 60 steps",
    "kl_long": "rlzoo, KL penalty, 60 steps",
}
PANELS = (  # column, title, variants
    ("reward", "mean reward on held-out prompts", ("kl", "trl")),
    ("kl", "KL to the initial policy, nats a token", ("kl", "trl")),
    ("distinct", "share of distinct pairs of words", ("kl_long", "continuous_long")),
)


def distinct_pairs(responses: list[str]) -> float:
    """The share of different pairs of adjacent words among all pairs."""
    pairs = [pair for text in responses for pair in pairwise(text.lower().split())]
    return len({*pairs}) / len(pairs)


@torch.no_grad()
def mean_logprob(model: Any, tokenizer: Any, texts: pd.DataFrame) -> float:
    """Of a token of the responses, given their prompts."""
    starts, ends = (tokenizer(texts[name].tolist()).input_ids for name in ("prompt", "response"))
    rows = [torch.tensor(start + end) for start, end in zip(starts, ends, strict=True)]
    ids = torch.nn.utils.rnn.pad_sequence(rows, batch_first=True)
    chosen = model(ids).logits[:, :-1].log_softmax(-1).gather(-1, ids[:, 1:, None])[..., 0]
    parts = zip(chosen, starts, rows, strict=True)
    return float(torch.cat([x[len(start) - 1 : len(row) - 1] for x, start, row in parts]).mean())


def read_texts(runs: Path) -> pd.DataFrame:
    """All held-out responses, with the variant and seed of their run."""
    tables = []
    for path in sorted(runs.glob("*/held_out.jsonl")):
        variant, _, seed = path.parent.name.rpartition("_")
        table = pd.read_json(path, lines=True)
        tables.append(table.assign(variant=variant, seed=int(seed)))
    return pd.concat(tables, ignore_index=True)


def measure(texts: pd.DataFrame) -> pd.DataFrame:
    """A row for each run and evaluation. `logprob` is of one response to each prompt, and only of
    the first and last evaluation, since it takes a while."""
    tokenizer = AutoTokenizer.from_pretrained(GPT2)
    model = AutoModelForCausalLM.from_pretrained(GPT2).eval()
    rows = []
    for (variant, seed), run in texts.groupby(["variant", "seed"]):
        for step, group in run.groupby("step"):
            row = {"variant": variant, "seed": seed, "responses": RESPONSES_PER_STEP * int(step)}
            row["reward"] = group["reward"].mean()
            row["very positive"] = (group["reward"] > VERY_POSITIVE).mean()
            row["distinct"] = distinct_pairs(group["response"].tolist())
            if step in (0, run["step"].max()):
                row["logprob"] = mean_logprob(model, tokenizer, group.drop_duplicates("prompt"))
            rows.append(row)
    return pd.DataFrame(rows)


def plot(evaluations: pd.DataFrame, steps: pd.DataFrame) -> Figure:
    """Means and ranges of seeds against responses."""
    figure = Figure(figsize=(13, 4), layout="constrained")
    for axes, (column, label, variants) in zip(figure.subplots(1, 3), PANELS, strict=True):
        table = steps[steps["kl"] > 0] if column == "kl" else evaluations
        for i, variant in enumerate(variants):
            runs = table[table["variant"] == variant].groupby("responses")[column]
            low, mean, high = runs.min(), runs.mean(), runs.max()
            axes.plot(mean.index, mean, f"C{i}", marker="o", markersize=3, label=NAMES[variant])
            axes.fill_between(mean.index, low, high, color=f"C{i}", alpha=0.15, linewidth=0)
        axes.set(xlabel="responses", title=label, yscale="log" if column == "kl" else "linear")
        axes.grid(alpha=0.3)
        axes.legend(fontsize="small")
    return figure


def read_steps(runs: Path) -> pd.DataFrame:
    """Reward, KL to the initial policy (if it is in the loss) and entropy (of rlzoo) by step."""
    tables = []
    for path in sorted(runs.glob("*/metrics.csv")):
        metrics = pd.read_csv(path).dropna(subset="reward")
        variant, _, seed = path.parent.name.rpartition("_")
        columns = {
            "variant": variant,
            "seed": int(seed),
            "responses": RESPONSES_PER_STEP * metrics["rollout_step"],
            "reward": metrics["reward"],
            "kl": metrics.get("ref_kl", float("nan")),
            "entropy": metrics.get("entropy", float("nan")),
        }
        tables.append(pd.DataFrame(columns))
    return pd.concat(tables, ignore_index=True)


def summary(evaluations: pd.DataFrame) -> str:
    """Means over seeds at the start and at the last evaluation, with the lowest and highest."""
    is_start = evaluations["responses"] == 0
    groups = {"initial GPT-2": evaluations[is_start].drop_duplicates("seed")}
    for variant, name in NAMES.items():
        runs = evaluations[(evaluations["variant"] == variant) & ~is_start]
        groups[name] = runs.groupby("seed").last()
    table = [["", "seeds", "responses", *COLUMNS]]
    for name, runs in groups.items():
        if len(runs):
            values = [runs[column].dropna() for column in COLUMNS]
            cells = [f"{x.mean():.2f} ({x.min():.2f} to {x.max():.2f})" for x in values]
            cells = cells if len(runs) > 1 else [f"{x.mean():.2f}" for x in values]
            table.append([name, str(len(runs)), str(runs["responses"].max()), *cells])
    return markdown_table(table)


def update(file: Path, rows: pd.DataFrame) -> pd.DataFrame:
    """Replaces the rows of these runs in a file; returns all of its rows."""
    run = ["variant", "seed"]
    earlier = pd.read_csv(file)
    is_new = earlier.set_index(run).index.isin(rows.set_index(run).index)
    table = pd.concat([earlier[~is_new], rows]).sort_values(run, kind="stable", ignore_index=True)
    table.to_csv(file, index=False, float_format="%.4f")
    return table


def main(runs: Path) -> None:
    evaluations = update(HERE / "held_out.csv", measure(read_texts(runs)))
    steps = update(HERE / "steps.csv", read_steps(runs))
    is_start = evaluations["responses"] == 0  # of rlzoo's runs; all begin with the same policy
    start = evaluations[is_start].drop_duplicates("seed")
    starts = [start.assign(variant=name) for name in steps["variant"].unique()]
    plot(pd.concat([*starts, evaluations[~is_start]]), steps).savefig(HERE / "figure.png", dpi=110)
    print(summary(evaluations))


if __name__ == "__main__":
    main(Path(*sys.argv[1:] or ["outputs/sentiment"]))
