"""The notes of examples/agent.py with a slow tool, with and without `max_staleness`.

python -m experiments.agents.slow_notes [--staleness 0 3] [--seeds 0 1 2]
"""

import argparse
import random
import time

from openai import OpenAI

from examples.agent import solve
from experiments.agents.notes import train_notes
from experiments.agents.results import add_result, validations

REPORTED_STEPS = (8, 12, 16, 20, 24)


def solve_slowly(client: OpenAI, question: str, answer: str) -> float:
    """Waits before each call for half of a log-normal time: median 1 s, sigma 1.2, at most 15 s."""
    seconds = min(15.0, random.SystemRandom().lognormvariate(0.0, 1.2))
    create = client.chat.completions.create

    def create_later(**request: object) -> object:
        time.sleep(seconds / 2)
        return create(**request)

    client.chat.completions.create = create_later
    return solve(client, question, answer)


def train(staleness: int, seed: int) -> None:
    name = f"slow-notes-{staleness}-{seed}"
    settings = {"sampler": "uniform", "engine": "transformers", "max_staleness": staleness}
    run = train_notes(name, seed, agent=solve_slowly, **settings)
    scores = validations(run, "val/avg_at_4")
    table = run.metrics.set_index("rollout_step")
    validating = table.filter(regex="^time/.*/val$").loc[1:].sum(axis=1).cumsum()
    seconds = table["time/seconds"].loc[1:] - table["time/seconds"].loc[0] - validating
    accuracy = table["accept_rate"].rolling(4).mean()
    row = {"max_staleness": staleness, "seed": seed, "start": scores[0], "end": scores[-1]}
    row["idle_share"] = round(table["time/idle_share"].mean(), 2)
    for step in REPORTED_STEPS:
        row[f"seconds_{step}"] = round(seconds[step])
        row[f"accuracy_{step}"] = round(accuracy[step], 3)
    add_result("slow_notes", row)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--staleness", type=int, nargs="+", default=[0, 3])
    parser.add_argument("--seeds", type=int, nargs="+", default=[0, 1, 2])
    args = parser.parse_args()
    for seed in args.seeds:
        for staleness in args.staleness:
            train(staleness, seed)
