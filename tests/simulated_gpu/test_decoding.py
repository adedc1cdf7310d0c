"""The kernels that engine=transformers and the head take on a GPU, and a GPU that is too small."""

import copy
from functools import partial
from pathlib import Path
from unittest import mock

import pytest
import torch

from rlzoo.engines.base import Request, SamplingParams
from rlzoo.engines.transformers.engine import TransformersEngine
from rlzoo.errors import UserError
from rlzoo.memory.formulas import Setting, shape_of
from rlzoo.memory.inputs import decoder_memory
from rlzoo_bench.families._tiny_models import tiny_model
from rlzoo_bench.gpu._gpu_kernels import decoding_attention, head_sums, state_decoding
from rlzoo_bench.gpu._gpu_workspace import SMALL, ItemReport, Workspace, save_policy
from tests.conftest import make_tiny_model
from tests.engines.transformers.state_models import make_policy
from tests.simulated_gpu import run_on_simulated_gpu
from tests.simulated_gpu.memory import set_capacity

pytestmark = pytest.mark.slow


def test_items_of_gpu_check_pass(tmp_path):
    save_policy(SMALL, tmp_path / "policy", "cpu")
    run_on_simulated_gpu(check_items, tmp_path)


def check_items(folder: Path) -> None:
    workspace = Workspace(folder / "item", gpus=1, small=True)
    for item in (decoding_attention, state_decoding, head_sums):
        report = ItemReport()
        item(workspace, report)
        assert report.figures and not report.wrong, report
    with mock.patch("torch.cuda.get_device_capability", return_value=(7, 5)):
        head_sums(workspace, report)  # such a GPU has no such product of bfloat16, and rounds
    assert len(report.wrong) == 3 and all("bfloat16" in text for text in report.wrong)


@pytest.mark.sweep("qwen2")
@pytest.mark.parametrize("family", ["qwen2", "qwen3_5_text"])
def test_small_gpu_generates_the_same_responses(family):
    run_on_simulated_gpu(check_small_gpu, family)


def check_small_gpu(family: str) -> None:
    policy = make_tiny_model() if family == "qwen2" else make_policy(family)
    engine = TransformersEngine(partial(copy.deepcopy, policy), [0], 1, max_rows=16)
    engine.version = 0
    wanted = [Request(tuple(range(3, 9 + i)), (*range(4 * i, 4 * i + 4),)) for i in range(4)]
    generate = partial(engine.generate, wanted, SamplingParams(max_response_tokens=4), 0)
    weights = torch.cuda.memory_allocated()
    torch.cuda.reset_peak_memory_stats()
    expected = [r.token_ids.tolist() for group in generate() for r in group]
    set_capacity(weights + 0.6 * (torch.cuda.max_memory_allocated() - weights))
    assert [r.token_ids.tolist() for group in generate() for r in group] == expected
    assert 1 < engine.max_rows < 16
    set_capacity(weights + 1000)
    with pytest.raises(UserError, match="single response"):
        generate()


def test_forecast_covers_the_states_of_a_row():
    run_on_simulated_gpu(check_forecast)


def check_forecast() -> None:
    """With states of Qwen3.5's real size, which outweigh the keys and values."""
    layers = [*3 * ["linear_attention"], "full_attention"]
    policy = tiny_model("qwen3_5_text", num_hidden_layers=4, layer_types=layers)
    engine = TransformersEngine(partial(copy.deepcopy, policy), [-1], 1)
    engine.version = 0
    peaks = []
    for num_rows in (8, 16):
        torch.cuda.reset_peak_memory_stats()
        engine.generate([Request((3, 4), (*range(num_rows),))], SamplingParams(1.0, 2), 0)
        peaks.append(torch.cuda.max_memory_allocated())
    forecast = decoder_memory(shape_of(policy.config, policy), Setting(), longest=4).row
    assert 0.4 < (peaks[1] - peaks[0]) / 8 / forecast <= 1, (peaks, forecast)
