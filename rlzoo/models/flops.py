"""Counts the floating-point operations of training."""

from collections import Counter

from torch import Tensor, nn
from transformers import PretrainedConfig, PreTrainedModel

from rlzoo.models.gather import full_shape
from rlzoo.models.vocabulary import backbone_of


def trunk_flops(model: nn.Module, lengths: Tensor) -> float | None:
    """Returns the FLOPs of a forward and a backward pass, not counting the output head.

    Args:
        lengths: [N] tokens in each sequence, counting prompt and response.

    Returns:
        None for models that do not use each weight once per token (experts, convolutions), or whose
        `layer_types` include anything but full and sliding attention.
    """
    config = model.config.get_text_config()  # type: ignore[union-attr, operator]
    weights = [
        parameter
        for module in model.modules()
        if not isinstance(module, nn.Embedding)
        for parameter in module.parameters(recurse=False)
    ]
    heads = getattr(config, "num_attention_heads", None)
    if not heads or any(len(full_shape(w)) > 2 for w in weights):
        return None
    windows = attention_windows(config)
    if windows is None:
        return None
    per_token = sum(
        (6 if weight.requires_grad else 4) * full_shape(weight).numel()
        for weight in weights
        if len(full_shape(weight)) == 2
    )
    width = heads * (getattr(config, "head_dim", None) or config.hidden_size // heads)
    lengths = lengths.double()
    pairs = sum(layers * attended_pairs(lengths, window) for window, layers in windows.items())
    return float(per_token * lengths.sum() + 12 * width * pairs)


def attention_windows(config: PretrainedConfig) -> Counter[int | None] | None:
    """Counts the layers by their sliding window, which is None for full attention.

    Returns None if there are other kinds of layers, or layers of different sizes.
    """
    window = getattr(config, "sliding_window", None)
    by_kind = {"full_attention": None, "sliding_attention": window}
    # Without `layer_types`, as in Mistral, a window applies to every layer.
    kinds = getattr(config, "layer_types", None) or ["sliding_attention"] * config.num_hidden_layers
    if {*kinds} - by_kind.keys() or getattr(config, "is_heterogeneous", False):
        return None
    return Counter(by_kind[kind] for kind in kinds)


def attended_pairs(lengths: Tensor, window: int | None) -> float:
    """Returns the number of query-key pairs that causal attention computes in one layer."""
    outside = (lengths - window).clamp(min=0).square().sum() if window else 0
    return float(lengths.square().sum() - outside) / 2


def policy_flops(policy: PreTrainedModel, lengths: Tensor, responses: Tensor) -> float | None:
    """Returns a policy's training FLOPs; the output head counts for response tokens only.

    The FLOPs without the head come from `trunk_flops`.

    Args:
        responses: [N] response tokens of each sequence.
    """
    trunk = trunk_flops(backbone_of(policy), lengths)
    head = policy.get_output_embeddings().weight
    per_token = (6 if head.requires_grad else 4) * full_shape(head).numel()
    return None if trunk is None else trunk + per_token * float(responses.sum())
