"""Loads a policy from a directory, the hub or a checkpoint."""

import functools
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Literal

import torch
from transformers import PreTrainedModel

from rlzoo.errors import UserError
from rlzoo.models.checkpoints import is_checkpoint, policy_weights
from rlzoo.models.checks import AUTO, check_after_placement
from rlzoo.models.gather import (
    is_partitioned,
    load_full_state,
)
from rlzoo.models.loading import (
    explain_errors,
    freeze_listed,
    load_model,
)
from rlzoo.models.logprobs import PACKED
from rlzoo.models.lora import add_lora
from rlzoo.types import PolicyFactory
from rlzoo.values import PathText


def load_policy(
    path: PathText,
    dtype: Literal["float32", "bfloat16", "float16"] = "float32",
    attention: str = AUTO,
    gradient_checkpointing: bool | Literal["auto"] = False,
    trust_remote_code: bool = False,
    init_from: str | None = None,
    lora: Mapping[str, Any] | None = None,
) -> PreTrainedModel:
    """Loads a causal language model for training.

    Args:
        path: "tiny", a model directory, or a hub name.
        dtype: of the weights: float32, bfloat16 or float16.
        attention: attn_implementation of transformers; "packed", which computes microbatches
            without padding; or "auto": packed if the family supports it, else sdpa or eager.
        gradient_checkpointing: recompute activations in the backward pass; "auto" does so on a GPU
            if the family supports it.
        trust_remote_code: run code that comes with a hub model.
        init_from: an rlzoo checkpoint or another model directory of the same architecture, from
            which only the weights are loaded. Adapters in a checkpoint are merged.
        lora: settings of low-rank adapters, see `rlzoo.models.lora`; None trains all weights,
            except those that were frozen in a model that a program passed to `rlzoo.train`.

    Raises:
        UserError: no model; weights that are missing, unexpected or not finite; a family whose
            log-probs rlzoo cannot compute; or wrong LoRA settings.
    """
    if dtype == "float16" and lora is None:
        raise UserError(
            "model.dtype=float16 cannot hold trained weights: small numbers of the optimizer become"
            " 0, and the first update NaN. Set model.dtype=float32. Frozen weights under model.lora"
            " may be float16."
        )
    policy = load_frozen(path, dtype, attention, trust_remote_code, init_from)
    if lora is None:
        freeze_listed(policy, path)
    else:
        add_lora(policy, lora)
    set_checkpointing(policy, gradient_checkpointing, f"model.path={path}")
    return policy


def set_checkpointing(policy: PreTrainedModel, enable: bool | Literal["auto"], source: str) -> None:
    """Enables gradient checkpointing, see `load_policy`; a model that has it keeps it."""
    if enable == "auto":
        enable = torch.cuda.is_available() and policy.supports_gradient_checkpointing
    if enable and not policy.is_gradient_checkpointing:
        explain_errors(source, policy.gradient_checkpointing_enable)


def load_frozen(
    path: PathText,
    dtype: str = "float32",
    attention: str = AUTO,
    trust_remote_code: bool = False,
    init_from: str | None = None,
) -> PreTrainedModel:
    """Loads the model of `load_policy` without adapters and in any dtype, for inference."""
    from_checkpoint = init_from is not None and is_checkpoint(Path(init_from).expanduser())
    policy = load_model(
        path,
        dtype=getattr(torch, dtype),
        attention={AUTO: None, PACKED: "sdpa"}.get(attention, attention),  # None: the default
        trust_remote_code=trust_remote_code,
        init_from=None if from_checkpoint else init_from,
    )
    if init_from is not None and from_checkpoint:
        source = f"init_from={init_from}"
        checkpoint = Path(init_from).expanduser().resolve()
        state = explain_errors(source, lambda: policy_weights(checkpoint))
        explain_errors(source, lambda: load_full_state(policy, state))
    check_when_placed(policy, f"model.path={path}", attention)
    return policy


def check_when_placed(policy: PreTrainedModel, source: str, attention: str) -> None:
    """Checks a model and packs its rows: now if it can run, else in `check_after_placement`."""
    vars(policy)["unchecked"] = source, attention
    parameter = next(policy.parameters())
    runs_on_cpu = attention in ("eager", "sdpa", AUTO, PACKED)
    if not is_partitioned(parameter) and (runs_on_cpu or parameter.device.type != "cpu"):
        check_after_placement(policy)


def without_lora(policy: PolicyFactory) -> PolicyFactory:
    """A factory of the same model without adapters; an engine receives merged weights."""
    if not isinstance(policy, functools.partial) or policy.keywords.get("lora") is None:
        return policy
    if policy.func is not load_policy:
        return functools.partial(policy, lora=None)
    options = {**policy.keywords}
    del options["lora"]
    options.pop("gradient_checkpointing", None)
    return functools.partial(load_frozen, *policy.args, **options)
