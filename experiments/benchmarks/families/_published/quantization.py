"""Stores weights in the MXFP4 and FP8 formats of published models."""

import re

import torch
from torch import Tensor

from rlzoo.errors import UserError
from rlzoo_bench.families._published.release import Settings, name_pattern

Weights = dict[str, Tensor]

FP4_VALUES = torch.tensor([0.0, 0.5, 1.0, 1.5, 2.0, 3.0, 4.0, 6.0])  # The fourth bit is the sign.
FP4_BLOCK = 32  # values with one scale
FP4_EXPONENT_BIAS = 127
# A matrix with fewer rows is a router or a gate, which releases keep in bfloat16.
MIN_FP8_ROWS = 32


def quantize(weights: Weights, settings: Settings, patterns: set[str]) -> tuple[Weights, Weights]:
    """Returns the tensors of the quantized files, and the weights that they stand for.

    All scales are powers of two, so these weights are exact in bfloat16.

    Args:
        settings: the `quantization_config`.
        patterns: the release's `weight_patterns`.
    """
    method = settings.get("quant_method")
    if method not in ("mxfp4", "fp8"):
        raise UserError(
            f"quant_method={method}: the benchmark writes only mxfp4 and fp8. Use the files of the"
            " model's unquantized release."
        )
    stored, rounded = dict(weights), dict(weights)
    for name, weight in weights.items():
        if method == "mxfp4" and weight.ndim == 3 and ".experts." in name:
            del stored[name]
            stored[f"{name}_blocks"], stored[f"{name}_scales"], rounded[name] = to_mxfp4(weight)
        elif method == "fp8" and is_fp8(name, weight, settings, patterns):
            block = settings.get("weight_block_size")
            stored[name], stored[f"{name}_scale_inv"], rounded[name] = to_fp8(weight, block)
            if settings.get("activation_scheme") == "static":
                stored[name.removesuffix("weight") + "activation_scale"] = torch.tensor(1.0)
    return stored, rounded


def to_mxfp4(weight: Tensor) -> tuple[Tensor, Tensor, Tensor]:
    """Returns the blocks, the scales and the rounded values of [experts, in, out] weights."""
    blocks = weight.float().mT.unflatten(-1, (-1, FP4_BLOCK))  # [experts, out, blocks, 32]
    exponents = (blocks.abs().amax(-1, keepdim=True) / FP4_VALUES[-1]).log2().ceil()
    midpoints = (FP4_VALUES[1:] + FP4_VALUES[:-1]) / 2
    indices = torch.bucketize((blocks.abs() / 2**exponents).contiguous(), midpoints)
    rounded = blocks.sign() * FP4_VALUES[indices] * 2**exponents
    codes = (indices + 8 * (blocks < 0)).to(torch.uint8)
    packed = codes[..., 0::2] | codes[..., 1::2] << 4
    scales = (exponents[..., 0] + FP4_EXPONENT_BIAS).to(torch.uint8)
    return packed, scales, rounded.flatten(-2).mT.to(weight.dtype)


def to_fp8(weight: Tensor, block: list[int] | None) -> tuple[Tensor, Tensor, Tensor]:
    """Returns a matrix in FP8, a scale for each block or for the whole, and the rounded values."""
    rows, columns = block or weight.shape
    maxima = torch.max_pool2d(weight.float().abs()[None], (rows, columns), ceil_mode=True)[0]
    scales = 2 ** (maxima / torch.finfo(torch.float8_e4m3fn).max).log2().ceil()
    expanded = scales.repeat_interleave(rows, 0).repeat_interleave(columns, 1)
    expanded = expanded[: weight.shape[0], : weight.shape[1]]
    quantized = (weight / expanded).to(torch.float8_e4m3fn)
    rounded = (quantized.float() * expanded).to(weight.dtype)
    return quantized, scales if block else scales.squeeze(), rounded


def is_fp8(name: str, weight: Tensor, settings: Settings, patterns: set[str]) -> bool:
    """Returns whether the release has a weight in FP8, by its list of names or by its settings."""
    pattern = name_pattern(name)
    if weight.ndim != 2 or not name.endswith(".weight"):
        return False
    if patterns:
        return f"{pattern}_scale_inv" in patterns
    if ".layers.N." not in pattern or len(weight) < MIN_FP8_ROWS:
        return False
    modules = {name_pattern(module) for module in settings.get("modules_to_not_convert") or ()}
    # The settings name modules as they are in memory, where a tower has the prefix `model.`.
    excluded = (re.escape(module.removeprefix("model.")).replace(r"\*", ".*") for module in modules)
    return not any(re.search(rf"(^|\.){module}\.", pattern) for module in excluded)
