"""The forecast of activations against the bytes on the simulated GPU."""

from pathlib import Path

import pytest
import torch
from lightning.pytorch.plugins import MixedPrecision

from rlzoo.memory.formulas import Setting, casts, shape_of
from rlzoo.models.gradient_checkpointing import enable_checkpointing
from rlzoo_bench.families._tiny_models import tiny_model
from tests.simulated_gpu import run_on_simulated_gpu
from tests.simulated_gpu.activations import CASES, HIGHEST, LOWEST, ratio, save_model

pytestmark = pytest.mark.slow


def check_family(family: str, cases: list[str], folder: Path) -> None:
    save_model(family, folder)
    ratios = {name: ratio(folder, CASES[name]) for name in cases}
    assert all(LOWEST <= value <= HIGHEST for value in ratios.values()), ratios


@pytest.mark.sweep("qwen3-cases0")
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


def check_casts() -> None:
    """With two tokens, nearly all that a pass allocates is as large as weights."""
    for recompute in (False, True):
        peaks = []
        forecasts = []
        for layers in (2, 6):
            model = tiny_model("llama", num_hidden_layers=layers, intermediate_size=1024)
            setting = Setting(compute_dtype="autocast", recompute=recompute)
            forecasts.append(casts(shape_of(model.config, model), setting))
            peaks.append(peak_of_pass(model.cuda().train(), recompute))
        layer = forecasts[-1] / (1 if recompute else layers)
        assert peaks[1] - peaks[0] == pytest.approx(forecasts[1] - forecasts[0], abs=0.5 * layer)


def peak_of_pass(model: torch.nn.Module, recompute: bool) -> int:
    if recompute:
        enable_checkpointing(model)
    for weight in model.parameters():
        weight.grad = torch.zeros_like(weight)
    before = torch.cuda.memory_allocated()
    torch.cuda.reset_peak_memory_stats()
    with MixedPrecision("bf16-mixed", "cuda").forward_context():
        loss = model(torch.tensor([[3, 4]], device="cuda"), use_cache=False).logits.sum()
        with torch.autocast("cuda", enabled=False):
            loss.backward()
    return torch.cuda.max_memory_allocated() - before


def test_autocast_copies_grow_with_layers_only_without_checkpointing():
    run_on_simulated_gpu(check_casts)
