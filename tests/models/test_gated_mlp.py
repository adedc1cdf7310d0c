"""The recomputed activation gives Llama's results, and stores less."""

import pytest
import torch

from rlzoo.models.gated_mlp import recompute_activations
from rlzoo.models.gradient_checkpointing import enable_checkpointing
from rlzoo.models.lora.adapters import add_lora
from rlzoo_bench.families._tiny_models import tiny_model
from rlzoo_bench.helpers._live import Live


def num_replaced(policy):
    return sum("forward" in vars(x) and hasattr(x, "act_fn") for x in policy.modules())


@pytest.mark.slow
@pytest.mark.parametrize(
    ("dtype", "autocast", "targets", "checkpointing"),
    [
        (torch.float32, False, None, False),
        (torch.float32, True, None, True),
        (torch.bfloat16, False, None, False),
        (torch.bfloat16, True, ["up_proj"], True),
        (torch.bfloat16, False, ["gate_proj"], False),
    ],
)
def test_results_are_exactly_those_of_llama(dtype, autocast, targets, checkpointing):
    policy = tiny_model("qwen2").to(dtype).train()
    if targets:
        add_lora(policy, {"r": 4, "target_modules": targets})
    if checkpointing:
        enable_checkpointing(policy)
    ids = torch.arange(3, 27).view(2, 12)

    def results():
        with torch.autocast("cpu", torch.bfloat16, enabled=autocast):
            loss = policy(ids, labels=ids, use_cache=False).loss
        return loss, *torch.autograd.grad(loss, [p for p in policy.parameters() if p.requires_grad])

    expected = results()
    recompute_activations(policy, True)
    assert num_replaced(policy) == 2
    torch.testing.assert_close(results(), expected, rtol=0, atol=0)


def test_mlp_stores_one_tensor_less():
    mlp = tiny_model("qwen2").model.layers[0].mlp
    x = torch.randn(1, 5, mlp.hidden_size, requires_grad=True)

    def stored_bytes(enabled):
        recompute_activations(mlp, enabled)
        with Live() as live:
            output = mlp(x)
            return live.now - output.nbytes

    tensor = 5 * mlp.intermediate_size * 4
    assert [stored_bytes(True), stored_bytes(False)] == [3 * tensor, 4 * tensor]


@pytest.mark.parametrize("family", ["gemma2", "phi3"])  # with GELU; with one matrix for gate and up
def test_other_mlps_are_left_alone(family):
    policy = tiny_model(family)
    recompute_activations(policy, True)
    assert not any("forward" in vars(module) for module in policy.modules())
