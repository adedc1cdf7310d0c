"""The simulated GPU rounds by the shape of a product, and no check takes that for a fault."""

from unittest import mock

import pytest
import torch

from tests.simulated_gpu import run_on_simulated_gpu
from tests.simulated_gpu.products import gpu_rounding
from tests.simulated_gpu.rounded_runs import FORMATS, Paths, find_problem, train_one_step
from tests.simulated_gpu.short_runs import short_rows

pytestmark = pytest.mark.slow


def test_products_round_by_shape_and_format():
    run_on_simulated_gpu(check_products, "cuda")
    with gpu_rounding():
        check_products("cpu")


def check_products(device):
    torch.manual_seed(0)
    formats = [  # with bounds of the relative error
        (torch.float32, "high", 1e-4, 1e-3),
        (torch.float32, "highest", 1e-8, 1e-6),
        (torch.bfloat16, "highest", 1e-3, 1e-2),
    ]
    for dtype, precision, low, high in formats:
        torch.set_float32_matmul_precision(precision)
        rows, weight = torch.randn(2, 32, 96).to(device, dtype)
        result = rows @ weight.T
        assert torch.equal(result, rows @ weight.T)
        assert not torch.equal(result[:16], rows[:16] @ weight.T)
        exact = rows.double() @ weight.T.double()
        assert low < (result - exact).norm() / exact.norm() < high


@pytest.mark.sweep("bf16-mixed")
@pytest.mark.parametrize("number_format", FORMATS)
@pytest.mark.heavy
def test_pretrained_model_trains_with_all_fast_paths(number_format):
    run_on_simulated_gpu(train_pretrained, number_format)


def train_pretrained(number_format):
    if number_format == "tf32":
        torch.set_float32_matmul_precision("high")
    lora = {"r": 4} if number_format == "bfloat16" else None
    model = "HuggingFaceTB/SmolLM2-135M-Instruct"
    with (  # 640 tokens would take minutes, and so would the largest microbatch
        short_rows(),
        mock.patch("rlzoo.loop.lightning.rehearse"),
    ):
        assert train_one_step(model, number_format, "gpu", lora=lora) == Paths()


@pytest.mark.sweep("qwen3_moe-bf16-mixed")
@pytest.mark.parametrize("number_format", FORMATS)
@pytest.mark.parametrize("family", ["qwen3_moe", "gemma4_text", "apertus", "mamba", "xglm", "bert"])
def test_family_takes_the_paths_of_the_table(family, number_format, tmp_path):
    assert find_problem(family, number_format, tmp_path) is None
