"""The comparison of engine and trainer leaves its arithmetic to the GPU."""

import pytest
import torch

from rlzoo.engines.diagnosis.causes import fit_temperature, token_logprobs
from tests.simulated_gpu import run_on_simulated_gpu
from tests.simulated_gpu.waits import counting_waits, synchronizations

pytestmark = pytest.mark.slow


def test_a_fit_waits_for_the_gpu_once():
    run_on_simulated_gpu(check_fit)


def check_fit() -> None:
    logits = torch.randn(90, 40, device="cuda")
    tokens = torch.arange(90, device="cuda") % 40
    logprobs = token_logprobs(logits / 3, tokens)
    with counting_waits():
        temperature = fit_temperature(logits, tokens, logprobs)
    assert synchronizations.total() == 1, synchronizations
    assert temperature == pytest.approx(3, rel=1e-4)
