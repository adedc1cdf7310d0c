"""Loads a policy from a directory, the hub or a checkpoint."""

import functools
from collections.abc import Mapping
from pathlib import Path
from typing import Annotated, Any, Literal

import torch
from torch import Tensor
from transformers import PreTrainedModel

from rlzoo.declarations import Effect
from rlzoo.errors import UserError
from rlzoo.models.adapter_paths import with_base
from rlzoo.models.attention import PACKED
from rlzoo.models.checkpoints import is_checkpoint, policy_weights
from rlzoo.models.checks import AUTO, check_after_placement
from rlzoo.models.gather import (
    has_shards,
    is_partitioned,
    load_full_state,
)
from rlzoo.models.gradient_checkpointing import enable_checkpointing, is_checkpointing
from rlzoo.models.loading import (
    explain_errors,
    freeze_listed,
    load_model,
)
from rlzoo.models.lora.adapters import add_lora
from rlzoo.models.lora.continuing import continued_settings, is_continued, load_continued
from rlzoo.models.lora.merged_rounding import compute_dtype, round_merged
from rlzoo.models.quantization import Quantization, check_quantization, quantize_like
from rlzoo.models.shared_loading import load_once, load_shared, unmap_weights
from rlzoo.types import PolicyFactory
from rlzoo.utils.values import PathText

IMAGES_REFUSED = "model.images=false, but the data has images. Set model.images=auto."


def load_policy(
    path: Annotated[PathText, Effect.CONTENT],
    dtype: Literal["float32", "bfloat16", "float16"] = "float32",
    attention: Annotated[str, Effect.ROUNDING] = AUTO,
    gradient_checkpointing: Annotated[bool | Literal["auto"], Effect.EXECUTION] = False,
    trust_remote_code: Annotated[bool, Effect.NOTHING] = False,
    init_from: Annotated[str | None, Effect.RUN] = None,
    lora: Mapping[str, Any] | None = None,
    quantization: Annotated[Quantization | None, Effect.RUN] = None,
    images: Annotated[bool | Literal["auto"], Effect.CONTENT] = "auto",
    base_model: Annotated[PathText | None, Effect.NOTHING] = None,
    ignore_adapter: Annotated[bool, Effect.NOTHING] = False,
) -> PreTrainedModel:
    """Loads a causal language model for training.

    Args:
        path: "tiny", a model directory, or a hub name. A peft adapter is merged into its base
            model, unless `lora` has `"continue": True`.
        dtype: the dtype of the weights: float32, bfloat16 or float16.
        attention: an attn_implementation of transformers; "packed", which computes microbatches
            without padding; or "auto", which is packed if the model family supports it, else sdpa
            or eager.
        gradient_checkpointing: recompute activations in the backward pass; "auto" does so on a GPU
            if the family supports it, unless a run's memory estimate shows that it is not needed.
        trust_remote_code: run code that comes with a hub model.
        init_from: an rlzoo checkpoint or another model directory of the same architecture, from
            which the weights are loaded; config.json still comes from `path`. Adapters in a
            checkpoint are merged.
        lora: settings of low-rank adapters, see `rlzoo.models.lora`; None trains all weights,
            except those that were frozen in a model that a program passed to `rlzoo.train`.
        quantization: "nf4" or "fp4" keeps the frozen linear layers under `lora` in 4 bits.
        images: whether prompts may have images; a run sets "auto" to True if its data has any.
        base_model: replaces the base model that the adapter at `path` names.
        ignore_adapter: lets a run use a model that has an adapter in a subfolder, as verl writes
            it, without that adapter.

    Raises:
        UserError: the model does not exist; its weights are missing, unexpected or not finite;
            rlzoo cannot compute its family's log-probs; or the LoRA settings are wrong.
    """
    if dtype == "float16" and lora is None:
        raise UserError(
            "model.dtype=float16 can't be used for trainable weights: small optimizer values"
            " underflow to 0, so the first update produces NaNs. Set model.dtype=float32. With"
            " model.lora, the frozen weights can be float16."
        )
    check_quantization(quantization, lora)
    path = with_base(path, base_model)
    continues = is_continued(lora)
    if continues and init_from is not None:
        raise UserError(
            f"model.lora.continue=true starts from the adapter {path}, but init_from={init_from}"
            " sets other initial weights. Remove one of the two settings."
        )
    lora = continued_settings(lora, path, trust_remote_code)
    arguments = (path, dtype, attention, trust_remote_code, init_from, quantization, images)
    policy = load_frozen(*arguments, is_continued=continues)
    if lora is None:
        freeze_listed(policy, path)
    else:
        add_lora(policy, lora)
    if continues:
        load_continued(policy, path)
    set_checkpointing(policy, gradient_checkpointing, f"model.path={path}")
    return policy


def set_checkpointing(policy: PreTrainedModel, enable: bool | Literal["auto"], source: str) -> None:
    """Enables gradient checkpointing if requested; never disables it.

    `load_policy` describes the possible values.
    """
    if enable == "auto":
        enable = torch.cuda.is_available() and policy.supports_gradient_checkpointing
    if enable and not is_checkpointing(policy):
        explain_errors(source, lambda: enable_checkpointing(policy))


def load_frozen(
    path: PathText,
    dtype: str = "float32",
    attention: str = AUTO,
    trust_remote_code: bool = False,
    init_from: str | None = None,
    quantization: Quantization | None = None,
    images: bool | Literal["auto"] = "auto",
    base_model: PathText | None = None,
    ignore_adapter: bool = False,
    is_continued: bool = False,
) -> PreTrainedModel:
    """Loads a model for inference: like `load_policy`, but without adapters and in any dtype.

    `load_model` explains `is_continued`.
    """
    path = with_base(path, base_model)
    arguments = (path, dtype, attention, trust_remote_code, init_from, quantization, images)
    key = repr((*arguments, is_continued, compute_dtype.get()))
    policy = load_shared(key, lambda: read_weights(*arguments, is_continued))
    if attention not in (AUTO, PACKED):
        # transformers registers a kernel from the hub when it constructs a model, and only one rank
        # of a machine may have constructed this one.
        policy._check_and_adjust_attn_implementation(policy.config._attn_implementation)
    check_when_placed(policy, f"model.path={path}", attention)
    return policy


def read_weights(
    path: PathText,
    dtype: str,
    attention: str,
    trust_remote_code: bool,
    init_from: str | None,
    quantization: Quantization | None,
    images: bool | Literal["auto"],
    is_continued: bool,
) -> PreTrainedModel:
    """Returns the model of `load_frozen`, before any check has run it."""
    from_checkpoint = init_from is not None and is_checkpoint(Path(init_from).expanduser())
    policy = load_model(
        path,
        dtype=getattr(torch, dtype),
        # None selects transformers' default attention.
        attention=None if attention in (AUTO, PACKED) else attention,
        trust_remote_code=trust_remote_code,
        init_from=None if from_checkpoint else init_from,
        quantization=quantization,
        images=images is True,
        is_continued=is_continued,
    )
    if init_from is not None and from_checkpoint:
        source = f"init_from={init_from}"
        checkpoint = Path(init_from).expanduser().resolve()
        unmap_weights(policy)
        explain_errors(source, lambda: load_checkpoint(policy, checkpoint))
    return policy


def load_checkpoint(model: PreTrainedModel, checkpoint: Path) -> None:
    """Loads a checkpoint's weights, with adapters merged, into a model without adapters."""

    def read() -> dict[str, Tensor]:
        weights = policy_weights(checkpoint, model.name_or_path)
        if not weights.lora:
            return dict(weights.merged())
        merged = weights.merged(weights.merged_dtype)
        return {name: round_merged(name, weight, model.dtype) for name, weight in merged}

    state = load_once(read) if has_shards(model) else read()
    load_full_state(model, quantize_like(model, state))


def check_when_placed(policy: PreTrainedModel, source: str, attention: str) -> None:
    """Checks a model's log-probs and sets up sequence packing, as soon as the model can run.

    `check_after_placement` does the deferred work once the model is on its device.
    """
    vars(policy)["unchecked"] = source, attention
    parameter = next(policy.parameters())
    runs_on_cpu = attention in ("eager", "sdpa", AUTO, PACKED)
    if not is_partitioned(parameter) and (runs_on_cpu or parameter.device.type != "cpu"):
        check_after_placement(policy)


class DequantizedFactory(functools.partial[PreTrainedModel]):
    """A factory that builds an unquantized model for a policy that is stored in 4 bits.

    An inference engine that can use the policy's own weights does not call it.
    """


def without_lora(policy: PolicyFactory) -> PolicyFactory:
    """Returns a factory that builds the same model without LoRA adapters.

    Inference engines need no adapters, because they get merged weights.
    """
    if not isinstance(policy, functools.partial) or policy.keywords.get("lora") is None:
        return policy
    if policy.func is not load_policy:
        return functools.partial(policy, lora=None)
    options = {**policy.keywords}
    del options["lora"]
    options.pop("gradient_checkpointing", None)
    factory = DequantizedFactory if options.pop("quantization", None) else functools.partial
    return factory(load_frozen, *policy.args, **options)
