"""Warns about parts of a model that a user may expect LoRA to train, but that stay frozen."""

import logging

import torch
from transformers import PreTrainedModel, PreTrainedTokenizerBase

from rlzoo.errors import UserError
from rlzoo.models.gather import full_shape
from rlzoo.models.lora.adapters import adapted_names
from rlzoo.models.lora.experts import expert_names
from rlzoo.models.lora.idle_layers import idle_layers
from rlzoo.models.tokenizer import read_tokenizer, tokenizer_directory

log = logging.getLogger(__name__)

# The mean embedding is estimated from about this many rows.
NUM_SAMPLED = 4096
# A token's embedding counts as near the mean embedding if its distance to the mean is below this
# fraction of the median such distance.
NEAR_MEAN = 0.1


def warn_of_frozen_parts(policy: PreTrainedModel, tokenizer: PreTrainedTokenizerBase) -> None:
    """Warns of idle adapters, frozen experts, and frozen embeddings of newly added tokens."""
    if idle := idle_layers(policy).intersection(adapted_names(policy)):
        log.warning(
            f"{len(idle)} adapters may have no effect, such as the one on {min(idle)}, because"
            f" {type(policy).__name__} skips these layers or passes no gradient through them. To"
            " exclude them, start a new run with model.lora.target_modules=all-linear."
        )
    if share := frozen_expert_share(policy):
        fix = "set model.lora.experts=true, or use" if expert_names(policy) else "use"
        log.warning(
            f"LoRA is not applied to the experts of {type(policy).__name__}, so {share:.0%} of its"
            f" parameters stay frozen. To train them, {fix} full fine-tuning (model.lora=null)."
        )
    if tokens := sorted({*foreign_tokens(policy, tokenizer), *resized_tokens(policy, tokenizer)}):
        log.warning(
            f"{len(tokens)} tokens were added to the model's vocabulary, such as {tokens[0]!r}."
            " LoRA keeps the embeddings and output head frozen, so the policy will struggle to"
            " learn these tokens. Train them first with algo=sft and model.lora=null."
        )


def frozen_expert_share(policy: PreTrainedModel) -> float:
    """Returns the routed experts' share of all parameters, or 0 if any of them has an adapter."""
    if any(".experts." in name and ".router." not in name for name in adapted_names(policy)):
        return 0.0
    shapes = {name: full_shape(weight) for name, weight in policy.named_parameters()}
    experts = [name for name, shape in shapes.items() if is_expert_weight(policy, name, shape)]
    return sum(shapes[x].numel() for x in experts) / sum(x.numel() for x in shapes.values())


def is_expert_weight(policy: PreTrainedModel, name: str, shape: torch.Size) -> bool:
    """Returns whether a weight belongs to routed experts.

    Router weights are excluded, since JetMoE keeps its router in the experts' module.
    """
    module = policy.get_submodule(name.rpartition(".")[0])
    is_joined = len(shape) == 3 and ("moe." in name or type(module).__name__.endswith("Experts"))
    return is_joined or (".experts." in name and ".router." not in name)


def foreign_tokens(policy: PreTrainedModel, tokenizer: PreTrainedTokenizerBase) -> list[str]:
    """Returns the tokenizer's added tokens that the model's original tokenizer lacks.

    The original tokenizer is the one in the model's directory.
    """
    if not policy.name_or_path:
        return []
    try:
        own = read_tokenizer(tokenizer_directory(policy.name_or_path)).get_vocab()
    except OSError, ValueError, TypeError, ImportError, UserError:
        # The model's original tokenizer is missing or cannot be loaded.
        return []
    # For a folder without a tokenizer, transformers creates an almost empty one.
    if len(own) < len(tokenizer) / 2:
        return []
    return [token for token in tokenizer.get_added_vocab() if token not in own]


@torch.no_grad()
def resized_tokens(policy: PreTrainedModel, tokenizer: PreTrainedTokenizerBase) -> list[str]:
    """Returns the added tokens whose embeddings are still at the mean of the other embeddings.

    That is how `resize_token_embeddings` initializes them. The result is empty if the embeddings
    are sharded.
    """
    weight = next(policy.get_input_embeddings().parameters())
    if type(weight) is not torch.nn.Parameter or weight.dim() != 2:
        return []
    added = {token: i for token, i in tokenizer.get_added_vocab().items() if i < len(weight)}
    sample = weight[:: max(1, len(weight) // NUM_SAMPLED)].float()  # [rows, hidden]
    mean = sample.mean(0)
    limit = NEAR_MEAN * (sample - mean).norm(dim=1).median()
    rows = weight[[*added.values()]].float()
    distances = (rows - mean).norm(dim=1)
    # An all-zero embedding, such as that of a padding or reserved token, may be near the mean too.
    # Such a token is not new.
    is_new = (distances < limit) & (distances < rows.norm(dim=1) / 2)
    return [token for token, flag in zip(added, is_new.tolist(), strict=True) if flag]
