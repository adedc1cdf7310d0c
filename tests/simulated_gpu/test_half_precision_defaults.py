"""On a GPU, runs get the float32 head and importance weights without asking."""

from pathlib import Path
from unittest import mock

import pytest
import torch

from rlzoo.models import vocabulary
from rlzoo.models.logprobs import token_scores
from tests.simulated_gpu import run_on_simulated_gpu
from tests.simulated_gpu.short_runs import learn

pytestmark = pytest.mark.slow


@pytest.mark.sweep("algo.kl_coef=0.1")
@pytest.mark.parametrize(
    "overrides",
    [
        ("algo.kl_coef=0.1",),
        ("algo.kl_coef=0.1", "+model.lora.r=4", "sampler=gvm", "sampler.pilots=2"),
        ("algo=opd", "algo.teacher=tiny", "algo.divergence=reverse"),
        ("algo=opd", "algo.teacher=tiny", "trainer.precision=bf16-true"),
    ],
    ids=" ".join,
)
def test_no_logits_of_a_run_are_rounded(overrides, tmp_path):
    run_on_simulated_gpu(train_and_watch_heads, tmp_path, *overrides)


def train_and_watch_heads(folder: Path, *overrides: str) -> None:
    dtypes = set()
    output_of = vocabulary.Head.output

    def output(head: vocabulary.Head, hidden: torch.Tensor) -> torch.Tensor:
        logits = output_of(head, hidden)
        dtypes.add((head.dtype, logits.dtype))
        return logits

    # The check of a family rounds its logits, as the model's own `forward` does.
    with (
        mock.patch.object(vocabulary.Head, "output", output),
        mock.patch("rlzoo.models.policy.check_after_placement"),
        mock.patch("rlzoo.models.fast_paths.check_after_placement"),
        mock.patch("rlzoo.engines.transformers.engine.check_after_placement"),
    ):
        text = learn(folder, "limits.max_responses=8", "callbacks.export=null", *overrides)
    assert dtypes - {(torch.float32, torch.float32)} == {(torch.bfloat16, torch.float32)}
    assert ("algo.tis_cap=auto resolved to 2" in text) == (
        "algo.divergence=reverse" not in overrides
    )
    assert "fast path" not in text


@pytest.mark.heavy
def test_float32_tiles_take_no_more_memory():
    run_on_simulated_gpu(compare_peaks)


def compare_peaks() -> None:
    """Stored logits are left out: they double, but the forecast counts them in float32 anyway."""
    head = torch.nn.Linear(16, 4096, bias=False, device="cuda")
    hidden = torch.randn(512, 16, device="cuda", requires_grad=True)
    tokens = torch.zeros(512, dtype=torch.long, device="cuda")
    peaks = []
    with (
        mock.patch.dict(vocabulary.TILE_ELEMENTS, cuda=2**18),
        mock.patch("rlzoo.models.logprobs.MAX_STORED_LOGITS", 0),
    ):
        for enabled in (False, True):
            vocabulary.use_float32_output(head, enabled)
            torch.cuda.reset_peak_memory_stats()
            with torch.autocast("cuda", torch.bfloat16):
                scores = token_scores(hidden, head, tokens, 1.0)
            scores.logprobs.sum().backward()
            peaks.append(torch.cuda.max_memory_allocated())
            # The second pass must not begin with the results of the first.
            head.zero_grad()
            hidden.grad = None
            del scores
    assert peaks[1] <= peaks[0], peaks
