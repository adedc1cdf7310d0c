"""A plain Trainer in bf16-mixed on a GPU, where autocast changes more operations than on a CPU."""

import pytest
import torch

from rlzoo.engines.transformers.engine import TransformersEngine
from tests.lightning_table.programs import fit, make_data
from tests.simulated_gpu import run_on_simulated_gpu

pytestmark = pytest.mark.slow


def fit_then_validate(folder):
    dtypes = []
    wake = TransformersEngine.wake

    def wake_with_a_rotary_table(engine):
        """As vLLM computes it at its start."""
        positions = torch.arange(512.0, device="cuda")
        dtypes.append(torch.einsum("i,j->ij", positions, positions[:4]).dtype)
        wake(engine)

    TransformersEngine.wake = wake_with_a_rotary_table  # in a process of its own
    data = make_data(engine="transformers", max_response_tokens=4)
    gpu = {"accelerator": "cuda", "devices": 1, "precision": "bf16-mixed"}
    trainer = fit(folder, data=data, **gpu, max_steps=2)
    assert trainer.strategy.root_device.type == "cuda"
    woken_in_fit = len(dtypes)
    (metrics,) = trainer.validate(trainer.lightning_module, datamodule=data, verbose=False)
    assert 0 < woken_in_fit < len(dtypes) and set(dtypes) == {torch.float32}
    assert metrics["val/length"] == 4


def test_engine_starts_outside_of_autocast(tmp_path):
    run_on_simulated_gpu(fit_then_validate, tmp_path)
