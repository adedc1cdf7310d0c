"""The two implementations of the simulated FlashAttention agree."""

import torch

from tests.simulated_gpu.device import varlen_attention as varlen


def test_kernel_for_long_sequences_equals_the_plain_formula(monkeypatch):
    torch.manual_seed(0)
    grad, q, k, v = (torch.randn(24, heads, 8).half() for heads in (4, 4, 2, 2))
    offsets = torch.tensor([0, 9, 24], dtype=torch.int32)
    layout = (offsets, offsets, 15, 15, True)

    def output_and_gradients():
        output, logsumexp, state = varlen.varlen_attention(q, k, v, *layout, 0.5, [-1, 0])
        saved = (q, k, v, output, logsumexp, *layout, state)
        return output, *varlen.varlen_attention_backward(grad, *saved, 0.5, [-1, 0])

    plain = output_and_gradients()
    monkeypatch.setattr(varlen, "LONG_SEQUENCE", 1)
    monkeypatch.delattr(varlen, "attention_weights")
    torch.testing.assert_close(output_and_gradients(), plain)
