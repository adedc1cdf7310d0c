"""Layers with less memory traffic compute what transformers' own compute."""

import copy
import pickle
import sys
from unittest import mock

import pytest
import torch
from torch import Tensor
from transformers import PreTrainedModel

from rlzoo.models import fused
from rlzoo.models.checks import pack_if_supported
from rlzoo.models.fused import ROTARY, code_of, fuse_layers, unfuse_layers
from rlzoo.models.logprobs import response_scores
from rlzoo_bench.families._tiny_models import tiny_model
from tests.models.packed_batches import batch


def make_policy(family: str, monkeypatch: pytest.MonkeyPatch) -> PreTrainedModel:
    """A random policy whose family has transformers' own functions, whichever test has fused it.
    They are restored after the test."""
    policy = tiny_model(family)
    pack_if_supported(policy, "auto", "here")
    module = sys.modules[type(policy).__module__]
    for name in ROTARY:
        monkeypatch.setattr(module, name, getattr(module, name))
    unfuse_layers(policy)
    return policy


def scores_and_gradient(policy: PreTrainedModel, half: bool = True) -> tuple[Tensor, Tensor]:
    """[B, T] log-probs, and the gradient of a sum that weights responses differently."""
    policy.zero_grad()
    with torch.autocast("cpu", torch.bfloat16, enabled=half):
        logprobs = response_scores(policy, batch(), 1.0).logprobs
    (logprobs * torch.linspace(-1, 1, len(logprobs))[:, None]).sum().backward()
    gradients = [p.grad.flatten() for p in policy.parameters() if p.grad is not None]
    return logprobs.detach(), torch.cat(gradients)


@pytest.mark.slow
@pytest.mark.sweep("qwen2", "deepseek_v3", "gemma2")
@pytest.mark.parametrize(
    ("family", "num_norms"),
    [
        ("qwen2", 5),
        ("deepseek_v3", 9),  # rotates a part of each head
        ("gemma2", 0),  # adds 1 to the weight of a norm
        ("cohere", 0),  # rotates neighbours
        ("hunyuan_v1_dense", 9),  # normalizes queries after their rotation
        ("llama", 5),
        ("olmo2", 0),
        ("qwen3", 9),
        ("qwen3_moe", 9),
    ],
)
def test_results_are_equal_up_to_rounding(family, num_norms, monkeypatch):
    policy = make_policy(family, monkeypatch)
    exact, usual = (scores_and_gradient(policy, half) for half in (False, True))
    for _ in range(2):  # as where a Trainer runs twice
        fuse_layers(policy)
    assert sum("forward" in vars(module) for module in policy.modules()) == num_norms
    for actual, plain, expected in zip(scores_and_gradient(policy), usual, exact, strict=True):
        assert (actual - expected).norm() < 1.3 * (plain - expected).norm()


@pytest.mark.quick("qwen2-False")
@pytest.mark.sweep
@pytest.mark.parametrize("autocast", [False, True])
@pytest.mark.parametrize("family", ["qwen2", "qwen3", "gemma2", "hunyuan_v1_dense"])
def test_rotation_in_bfloat16_has_the_same_results(family, autocast, monkeypatch):
    """A CPU has no kernel for norms in bfloat16, so they stay as they are."""
    policy = make_policy(family, monkeypatch).to(torch.bfloat16)
    expected = scores_and_gradient(policy, autocast)
    fuse_layers(policy)
    with mock.patch.object(fused, "rotate", wraps=fused.rotate) as rotate:
        assert all(map(torch.equal, scores_and_gradient(policy, autocast), expected, strict=True))
    assert rotate.called


def test_copies_have_their_own_weights(monkeypatch):
    policy = make_policy("qwen2", monkeypatch)
    names = [*policy.state_dict()]
    fuse_layers(policy)
    for other in (copy.deepcopy(policy), pickle.loads(pickle.dumps(policy))):
        assert [*other.state_dict()] == names
        torch.nn.init.zeros_(other.model.norm.weight)
        norms = (
            model.model.norm(torch.ones(1, policy.config.hidden_size)) for model in (policy, other)
        )
        assert [bool(output.any()) for output in norms] == [True, False]


@pytest.mark.slow
def test_unfused_layers_are_those_of_transformers(monkeypatch):
    policy = make_policy("qwen2", monkeypatch)
    expected = scores_and_gradient(policy)
    fuse_layers(policy)
    assert not torch.equal(scores_and_gradient(policy)[1], expected[1])
    unfuse_layers(policy)
    assert all(map(torch.equal, scores_and_gradient(policy), expected, strict=True))


def as_module(func):
    """A function as the package `kernels` wraps it."""

    class Wrapper(torch.nn.Module):
        def forward(self, *args, **kwargs):
            return func(*args, **kwargs)

    return Wrapper()


@pytest.mark.slow
@pytest.mark.parametrize("family, is_llamas", [("qwen2", True), ("olmo", False)])
def test_rotation_in_a_module_is_replaced_at_most_once(family, is_llamas, monkeypatch):
    make_policy("llama", monkeypatch)  # for its rotation
    policy = make_policy(family, monkeypatch)
    source = sys.modules[type(policy).__module__]
    original = as_module(source.apply_rotary_pos_emb)
    source.apply_rotary_pos_emb = original
    llamas = code_of(as_module(fused.llama.apply_rotary_pos_emb))
    monkeypatch.setitem(ROTARY, "apply_rotary_pos_emb", llamas)
    for _ in range(2):
        fuse_layers(policy)
    assert source.apply_rotary_pos_emb is original
    if is_llamas:
        assert original.forward.args[0].__self__ is original
    else:
        assert "forward" not in vars(original)


def test_rotation_without_python_code_stays(monkeypatch):
    policy = make_policy("qwen2", monkeypatch)
    source = sys.modules[type(policy).__module__]
    source.apply_rotary_pos_emb = torch.mul
    monkeypatch.setitem(ROTARY, "apply_rotary_pos_emb", None)
    fuse_layers(policy)
    assert source.apply_rotary_pos_emb is torch.mul
