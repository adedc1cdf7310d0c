"""How the answers to held-out questions changed: in form, and in what they say.

    python experiments/real_model/learnt.py [outputs/real_model]

Of the stored responses of each run's first and last validation: the share that the verifier calls
correct, the share that is a number and no more, as the prompt asks, and the share that is both.
"""

from __future__ import annotations

import re
import sys
from pathlib import Path

import pandas as pd

from rlzoo.evaluation.tables import markdown_table

NUMBER = re.compile(r"\s*\$?-?[\d,]+(?:\.\d+)?\s*(?:<\|im_end\|>)?\s*")


def shares(files: list[Path]) -> list[str]:
    table = pd.concat([pd.read_parquet(file) for file in files])
    is_correct = table["verdict"] == "right"
    is_number = table["response"].map(lambda text: bool(NUMBER.fullmatch(text)))
    found = (is_correct, is_number, is_correct & is_number)
    return [str(len(table)), *(f"{column.mean():.1%}" for column in found)]


def main(folder: Path) -> None:
    runs = [sorted(run.glob("step_*.parquet")) for run in sorted(folder.glob("*/validation"))]
    rows = [["validation", "responses", "correct", "a number alone", "both"]]
    rows += [[name, *shares([run[i] for run in runs])] for name, i in (("first", 0), ("last", -1))]
    print(markdown_table(rows))


if __name__ == "__main__":
    main(Path(*sys.argv[1:] or ["outputs/real_model"]))
