"""A few rows of each data set, with its published columns, subsets and splits."""

import json
from pathlib import Path
from typing import NamedTuple

import yaml
from datasets import Dataset

from rlzoo_bench.families._tiny_image_models import noise
from tests.helpers.doc_pages import ROOT

SHARED = ROOT.parent / "shared" / "data"
TRAINING_ROWS = 64
FILLER = " the 1."
FILLER_TOKENS = 4
ADD = "def add(a, b):\n    return a + b"


class Benchmark(NamedTuple):
    file: str
    longest: int  # tokens of its longest question, about
    columns: str
    split: str = "train"


BENCHMARKS = {
    "HuggingFaceH4/MATH-500": Benchmark(
        "benchmarks/math500", 791, "problem solution answer subject level unique_id", "test"
    ),
    "HuggingFaceH4/aime_2024": Benchmark("benchmarks/aime24", 400, "problem solution answer"),
    "knoveleng/AMC-23": Benchmark("benchmarks/amc23", 210, "problem answer"),
    "knoveleng/Minerva-Math": Benchmark("benchmarks/minerva_math", 390, "problem solution"),
    "knoveleng/OlympiadBench": Benchmark("benchmarks/olympiad_bench", 1250, "question answer"),
}
GSM8K_TEST = Benchmark("gsm8k/test", 200, "question answer")


def generated_row(number: int, tokens: int = 0) -> dict:
    """A row with the columns of all data sets. The models guess its answer, which is 1 or 2."""
    answer = 1 + number % 2
    question = f"What is {number + answer} - {number}?" + FILLER * (tokens // FILLER_TOKENS)
    return {
        "problem": question,
        "question": question,
        "solution": f"The difference is $\\boxed{{{answer}}}$.",
        "answer": str(answer),
        "subject": "Algebra",
        "level": 1,
        "unique_id": f"test/algebra/{number}.json",
    }


def benchmark_rows(benchmark: Benchmark) -> list[dict]:
    """All real rows, or else generated ones, of which one has the length of the longest."""
    file = SHARED / f"{benchmark.file}.jsonl"
    if not file.is_file():
        return [generated_row(1000), generated_row(1001, benchmark.longest)]
    rows = [json.loads(line) for line in file.open()]
    return [{"question": row.get("problem"), "solution": row["answer"]} | row for row in rows]


def first_and_longest(benchmark: Benchmark) -> list[dict]:
    first, *others = benchmark_rows(benchmark)
    longest = max(others, key=lambda row: len(row["question"]))
    return select([first, longest], benchmark.columns)


def select(rows: list[dict], columns: str) -> list[dict]:
    return [{name: row[name] for name in columns.split()} for row in rows]


def gsm8k_row(number: int) -> dict:
    row = generated_row(number)
    return {"question": row["question"], "answer": f"Subtract them.\n#### {row['answer']}"}


def mbpp_row(number: int) -> dict:
    return {
        "task_id": number,
        "text": f"Write a function to add two numbers, such as {number} and 1.",
        "code": ADD,
        "test_list": [f"assert add({number}, {x}) == {number + x}" for x in (1, 2, 3)],
        "test_setup_code": "",
        "challenge_test_list": [],
    }


def geometry_row(number: int) -> dict:
    row = generated_row(number)
    image = noise(number, width=320, height=240)
    return {"images": [image], "problem": f"<image>{row['problem']}", "answer": row["answer"]}


def make_splits(make_row, *held_out: str) -> dict[str, list[dict]]:
    splits = {"train": [make_row(i) for i in range(TRAINING_ROWS)]}
    for index, name in enumerate(held_out):
        first = TRAINING_ROWS + 2 * index
        splits[name] = [make_row(first), make_row(first + 1)]
    return splits


def all_data_sets() -> dict[str, dict[str, dict[str, list[dict]]]]:
    """Rows by data set, subset and split."""
    # Real training data repeats questions, and has some that are too long for the recipes.
    rows = [generated_row(i) for i in range(TRAINING_ROWS)]
    rows += [rows[0] | {"answer": "3"}, generated_row(TRAINING_ROWS, tokens=1500)]
    numina = select(rows, "problem answer")
    open_rs = select([row | {"level": "Hard"} for row in rows], "problem solution answer level")
    gsm8k = make_splits(gsm8k_row) | {"test": first_and_longest(GSM8K_TEST)}
    mbpp = make_splits(mbpp_row, "test", "validation", "prompt")
    return {
        **{name: {"default": {x.split: first_and_longest(x)}} for name, x in BENCHMARKS.items()},
        "ScaleML-RLHF/numina_math": {"default": {"train": numina}},
        "ScaleML-RLHF/numina_math_15_all": {"default": {"train": numina}},
        "knoveleng/open-rs": {"default": {"train": open_rs}},
        "knoveleng/open-s1": {"default": {"train": open_rs}},
        "openai/gsm8k": {"main": gsm8k, "socratic": gsm8k},
        "google-research-datasets/mbpp": {"full": mbpp, "sanitized": mbpp},
        "hiyouga/geometry3k": {"default": make_splits(geometry_row, "validation", "test")},
    }


def write_data_set(subsets: dict[str, dict[str, list[dict]]], folder: Path) -> None:
    """Writes Parquet files, and the card that names them."""
    configs = []
    for subset, splits in subsets.items():
        directory = "data" if subset == "default" else subset
        for split, rows in splits.items():
            file = folder / directory / f"{split}-00000-of-00001.parquet"
            Dataset.from_list(rows).to_parquet(file)
        files = [{"split": split, "path": f"{directory}/{split}-*"} for split in splits]
        configs.append({"config_name": subset, "data_files": files})
    (folder / "README.md").write_text(f"---\n{yaml.safe_dump({'configs': configs})}---\n")
