"""Policies, critics, frozen models and tokenizers, from a directory, the hub or a checkpoint."""

import functools
import json
import logging
import re
from collections.abc import Collection, Iterable, Mapping
from contextlib import AbstractContextManager, nullcontext
from pathlib import Path
from typing import Any, Literal, cast

import torch
from lightning import Trainer
from tokenizers import Tokenizer
from torch import Tensor, nn
from transformers import AutoTokenizer, PreTrainedModel, PreTrainedTokenizerBase
from transformers.tokenization_utils_tokenizers import TokenizersBackend

from rlzoo.errors import UserError
from rlzoo.models.checkpoints import is_checkpoint, policy_weights
from rlzoo.models.checks import AUTO, check_after_placement
from rlzoo.models.gather import (
    is_partitioned,
    load_full_state,
    match_policy_precision,
    run_as_forward,
)
from rlzoo.models.loading import (
    TokenLimits,
    check_tokenizer,
    explain_errors,
    freeze_listed,
    load_config,
    load_model,
    longest_sequence,
    model_directory,
    model_file,
)
from rlzoo.models.logprobs import PACKED, response_hidden, response_scores
from rlzoo.models.lora import add_lora, initial_policy
from rlzoo.models.paths import LOADED_MODEL, no_tokenizer
from rlzoo.models.vocabulary import backbone_of, vocabulary_size
from rlzoo.types import PolicyFactory, RolloutBatch

log = logging.getLogger(__name__)

SUFFIX = "_logprobs"  # the score of a frozen model is NAME_logprobs
# A tokenizer of the wrong class loses the spaces or newlines, or splits digits, LaTeX or accents.
SAMPLE_TEXT = "What is 12 + 3045?\n\nLet $x = \\frac{1}{2}$.  Où est-ce ?"


class Critic(nn.Module):
    """The value function of PPO: a scalar head on hidden states. Its first values are 0.

    Args:
        hidden_size: D, of the hidden states.
        backbone: a causal language model, whose output head is not used; None uses the hidden
            states of the policy.
    """

    backbone: PreTrainedModel | None

    def __init__(self, hidden_size: int, backbone: PreTrainedModel | None = None) -> None:
        super().__init__()
        self.backbone = None if backbone is None else cast(PreTrainedModel, backbone_of(backbone))
        self.head = nn.Linear(hidden_size, 1)
        nn.init.zeros_(self.head.weight)
        nn.init.zeros_(self.head.bias)

    def forward(self, batch: RolloutBatch, policy_hidden: Tensor) -> Tensor:
        """[M] float32 values of a microbatch's response tokens, row by row.

        Args:
            policy_hidden: [M, D] result of `response_hidden` for the policy.
        """
        hidden = policy_hidden
        if self.backbone is not None:
            hidden = response_hidden(self.backbone, batch)
        with torch.autocast(hidden.device.type, enabled=False):
            values: Tensor = self.head(hidden.to(self.head.weight.dtype))
        return values.float()[:, 0]


def within_vocabulary(batch: RolloutBatch, model: PreTrainedModel) -> RolloutBatch:
    """The batch for another model of the policy's family, whose padded embedding may be smaller.

    Only tokens that the tokenizer lacks are affected. They become the model's last one.
    """
    last = vocabulary_size(model.get_output_embeddings()) - 1
    ids = {name: getattr(batch, name).clamp(max=last) for name in ("input_ids", "response_ids")}
    return batch.replaced(**ids)


class FrozenModels(dict[str, PreTrainedModel]):
    """Models that are not trained, by name, such as the reference or a teacher.

    It is no ModuleDict: checkpoints and optimizers must not contain these models.
    """

    def freeze(self, trainer: Trainer | None) -> None:
        """Freezes the models and converts them to the precision of the policy's passes."""
        for model in self.values():
            match_policy_precision(model.eval().requires_grad_(False), trainer)

    def gives(self, score: str) -> bool:
        """Whether one of these models computes the score."""
        name = score.removesuffix(SUFFIX)
        return name != score and (name in self or name == "ref")

    def passes(self, names: Iterable[str]) -> int:
        """Forward passes that scores need: one for each frozen model, one for all others."""
        is_frozen = [self.gives(name) for name in names]
        return sum(is_frozen) + (not all(is_frozen))

    def scores(
        self, names: Iterable[str], policy: PreTrainedModel, batch: RolloutBatch, temperature: float
    ) -> dict[str, Tensor]:
        """Log-probs [B, T] of a microbatch, for those names that a frozen model computes.

        The reference of a policy with LoRA is the same network with its initial adapters.
        """
        logprobs = {}
        for score in filter(self.gives, names):
            name = score.removesuffix(SUFFIX)
            context: AbstractContextManager[PreTrainedModel] = initial_policy(policy)
            if name in self:
                context = nullcontext(self[name])
            with context as model:
                ids = within_vocabulary(batch, model)
                scores = run_as_forward(model, response_scores, model, ids, temperature)
            logprobs[score] = scores.logprobs
        return logprobs


def load_policy(
    path: str,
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
    path: str,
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


# Tokenizers


def load_tokenizer(
    path: str, trust_remote_code: bool = False, tokenizer_path: str | None = None
) -> PreTrainedTokenizerBase:
    """Loads the tokenizer of a model, with the model's token limits.

    The end-of-sequence token is also the padding token if there is none, or if the model's
    embedding has no row for it.

    Args:
        tokenizer_path: a directory or hub name with another tokenizer; None: the model's own.

    Raises:
        UserError: no tokenizer, or one without end-of-sequence token.
    """
    directory = model_directory(path)
    source = f"model.path={path}"
    name = f"The tokenizer of {source}"
    if tokenizer_path is None:
        check_has_tokenizer(Path(directory))
    else:
        directory = str(Path(tokenizer_path).expanduser())
        name = f"tokenizer={tokenizer_path}"
    tokenizer = explain_errors(name, lambda: read_tokenizer(directory, trust_remote_code))
    ids = explain_errors(name, lambda: tokenizer(SAMPLE_TEXT, add_special_tokens=False).input_ids)
    if {*ids} <= {tokenizer.unk_token_id}:
        raise no_tokenizer(name.removeprefix("The tokenizer of "))
    check_tokenizer(tokenizer, source)
    config = load_config(path, trust_remote_code)
    rows = getattr(config.get_text_config(), "vocab_size", None)
    tokenizer.token_limits = TokenLimits(path, rows, longest_sequence(config))
    if rows is not None and tokenizer.eos_token_id >= rows:
        raise UserError(
            f"{source}: the end-of-sequence token {tokenizer.eos_token!r} has id"
            f" {tokenizer.eos_token_id}, but the model's embedding has {rows} rows (vocab_size)."
            " Copy tokenizer.json and tokenizer_config.json of the original model."
        )
    if tokenizer.pad_token_id is None or (rows is not None and tokenizer.pad_token_id >= rows):
        tokenizer.pad_token = tokenizer.eos_token
    return tokenizer


def check_has_tokenizer(directory: Path) -> None:
    """Raises a UserError if the directory describes a loaded model that has no tokenizer."""
    if directory.name.startswith(LOADED_MODEL) and not any(directory.glob("tokenizer*")):
        raise UserError(
            "The policy was not loaded from a directory with a tokenizer. Pass one:"
            " RolloutDataModule(tokenizer=...), or save_pretrained(tokenizer=...)."
        )


def read_tokenizer(directory: str, trust_remote_code: bool = False) -> PreTrainedTokenizerBase:
    """The tokenizer that a directory's `tokenizer.json` describes.

    AutoTokenizer builds the class that tokenizer_config.json names, which is wrong for some models:
    LlamaTokenizerFast with a byte-level vocabulary loses every space (DeepSeek-R1-Distill-Llama in
    a local directory, deepseek-math-7b).
    """
    tokenizer: PreTrainedTokenizerBase = AutoTokenizer.from_pretrained(
        directory, trust_remote_code=trust_remote_code
    )
    is_custom = type(tokenizer).__module__.startswith("transformers_modules.")
    file = None if is_custom else model_file(directory, "tokenizer.json")
    if file is None:
        return tokenizer
    reference = Tokenizer.from_file(str(file))
    reference.no_truncation()
    reference.no_padding()
    ids = reference.encode(SAMPLE_TEXT, add_special_tokens=False).ids
    text = reference.decode(ids, skip_special_tokens=False)
    agrees = (
        tokenizer(SAMPLE_TEXT, add_special_tokens=False)["input_ids"] == ids
        and tokenizer.decode(ids, clean_up_tokenization_spaces=False) == text
    )
    if agrees:
        return tokenizer
    log.info(f"{directory}: tokenizer.json is loaded without {type(tokenizer).__name__}.")
    plain: PreTrainedTokenizerBase = TokenizersBackend.from_pretrained(directory)
    return plain


def eos_token_ids(path: str, tokenizer: PreTrainedTokenizerBase) -> list[int]:
    """All tokens that end a response: the tokenizer's, and those of generation_config.json.

    Raises:
        UserError: see `generation_eos_ids`.
    """
    return sorted({tokenizer.eos_token_id, *generation_eos_ids(path)})


def generation_eos_ids(path: str) -> list[int]:
    """The end tokens in a model's generation_config.json.

    Raises:
        UserError: the file cannot be fetched or read, or its ids are no integers.
    """

    def read() -> list[int]:
        file = model_file(model_directory(path), "generation_config.json")
        ids = None if file is None else json.loads(file.read_text()).get("eos_token_id")
        ids = [] if ids is None else ids if isinstance(ids, list) else [ids]
        if not all(type(token) is int for token in ids):
            raise TypeError(f"eos_token_id={ids}, but token ids are integers")
        return ids

    return explain_errors(f"generation_config.json of model.path={path}", read)


# Responses as text


def response_text(
    tokenizer: PreTrainedTokenizerBase, token_ids: Tensor, end_ids: Collection[int] | None = None
) -> str:
    """A response as rewards, judges and users read it.

    Special tokens stay, since they may be tags such as `</think>`. Padding and the tokens that end
    the response are cut off.

    Args:
        token_ids: [L]
        end_ids: tokens that end a response; None: those of the model that `load_tokenizer` read.
    """
    if end_ids is None:
        limits = getattr(tokenizer, "token_limits", None)
        end_ids = _end_ids(limits.path, tokenizer) if limits else [tokenizer.eos_token_id]
    ids = token_ids.tolist()
    pad_token_id = tokenizer.pad_token_id
    while ids and (ids[-1] in end_ids or ids[-1] == pad_token_id):
        ids.pop()
    return str(tokenizer.decode(ids))


_end_ids = functools.lru_cache(maxsize=4)(eos_token_ids)  # called for each response


def without_special_tokens(tokenizer: PreTrainedTokenizerBase, text: str) -> str:
    """A text that can be part of a message: it cannot end the message or begin another one."""
    return _special_tokens(tokenizer).sub("", text)


@functools.lru_cache(maxsize=4)
def _special_tokens(tokenizer: PreTrainedTokenizerBase) -> re.Pattern[str]:
    added = [token.content for token in tokenizer.added_tokens_decoder.values() if token.special]
    tokens = sorted({*map(str, tokenizer.all_special_tokens), *added}, key=len, reverse=True)
    return re.compile("|".join(map(re.escape, tokens)))
