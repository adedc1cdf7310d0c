"""Reads the recorded inputs and results of data/."""

import json
from functools import cache
from pathlib import Path

import numpy as np
import torch
from torch import Tensor

MAX_LENGTH = 20


@cache
def stored(name: str) -> dict[str, Tensor]:
    with np.load(Path(__file__).with_name("data") / f"{name}.npz") as arrays:
        return {key: torch.from_numpy(arrays[key]) for key in arrays.files if key != "header"}


def header(name: str) -> dict:
    with np.load(Path(__file__).with_name("data") / f"{name}.npz") as arrays:
        return json.loads(str(arrays["header"]))


def given(name: str) -> Tensor:
    return stored("inputs")[name]


def on_responses(values: Tensor) -> Tensor:
    """[tokens]: what stands at response tokens; peers differ in what they leave elsewhere."""
    return values[given("mask")]


def averaging(aggregation: str) -> tuple[Tensor, float]:
    """([N, T] float64 token weights, divisor) as docs/formulas.md 2 defines the aggregation."""
    mask = given("mask").double()
    rows, lengths = len(mask), mask.sum(-1, keepdim=True)
    return {
        "token_mean": (mask, float(mask.sum())),
        "seq_mean_token_mean": (mask / lengths, rows),
        "seq_mean_token_sum": (mask, rows),
        "fixed_length": (mask, rows * MAX_LENGTH),
    }[aggregation]
