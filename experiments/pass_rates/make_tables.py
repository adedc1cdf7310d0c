"""Makes the study's three tables from the files that their authors have published.

    python -m experiments.pass_rates.make_tables FOLDER

FOLDER has the clones that README.md names, and gets the tables.
"""

import argparse
import json
from pathlib import Path

import numpy as np
import pandas as pd
from scipy.optimize import brentq

from experiments.pass_rates.replay import TOKENIZER
from rlzoo.models.tokenizer import load_tokenizer

INSTRUCTION = r" Let's think step by step and output the final answer within \boxed{}."
SAMPLE_SIZE = 16384


def deepscaler_7b(clone: Path) -> pd.DataFrame:
    """Samples questions with the difficulties of the whole data set, in 11 bands.

    The authors have published only five subsets, each with its own mix of difficulties.
    """
    files = sorted(clone.glob("verl/data/deepscaler_*_train.parquet"))
    rows = pd.concat(read_verl_file(file).assign(subset=file.name) for file in files)
    rows = rows[rows.groupby("question").difficulty.transform("nunique") == 1]
    bands = [band for _, band in rows.groupby(rows.difficulty // 10)]
    sizes = np.array([estimate_size(band) for band in bands])
    bounds = np.rint(SAMPLE_SIZE * sizes.cumsum() / sizes.sum()).astype(int)
    sample = pd.concat(
        band.drop_duplicates("question").sample(count, random_state=0)
        for band, count in zip(bands, np.diff(bounds, prepend=0), strict=True)
    )
    correct = (128 * (1 - sample.difficulty / 100)).round().astype(int)
    return sample[["question"]].assign(correct=correct, responses=128)


def estimate_size(band: pd.DataFrame) -> float:
    """Estimates a band's questions in the whole data set, from the overlap of the subsets."""
    subset_sizes = band.groupby("subset").question.nunique().to_numpy()
    num_distinct = band.question.nunique()

    def surplus(size: float) -> float:
        return size * (1 - np.prod(1 - subset_sizes / size)) - num_distinct

    return num_distinct if surplus(num_distinct) >= 0 else brentq(surplus, num_distinct, 1e6)


def read_verl_file(file: Path) -> pd.DataFrame:
    """Returns the questions without their instruction, and the fields of `extra_info`."""
    rows = pd.read_parquet(file)
    questions = [prompt[0]["content"].removesuffix(INSTRUCTION) for prompt in rows.prompt]
    return pd.DataFrame([*rows.extra_info]).assign(question=questions)


def deepscaler_run(clone: Path) -> pd.DataFrame:
    """Takes a question's n-th visit as the n-th pass, since the source has no steps."""
    rows = read_verl_file(clone / "data/train/one_shot_rlvr/dsr_sub.parquet")
    accuracies = json.loads((clone / "data/acc_step_500.json").read_text("utf-8"))
    correct = [[round(8 * x) for x in accuracies[str(index)]] for index in rows["index"]]
    return rows[["question"]].assign(correct=correct, responses=8)


def reasoning_gym(clone: Path) -> pd.DataFrame:
    """Counts a response as correct if it has the full score."""
    tokenizer = load_tokenizer(TOKENIZER)
    rows = []
    for file in sorted(clone.glob("*/inter-generalisation/inter_original_to_*/*.json")):
        categories = json.loads(file.read_text("utf-8"))["categories"]
        for task in (task for category in categories for task in category["datasets"]):
            for result in task["results"]:
                responses = result["completions"]
                texts = [response["full_model_response"] for response in responses]
                row = {"question": result["question"], "task": task["name"]}
                row["correct"] = [response["score"] == 1 for response in responses]
                row["lengths"] = [*map(len, tokenizer(texts, verbose=False).input_ids)]
                rows.append(row)
    return pd.DataFrame(rows).drop_duplicates("question")


TABLES = {
    "deepscaler_7b": ("verl", deepscaler_7b),
    "deepscaler_run_1.5b": ("One-Shot-RLVR", deepscaler_run),
    "reasoning_gym_3b": ("reasoning-gym-eval", reasoning_gym),
}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("folder", type=Path)
    folder = parser.parse_args().folder
    for name, (clone, make_table) in TABLES.items():
        if not (folder / clone).is_dir():
            parser.error(f"{folder / clone} is missing. README.md has the commands that clone it.")
        table = make_table(folder / clone)
        table.to_parquet(folder / f"{name}.parquet", index=False)
        print(f"{name}.parquet: {len(table):,} questions")


if __name__ == "__main__":
    main()
