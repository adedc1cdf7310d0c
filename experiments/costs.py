"""The tables of hours in experiments/{minimalist,gvm,open_rs}/README.md: what `plan=` says.

    python experiments/costs.py minimalist

A cell is the plan's range for responses of half the maximum length.
"""

import sys
from typing import NamedTuple

import hydra

from rlzoo.cli.plan import plan_run
from rlzoo.cli.plan_tables import format_hours
from rlzoo.utils.conf_folder import conf_dir


class Column(NamedTuple):
    title: str
    model: str  # behind a recipe's name
    gpu: str  # plan=


QWEN_7B = Column("Qwen2.5-Math-7B", "_qwen25_math_7b", "h100")
QWEN_1_5B = Column("Qwen2.5-Math-1.5B", "_qwen25_math_15b", "h100")
LLAMA_3B = Column("Llama-3.2-3B-Instruct", "_llama32_3b", "h100")
TABLES = {
    "minimalist": (
        ["raft", "raft_pp", "iterative_dpo", "reinforce", "grpo", "ppo", "reinforce_rej"],
        [QWEN_7B, LLAMA_3B, QWEN_1_5B],
    ),
    "gvm": (
        ["raft_pp_uniform", "raft_pp_gvm", "grpo_uniform", "grpo_gvm"],
        [QWEN_7B, QWEN_1_5B],
    ),
    "open_rs": (
        ["exp1", "exp2", "exp3", "exp3_corrected"],
        [Column("4 A40", "", "a40"), Column("4 H100", "", "h100")],
    ),
}


def row(paper: str, recipe: str) -> str:
    """A line of markdown: the recipe, and its hours in each column."""
    cells = [f"`{recipe}`"]
    for column in TABLES[paper][1]:
        choices = [f"experiment={paper}/{recipe}{column.model}", f"plan={column.gpu}"]
        with hydra.initialize_config_dir(version_base="1.3", config_dir=str(conf_dir())):
            cfg = hydra.compose("train", overrides=["run_dir=unused", *choices])
            (hours,) = plan_run(cfg, mean_lengths=(0.5,)).hours
        cells.append(format_hours(hours))
    return f"| {' | '.join(cells)} |"


if __name__ == "__main__":
    recipes, columns = TABLES[sys.argv[1]]
    print(f"| hours | {' | '.join(column.title for column in columns)} |")
    print("|---" * (1 + len(columns)) + "|")
    for recipe in recipes:
        print(row(sys.argv[1], recipe))
