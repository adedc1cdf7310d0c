"""Activations on the simulated GPU over their forecast, for each family of docs/architectures.csv.

    python -m tests.simulated_gpu.activations [--cases CASE ...] [FAMILY ...]

Prints a table as CSV. A tiny model of four layers is loaded as for a run, and makes a forward and a
backward pass. Counted is the growth of the peak from four rows to eight, which leaves out weights
and their gradients.
"""

import argparse
import gc
import io
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NamedTuple
from unittest import mock

import torch
from torch import Tensor
from transformers import PreTrainedModel

from rlzoo.engines.base import empty_model
from rlzoo.errors import UserError, one_line
from rlzoo.memory.activations import layers_of, measure_activations
from rlzoo.memory.formulas import ComputeDtype, Setting, shape_of
from rlzoo.models.fused import fuse_layers, unfuse_layers
from rlzoo.models.gated_mlp import recompute_activations
from rlzoo.models.loading import load_config
from rlzoo.models.logprobs import response_hidden
from rlzoo.models.policy import load_policy
from rlzoo.models.vocabulary import product_dtype
from rlzoo.types import BatchRow, collate
from rlzoo_bench.families._tiny_models import SIZES, SPECIAL, tiny_model
from rlzoo_bench.families.architectures import quiet
from tests.simulated_gpu.patches import enable
from tests.simulated_gpu.rounded_runs import TABLE

LOWEST, HIGHEST = 0.85, 1.03  # of counted over forecast
LAYERS = 4  # so that the forecast can skip one
LENGTH = 29  # tokens of a row; no weight has this size
SDPA = torch.nn.functional.scaled_dot_product_attention
SHALLOW = ("qwen4_exp",)  # whose fourth layer needs further sizes
DEEPER = {
    "gpt_neo": {"attention_types": [[["global", "local"], LAYERS // 2]]},
    "zamba2": {"hybrid_layer_ids": [1, 3]},
}


class Case(NamedTuple):
    """A way to train."""

    compute_dtype: ComputeDtype = "autocast"
    dtype: str = "float32"
    lora: dict[str, Any] | None = None
    quantization: str | None = None
    recompute: bool = False


LORA = Case(dtype="bfloat16", lora={"r": 4})
CASES = {
    "full": Case(),
    "lora": LORA,
    "full_checkpointing": Case(recompute=True),
    "lora_checkpointing": LORA._replace(recompute=True),
    "qlora": LORA._replace(quantization="nf4"),
    "float32": Case("float32"),
    "half": Case("half", "bfloat16"),
}


class FusedAttention(torch.autograd.Function):
    """Stores what the fused kernels of a GPU store. The simulated GPU has only the plain
    implementation, which stores a weight for each pair of tokens."""

    @staticmethod
    def forward(ctx: Any, q: Tensor, k: Tensor, v: Tensor, mask: Tensor | None) -> Tensor:
        output = q.new_zeros(len(q), q.shape[2], q.shape[1], v.shape[3]).transpose(1, 2)
        logsumexp = q.new_zeros(q.shape[:3], dtype=torch.float32)
        ctx.save_for_backward(q, k, v, mask, output, logsumexp)
        return output

    @staticmethod
    def backward(ctx: Any, gradient: Tensor) -> tuple[Tensor | None, ...]:
        inputs = zip(ctx.saved_tensors, ctx.needs_input_grad, strict=False)
        return tuple(torch.zeros_like(x) if needed else None for x, needed in inputs)


def fused_sdpa(q: Tensor, k: Tensor, v: Tensor, attn_mask: Any = None, *args: Any, **options: Any):
    dtype = product_dtype(q)
    if dtype == torch.float32 and q.shape[1] != k.shape[1]:  # which no fused kernel takes
        return SDPA(q, k, v, attn_mask, *args, **options)
    return FusedAttention.apply(*(x if x is None else x.to(dtype) for x in (q, k, v, attn_mask)))


def save_model(family: str, folder: Path) -> None:
    depth = 2 if family.startswith(SHALLOW) else LAYERS
    depths = {key: depth for key, size in SIZES.items() if "layer" in key and size == 2}
    changes = dict(DEEPER.get(family, {}))
    if types := SPECIAL.get(family, {}).get("layer_types"):
        changes["layer_types"] = types * (depth // len(types))
    with mock.patch.dict(SIZES, depths, n_group=1, topk_group=1):
        tiny_model(family, **changes).save_pretrained(folder)


def peak_bytes(policy: PreTrainedModel, case: Case, num_rows: int) -> int:
    tokens = torch.randint(3, 60, (num_rows, LENGTH), generator=torch.Generator().manual_seed(0))
    batch = collate([BatchRow((3 + i,), row[1:]) for i, row in enumerate(tokens)]).to("cuda")
    before = torch.cuda.memory_allocated()
    torch.cuda.reset_peak_memory_stats()
    with mock.patch("torch.nn.functional.scaled_dot_product_attention", fused_sdpa):
        with torch.autocast("cuda", torch.bfloat16, enabled=case.compute_dtype == "autocast"):
            loss = response_hidden(policy, batch).sum()
        loss.backward()
    return torch.cuda.max_memory_allocated() - before


def counted_bytes(folder: Path, case: Case) -> float:
    """Per token, at the peak of a pass."""
    policy = load_policy(
        str(folder),
        dtype=case.dtype,
        lora=case.lora,
        quantization=case.quantization,
        gradient_checkpointing=case.recompute,
    )
    policy.cuda().train()
    fuse_layers(policy)
    recompute_activations(policy, True)
    for weight in policy.parameters():  # as in the second microbatch of an update
        weight.grad = torch.zeros_like(weight) if weight.requires_grad else None
    gc.collect()  # or tensors of an earlier case may be freed during a pass
    try:
        few, many = (peak_bytes(policy, case, num_rows) for num_rows in (4, 8))
    finally:
        unfuse_layers(policy)
    return (many - few) / (4 * LENGTH)


def forecast_bytes(folder: Path, case: Case) -> float:
    model = empty_model(load_config(str(folder)))
    layers = layers_of(model, shape_of(model.config, model), {"lora": case.lora}, LENGTH)
    setting = Setting(
        compute_dtype=case.compute_dtype,
        bytes_per_weight=4 if case.dtype == "float32" else 2,
        recompute=case.recompute,
        adapters=None if case.lora is None else 1,
        quantized=case.quantization is not None,
    )
    activations = measure_activations(layers, setting)
    assert activations.is_measured, "its layers need data"
    return activations.peak


def ratio(folder: Path, case: Case) -> float:
    return counted_bytes(folder, case) / forecast_bytes(folder, case)


def table_row(family: str, cases: list[str], folder: Path) -> Iterator[str]:
    """The ratio of each case, and the reason why some have none."""
    notes = {}
    for name in cases:
        case = CASES[name]
        try:
            yield f"{ratio(folder, case):.3f}"
        except Exception as error:  # a family's code may raise anything
            kind = "refused" if isinstance(error, UserError) else type(error).__name__
            notes[f"{kind}: {one_line(error).replace(str(folder), family)[:120]}"] = None
            yield ""
    yield " ".join(notes).replace(",", ";").replace('"', "'")


def main() -> None:
    families = [name for name, row in TABLE.items() if row["result"].startswith("works")]
    parser = argparse.ArgumentParser(prog="python -m tests.simulated_gpu.activations")
    parser.add_argument("families", nargs="*", default=families)
    parser.add_argument("--cases", nargs="+", choices=CASES, default=list(CASES))
    arguments = parser.parse_args()
    enable()
    gc.freeze()  # so that collections take no time
    print("family", *arguments.cases, "note", sep=",")
    for family in arguments.families:
        with tempfile.TemporaryDirectory() as folder, quiet(io.StringIO()):
            save_model(family, Path(folder))
            cells = list(table_row(family, arguments.cases, Path(folder)))
        print(family, *cells, sep=",", flush=True)


if __name__ == "__main__":
    main()
