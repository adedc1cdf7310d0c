"""Accuracy against decoding steps in runs of experiments/letter_counting/muon.sh.

    python experiments/partial_rollouts/progress.py RUN RUN ... > progress.csv

A row covers the rollout steps between two validations. No prompt trains twice in these runs, so the
accuracy of the sampled training responses is on new prompts. Its 95% interval is over prompts.
"""

import argparse
from pathlib import Path

import pandas as pd

GREEDY = "val/letter_counting/avg_at_1"


def progress(run_dir: Path) -> pd.DataFrame:
    metrics = pd.read_csv(run_dir / "metrics.csv").dropna(subset=GREEDY)
    responses = pd.concat(map(pd.read_parquet, run_dir.glob("rollouts/step_*.parquet")))
    responses["percent"] = 100 * (responses.verdict == "right")
    rows = []
    for first, (_, last) in zip(metrics.rollout_step, metrics.iloc[1:].iterrows(), strict=False):
        in_window = responses.rollout_step.between(first, last.rollout_step, inclusive="left")
        by_prompt = responses[in_window].groupby("prompt_id").percent.mean()
        rows.append(
            {
                "run": run_dir.name,
                "rollout_step": int(last.rollout_step),
                "decoding_steps": int(last.decoding_steps),
                "prompts": len(by_prompt),
                "sampled": by_prompt.mean(),
                "half_interval": 1.96 * by_prompt.sem(),
                "greedy": 100 * last[GREEDY],
            }
        )
    return pd.DataFrame(rows)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("runs", type=Path, nargs="+")
    table = pd.concat(map(progress, parser.parse_args().runs))
    print(table.round(1).to_csv(index=False), end="")


if __name__ == "__main__":
    main()
