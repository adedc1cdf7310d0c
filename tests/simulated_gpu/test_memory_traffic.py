"""Limits for the bytes that elementwise kernels move in an update."""

import functools
from pathlib import Path

import pytest
import torch
from transformers import Qwen2Config, Qwen2ForCausalLM
from transformers.models.qwen2.modeling_qwen2 import Qwen2RMSNorm

from rlzoo.models import logprobs
from rlzoo.models.checks import pack_if_supported
from rlzoo.models.fused import fuse_layers
from rlzoo.models.logprobs import response_scores
from rlzoo.types import BatchRow, RolloutBatch, collate
from tests.simulated_gpu import run_on_simulated_gpu
from tests.simulated_gpu.elementwise import ByteCounter
from tests.strategies.steps import Case, fit

pytestmark = pytest.mark.slow

WIDTH = 768  # half of Qwen2.5-1.5B, with its other proportions
LAYER_FORWARD, LAYER_BACKWARD = 125, 230  # per token, layer and element of the width; bf16-mixed
BFLOAT16_LAYER = 400  # the same for both passes together, with weights in bfloat16
LOGIT = 56  # per token and element of the vocabulary, forward and backward, at any temperature


@functools.cache
def traffic(layers: int, vocabulary: int, tokens: int) -> torch.Tensor:
    """Returns [3, 2] bytes of a forward and a backward pass over two responses: with float32
    weights under autocast, and with bfloat16 weights without and with it."""
    config = Qwen2Config(
        vocab_size=vocabulary,
        hidden_size=WIDTH,
        intermediate_size=4480,
        num_hidden_layers=layers,
        num_attention_heads=12,
        num_key_value_heads=2,
    )
    policy = Qwen2ForCausalLM(config)
    pack_if_supported(policy, "packed", "here")
    ids = torch.arange(tokens // 2) % 60
    batch = collate([BatchRow((1,), ids) for _ in range(2)]).to("cuda")
    policy = policy.cuda()
    fuse_layers(policy)
    mixed = count_bytes(policy, batch, autocast=True)
    policy.zero_grad()
    policy.bfloat16()
    return torch.stack([mixed, *(count_bytes(policy, batch, x) for x in (False, True))])


def count_bytes(policy: Qwen2ForCausalLM, batch: RolloutBatch, autocast: bool) -> torch.Tensor:
    with ByteCounter() as forward, torch.autocast("cuda", torch.bfloat16, enabled=autocast):
        scores = response_scores(policy, batch, 0.7).logprobs
    with ByteCounter() as backward:
        scores.sum().backward()
    return torch.tensor([forward.num_bytes, backward.num_bytes])


def per_token(more: tuple[int, int], fewer: tuple[int, int]) -> torch.Tensor:
    """Returns [3, 2] bytes that each token costs more with other (layers, vocabulary)."""
    differences = [traffic(*more, tokens) - traffic(*fewer, tokens) for tokens in (64, 32)]
    return (differences[0] - differences[1]) / 32


def check_traffic() -> None:
    logprobs.MAX_STORED_LOGITS = 0  # as in a microbatch of real size
    layer = per_token((2, 64), (1, 64)) / WIDTH
    print(f"A layer moves {layer.sum(1).round().tolist()} bytes per token and unit of width.")
    forward, backward = layer[0].tolist()
    assert forward <= LAYER_FORWARD and backward <= LAYER_BACKWARD, (forward, backward)
    assert layer[1:].sum(1).max() <= BFLOAT16_LAYER, layer
    logit = float(per_token((1, 4160), (1, 64))[0].sum()) / 4096
    assert logit <= LOGIT, logit


def test_update_moves_few_bytes():
    run_on_simulated_gpu(check_traffic)


def check_trainer(folder: Path) -> None:
    case = Case("ppo", changes=(("kl_coef", 0.2),), precision="bf16-mixed")
    algo = fit(case, "auto", 1, folder, "gpu").lightning_module
    for model in (algo.policy, algo.critic, algo.frozen["ref"]):
        norms = [module for module in model.modules() if isinstance(module, Qwen2RMSNorm)]
        assert len(norms) == 5 and all("forward" in vars(norm) for norm in norms)


def test_a_trainer_uses_these_layers_for_all_models(tmp_path):
    run_on_simulated_gpu(check_trainer, tmp_path)
