"""The kernels of wide models on a CPU give the results of PyTorch; narrow models take none."""

import os
import subprocess
import sys

import pytest
import torch

from rlzoo.models import attention, cpu, cpu_attention, vocabulary
from rlzoo.models.attention import packed_attention
from rlzoo.models.cpu_attention import block_attention
from rlzoo.models.fast_paths import FastPath
from rlzoo.models.policy import load_policy
from tests.conftest import make_tiny_model
from tests.models.call_counts import count_calls
from tests.models.families import saved
from tests.models.packed_batches import scores_and_gradient
from tests.models.path_choices import AUTOCAST, ON_A_CPU, choose

QUERIES = [11, 1, 9, 3]
KEYS = [11, 1, 16, 20]  # the last two rows have a shared prompt


@pytest.fixture
def all_are_wide(monkeypatch):
    """Small models take the kernels, on any processor."""
    monkeypatch.setattr(cpu, "MIN_WIDTH", 1)
    monkeypatch.setattr(vocabulary, "MIN_WIDTH", 1)
    monkeypatch.setattr(cpu, "LARGE_LAYER", 0)
    monkeypatch.setattr(cpu, "has_slow_mkl", lambda: True)
    monkeypatch.setattr("rlzoo.models.fast_paths.has_slow_mkl", lambda: True)


@pytest.mark.parametrize("window", [0, 5])
@pytest.mark.parametrize("dtype, tolerance", [(torch.float32, 1e-5), (torch.bfloat16, 1e-2)])
def test_block_attention_equals_sdpa(window, dtype, tolerance, monkeypatch):
    monkeypatch.setattr(cpu_attention, "QUERY_BLOCK", 4)
    torch.manual_seed(0)
    shapes = [(1, 6, sum(QUERIES), 8), (1, 2, sum(KEYS), 8), (1, 2, sum(KEYS), 4)]
    inputs = [torch.randn(shape).to(dtype).float().requires_grad_() for shape in shapes]
    layer = torch.nn.Module()
    layer.num_key_value_groups = 3
    expected, _ = packed_attention(
        layer,
        *inputs,
        None,
        scaling=0.4,
        cu_seq_lens_q=torch.tensor([0, *QUERIES]).cumsum(0),
        cu_seq_lens_k=torch.tensor([0, *KEYS]).cumsum(0),
        max_length_q=max(QUERIES),
        max_length_k=max(KEYS),
        sliding_window=window,
    )
    actual, _ = block_attention(*(x.to(dtype) for x in inputs), 0.4, window, (QUERIES, KEYS))
    pull = torch.randn_like(expected)
    results = [(x, *torch.autograd.grad((x * pull).sum(), inputs)) for x in (actual, expected)]
    for result, reference in zip(*results, strict=True):
        assert (result - reference).norm() < tolerance * reference.norm()


@pytest.mark.slow
def test_wide_model_takes_block_attention_in_bfloat16(all_are_wide, monkeypatch):
    policy = make_tiny_model()
    paths, switched_off = choose(policy, precision=AUTOCAST)
    assert {*paths} == {*ON_A_CPU, FastPath.FUSED_LAYERS, FastPath.BLOCK_ATTENTION}
    assert not switched_off
    calls = count_calls(monkeypatch, attention, "block_attention")
    with AUTOCAST():
        scores_and_gradient(policy)
    assert len(calls) == policy.config.num_hidden_layers
    assert FastPath.BLOCK_ATTENTION not in choose(policy)[0]  # also restores the family's rotation


@pytest.mark.slow
@pytest.mark.parametrize("family", ["qwen2", "gpt2"])  # with biases; with transposed weights
def test_onednn_gives_the_same_scores_and_gradient(family, tmp_path, request, monkeypatch):
    folder = str(saved(tmp_path, family))
    expected_scores, expected_gradient = scores_and_gradient(load_policy(folder))
    request.getfixturevalue("all_are_wide")
    policy = load_policy(folder)
    paths, switched_off = choose(policy)
    assert FastPath.ONEDNN in paths and not switched_off
    calls = count_calls(monkeypatch, cpu, "onednn_product")
    scores, gradient = scores_and_gradient(policy)
    layers = [m for m in policy.modules() if type(m).__name__ in ("Linear", "Conv1D")]
    assert len(calls) == 3 * len(layers)
    torch.testing.assert_close(scores, expected_scores, rtol=1e-4, atol=1e-5)
    assert (gradient - expected_gradient).norm() < 1e-5 * expected_gradient.norm()


PRODUCTS_OF_MANY_SHAPES = """
import psutil, torch
from rlzoo.models import attention, cpu, malloc

cpu.limit_kernel_caches()
malloc.keep_freed_memory()
weight = torch.ones(1536, 576, dtype=torch.bfloat16, requires_grad=True)
for tokens in range(600, 359, -1):
    states = torch.ones(tokens, 576, dtype=torch.bfloat16, requires_grad=True)
    output = torch.nn.functional.linear(states, weight)
    output.backward(output)
    if tokens % 120 == 0:
        print(psutil.Process().memory_info().rss)
"""


@pytest.mark.slow
@pytest.mark.skipif(not cpu.has_bfloat16_products(), reason="oneDNN would not multiply these")
@pytest.mark.heavy
def test_memory_stops_growing_with_the_number_of_shapes():
    environment = {name: x for name, x in os.environ.items() if "CACHE_CAPACITY" not in name}
    command = [sys.executable, "-c", PRODUCTS_OF_MANY_SHAPES]
    _, middle, end = map(int, subprocess.check_output(command, env=environment).split())
    assert end - middle < 50e6  # 2 MB for each shape if all kernels are kept
