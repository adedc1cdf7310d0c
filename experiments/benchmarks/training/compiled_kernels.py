"""Bytes that an update of a 7B model moves beside products and attention, and its compilations.

    rlzoo bench compiled_kernels [--microbatches 30] [--lora]

It needs a GPU, or the stand-in of tests/cuda_wheels. The model is Qwen2.5-7B in bfloat16 with
gradient checkpointing. Its widths, its vocabulary, the sides of a tile and a microbatch of 16,384
tokens are divided by 16, and the bytes are multiplied again. One and two layers are counted, and
extrapolated to 28. Each kernel is assumed to move each of its tensors once.

- `mb_per_token`: without the recomputed activation and compilation, with only the former, and
  with both;
- `graphs_at_start`: the graphs that the check of fast paths compiles;
- `new_graphs`: those that each of the varied microbatches adds. The first has a single token.
"""

import argparse
import json
import math
import random
from collections.abc import Collection, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from typing import Any
from unittest import mock

import torch
from torch import Tensor
from torch._dynamo.utils import counters
from torch._inductor.runtime.triton_heuristics import CachingAutotuner
from torch.utils._python_dispatch import TorchDispatchMode
from transformers import AutoModelForCausalLM, PreTrainedModel, Qwen2Config

from rlzoo.errors import UserError
from rlzoo.models import logprobs
from rlzoo.models.checks import pack_if_supported
from rlzoo.models.fast_paths import FastPath, Switches, choose_fast_paths
from rlzoo.models.gradient_checkpointing import enable_checkpointing
from rlzoo.models.kernel_defaults import kernel_defaults
from rlzoo.models.lora.adapters import add_lora
from rlzoo.models.vocabulary import MAX_STORED_LOGITS, TILE_ELEMENTS, use_float32_output
from rlzoo.types import BatchRow, RolloutBatch, collate
from rlzoo.utils.empty_tensors import tensors_in

SCALE = 16
LAYERS = 28
TOKENS = 16_384 // SCALE
VOCABULARY = 152_064 // SCALE
VARIANTS = {  # the fast paths that each variant leaves out
    "plain": {FastPath.RECOMPUTED_ACTIVATION, FastPath.COMPILED_KERNELS},
    "uncompiled": {FastPath.COMPILED_KERNELS},
    "compiled": set[FastPath](),
}
# The names of products, of attention and of operations that move nothing contain one of these.
NOT_COUNTED = ("mm", "varlen", "attention", "empty", "_unsafe_view")


class Traffic(TorchDispatchMode):
    """A context that counts the bytes that PyTorch's operations read and write."""

    num_bytes = 0

    @classmethod
    def ignore_compile_internals(cls) -> bool:
        """Lets compiled functions run compiled within the context."""
        return True

    def __torch_dispatch__(
        self, func: Any, types: Any, args: Sequence[Any] = (), kwargs: Any = None
    ) -> Any:
        kwargs = kwargs or {}
        result = func(*args, **kwargs)
        name = str(func)
        if not func.is_view and not any(part in name for part in NOT_COUNTED):
            inputs = tensors_in([args, [x for key, x in kwargs.items() if key != "out"]])
            self.num_bytes += sum(map(size_of, moved_tensors(name, inputs, tensors_in(result))))
        return result


def moved_tensors(name: str, inputs: list[Tensor], outputs: list[Tensor]) -> list[Tensor]:
    """Returns a tensor of the right size for each read and each write of an operation."""
    if any(part in name for part in ("gather", "index.", "index_select", "embedding.")):
        return 2 * outputs
    if "scatter" in name or "index_put" in name:
        return 3 * inputs[-1:]
    if "copy_." in name:
        return inputs
    if any(part in name for part in ("zeros", "full", "ones")):
        return outputs
    return inputs + outputs


def size_of(tensor: Tensor) -> int:
    """Returns a tensor's bytes; a broadcast dimension is read once."""
    sizes = (size for size, stride in zip(tensor.shape, tensor.stride(), strict=True) if stride)
    return math.prod(sizes) * tensor.element_size()


@contextmanager
def counting_traffic() -> Iterator[Traffic]:
    """Counts the bytes of PyTorch's operations and of the kernels that Inductor launches."""
    launch = CachingAutotuner.run

    def count_and_launch(kernel: Any, *arguments: Any, **options: Any) -> Any:
        for name, argument in zip(kernel.triton_meta["signature"], arguments, strict=False):
            if isinstance(argument, Tensor):
                traffic.num_bytes += size_of(argument) * (2 if name.startswith("in_out") else 1)
        return launch(kernel, *arguments, **options)  # type: ignore[no-untyped-call]

    with Traffic() as traffic, mock.patch.object(CachingAutotuner, "run", count_and_launch):  # type: ignore[no-untyped-call]
        yield traffic


def small_7b(num_layers: int, lora: bool) -> PreTrainedModel:
    config = Qwen2Config(
        vocab_size=VOCABULARY,
        hidden_size=3584 // SCALE,
        intermediate_size=18_944 // SCALE,
        num_hidden_layers=num_layers,
        num_attention_heads=28,
        num_key_value_heads=4,
    )
    policy: PreTrainedModel = AutoModelForCausalLM.from_config(config, dtype=torch.bfloat16)
    pack_if_supported(policy, "packed", "The model")
    if lora:
        add_lora(policy, {"r": 16 // SCALE})
    enable_checkpointing(policy, {"use_reentrant": False})
    use_float32_output(policy.get_output_embeddings(), True)
    torch.nn.Module.cuda(policy).train()
    return policy


def autocast() -> AbstractContextManager[None]:
    return torch.autocast("cuda", torch.bfloat16)


def microbatch(lengths: Sequence[int]) -> RolloutBatch:
    """Returns responses of these lengths to one short prompt."""
    rows = [BatchRow((1, 2), torch.randint(VOCABULARY, (length,))) for length in lengths]
    return collate(rows).to("cuda")


def update(policy: PreTrainedModel, batch: RolloutBatch, temperature: float = 1.0) -> None:
    policy.zero_grad()
    with autocast():
        loss = logprobs.response_scores(policy, batch, temperature).logprobs.sum()
    torch.autograd.backward(loss)


def bytes_per_token(policy: PreTrainedModel, paths: Collection[FastPath]) -> float:
    Switches([policy], [policy]).set(paths)
    batch = microbatch([TOKENS // 4] * 4)
    with counting_traffic() as traffic:
        update(policy, batch)
    return SCALE * traffic.num_bytes / TOKENS


def varied_lengths(count: int) -> list[list[int]]:
    """Returns the response lengths of each microbatch, beginning with extreme ones."""
    rng = random.Random(0)
    # A tile has at most half of `TOKENS` rows, and the tiles of a pass differ in both sides.
    extremes = [[1], [], [TOKENS // 2 + 1], [2], [1, 1]]
    others = [[rng.randint(1, 60) for _ in range(rng.randint(1, 4))] for _ in range(count)]
    return [*extremes, *others][:count]


def num_graphs() -> int:
    return int(counters["stats"]["unique_graphs"])


def new_graphs(policy: PreTrainedModel, lengths: list[int], temperature: float) -> int:
    """Scores a microbatch and trains on it; returns how many graphs that compiled."""
    before = num_graphs()
    batch = microbatch(lengths)
    with torch.no_grad(), autocast():
        logprobs.response_scores(policy, batch, temperature)
    update(policy, batch, temperature)
    return num_graphs() - before


def measure(num_microbatches: int, lora: bool) -> dict[str, Any]:
    torch.manual_seed(0)
    shallow, deep = (small_7b(num_layers, lora) for num_layers in (1, 2))
    paths = choose_fast_paths(shallow, shallow, [], autocast)
    results: dict[str, Any] = {"paths": [x.value for x in paths], "graphs_at_start": num_graphs()}
    results["new_graphs"] = [
        new_graphs(shallow, lengths, temperature=1 - i / 100)
        for i, lengths in enumerate(varied_lengths(num_microbatches))
    ]
    results["mb_per_token"] = {}
    for name, left_out in VARIANTS.items():
        one, two = (bytes_per_token(policy, {*paths} - left_out) for policy in (shallow, deep))
        results["mb_per_token"][name] = round((one + (LAYERS - 1) * (two - one)) / 1e6, 1)
    return results


def main(argv: list[str]) -> None:
    parser = argparse.ArgumentParser(prog="rlzoo bench compiled_kernels")
    parser.add_argument("--microbatches", type=int, default=30)
    parser.add_argument("--lora", action="store_true")
    args = parser.parse_args(argv)
    if not torch.cuda.is_available():
        raise UserError("rlzoo bench compiled_kernels needs a GPU, and PyTorch finds none.")
    with (
        kernel_defaults(),
        mock.patch.dict(TILE_ELEMENTS, cuda=TILE_ELEMENTS["cuda"] // SCALE**2),
        mock.patch.object(logprobs, "MAX_STORED_LOGITS", MAX_STORED_LOGITS // SCALE**2),
    ):
        print(json.dumps(measure(args.microbatches, args.lora)))
