"""Compares PyTorch's values on the stand-in with the CPU's, and tries what a GPU refuses."""

import resource

import torch
from torch.nn import functional as F
from torch.nn.attention import SDPBackend, sdpa_kernel
from torch.nn.attention.varlen import varlen_attn

HALF = {"dtype": torch.bfloat16, "tolerance": 0.1}


def main() -> None:
    torch.manual_seed(0)
    check_operations()
    check_attention()
    check_graph()
    check_memory()


def check_operations() -> None:
    def layer(x, weight):
        normed = F.rms_norm(x, (32,), weight[0], 1e-6)
        return F.linear(normed, weight, weight[1]).log_softmax(1)

    def selection(x):
        return torch.cat([x[x > 0].sort().values, x.cumsum(1)[[1, 1, 3]].flatten()])

    x = torch.randn(6, 32)
    assert_agrees(layer, x, torch.randn(32, 32))
    assert_agrees(selection, x)
    assert 0.9 < torch.randn(1000, device="cuda").std() < 1.1
    assert_refused(lambda: x.cuda() + x, "same device")


def check_attention() -> None:
    @sdpa_kernel([SDPBackend.FLASH_ATTENTION, SDPBackend.EFFICIENT_ATTENTION])
    def dense(q, k, v):
        return F.scaled_dot_product_attention(q, k, v, is_causal=True)

    def packed(q, k, v):
        if q.is_cpu:
            return dense(*(x.transpose(0, 1)[None] for x in (q, k, v)))[0].transpose(0, 1)
        offsets = torch.tensor([0, len(q)], dtype=torch.int32, device="cuda")
        return varlen_attn(q, k, v, offsets, offsets, len(q), len(q), window_size=(-1, 0))

    assert_agrees(packed, *torch.randn(3, 9, 2, 32), **HALF)
    assert_agrees(dense, *torch.randn(3, 1, 2, 9, 32), **HALF)
    assert_agrees(dense, *torch.randn(3, 1, 2, 9, 32))
    assert_refused(lambda: packed(*torch.randn(3, 9, 2, 32).cuda()), "fp16 and bf16")


def check_graph() -> None:
    x = torch.zeros(3, 20, device="cuda")
    graph = torch.cuda.CUDAGraph()
    with torch.cuda.graph(graph):
        y = (2 * x).softmax(1)
    x.normal_()
    graph.replay()
    torch.testing.assert_close(y.cpu(), (2 * x.cpu()).softmax(1))


def check_memory() -> None:
    torch.cuda.empty_cache()
    torch._C._accelerator_setAllocatorSettings("expandable_segments:True")
    assert torch.zeros(10**9, device="cuda")[-5:].add_(1).sum() == 5
    assert resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * 1024 < 2 * 10**9
    assert_refused(lambda: torch.empty(10**12, device="cuda"), "out of memory")


def assert_agrees(function, *inputs, dtype=torch.float32, tolerance=1e-4) -> None:
    """Compares the function's result and gradients on both devices."""
    results = []
    for device in ("cpu", "cuda"):
        leaves = [x.to(device, dtype).clone().requires_grad_() for x in inputs]
        output = function(*leaves)
        gradients = torch.autograd.grad(output.float().sin().sum(), leaves)
        results.append([x.cpu() for x in (output, *gradients)])
    torch.testing.assert_close(*results, atol=tolerance, rtol=tolerance)


def assert_refused(function, message: str) -> None:
    try:
        function()
    except RuntimeError as error:
        assert message in str(error), error
    else:
        raise AssertionError(f"There was no error with {message!r}.")
