"""The forecast of activations against the bytes on the simulated GPU."""

from pathlib import Path

import pytest

from tests.simulated_gpu import run_on_simulated_gpu
from tests.simulated_gpu.activations import CASES, HIGHEST, LOWEST, ratio, save_model


def check_family(family: str, cases: list[str], folder: Path) -> None:
    save_model(family, folder)
    ratios = {name: ratio(folder, CASES[name]) for name in cases}
    assert all(LOWEST <= value <= HIGHEST for value in ratios.values()), ratios


@pytest.mark.quick("qwen3-")
@pytest.mark.parametrize(
    ("family", "cases"),
    [
        ("qwen3", ["full"]),
        ("llama", ["lora", "qlora", "full_checkpointing", "float32", "half"]),
        ("gpt2", ["full"]),  # whose activation autocast computes in float32
        ("gpt_oss", ["full"]),  # experts, and a weight for each pair of tokens
        ("lfm2", ["lora_checkpointing"]),  # convolutions, and padded rows
    ],
)
def test_forecast_has_the_activations_of_a_gpu(family, cases, tmp_path):
    run_on_simulated_gpu(check_family, family, cases, tmp_path)
