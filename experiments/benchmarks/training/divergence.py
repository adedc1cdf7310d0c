"""Peak memory of the loss that compares the distributions of a student and a teacher.

    rlzoo bench divergence [--tokens 1000 8000] [--divergence mixed] [--top-k 100]

It runs a forward and a backward pass from random hidden states, in float32. The heads are narrow,
so that the figures are those of the logits. For each number of response tokens:

- `tensor_bytes`: the most bytes of the pass's tensors at once;
- `resident_bytes`: by how much the peak resident memory of the process has grown so far;
- `logits_bytes`: the size of one model's whole logits, for comparison.
"""

import argparse
import json
import resource
import sys
from collections.abc import Callable
from functools import partial

import torch
from torch import Tensor
from transformers import LlamaConfig, LlamaForCausalLM

from rlzoo.algos.distillation.divergence import (
    Comparison,
    TeacherStates,
    frozen_head,
    token_divergence,
    vocabulary_divergence,
)
from rlzoo_bench.helpers._live import peak_bytes

WIDTH = 8


def tensor_bytes(tokens: int, vocabulary: int, divergence: Callable[..., Tensor]) -> int:
    torch.manual_seed(0)
    config = LlamaConfig(
        vocab_size=vocabulary, hidden_size=WIDTH, num_hidden_layers=0, num_attention_heads=1
    )
    policy = LlamaForCausalLM(config)
    head = frozen_head(LlamaForCausalLM(config), 1.0)
    teacher = TeacherStates(torch.randn(tokens, WIDTH), head)
    comparisons = [Comparison(torch.arange(tokens), [teacher])]
    hidden = torch.randn(tokens, WIDTH, requires_grad=True)

    def update() -> None:
        losses = vocabulary_divergence(policy, hidden, comparisons, 1.0, divergence)
        torch.autograd.backward(losses.sum())

    return peak_bytes(update)


def resident_bytes() -> int:
    unit = 1 if sys.platform == "darwin" else 1024
    return unit * resource.getrusage(resource.RUSAGE_SELF).ru_maxrss


def main(argv: list[str]) -> None:
    parser = argparse.ArgumentParser(prog="rlzoo bench divergence")
    parser.add_argument("--tokens", type=int, nargs="+", default=[1000, 8000])
    parser.add_argument("--vocabulary", type=int, default=152_000)
    parser.add_argument("--divergence", choices=["reverse", "forward", "mixed"], default="mixed")
    parser.add_argument("--top-k", type=int, help="of the student; default: all tokens")
    args = parser.parse_args(argv)
    loss = partial(token_divergence, kind=args.divergence, top_k=args.top_k, top_k_of="student")
    start = resident_bytes()
    results = {}
    for tokens in sorted(args.tokens):
        results[tokens] = {
            "tensor_bytes": tensor_bytes(tokens, args.vocabulary, loss),
            "resident_bytes": resident_bytes() - start,
            "logits_bytes": 4 * tokens * args.vocabulary,
        }
    print(json.dumps(results))
