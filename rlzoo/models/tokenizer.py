"""Loads the tokenizer of a model, finds its end tokens, and turns responses into text."""

import json
import logging
import re
from collections.abc import Collection, Sequence
from contextlib import suppress
from copy import copy
from functools import partial
from pathlib import Path

from jinja2 import TemplateError
from tokenizers import Tokenizer
from torch import Tensor
from transformers import (
    AutoTokenizer,
    PretrainedConfig,
    PreTrainedTokenizerBase,
    PreTrainedTokenizerFast,
)
from transformers.tokenization_utils_tokenizers import TokenizersBackend

from rlzoo.errors import UserError
from rlzoo.models.adapter_paths import find_adapter
from rlzoo.models.images import has_causal_class, takes_images
from rlzoo.models.loading import (
    TokenLimits,
    check_tokenizer,
    explain_errors,
    load_config,
    longest_sequence,
    model_file,
)
from rlzoo.models.paths import INCLUDED, LOADED_MODEL, model_directory, no_tokenizer
from rlzoo.utils.weak_cache import weak_cache

log = logging.getLogger(__name__)

# A text that shows whether a tokenizer was loaded with the wrong class. Such a tokenizer loses
# spaces or newlines, or splits the digits, LaTeX or accents differently.
SAMPLE_TEXT = "What is 12 + 3045?\n\nLet $x = \\frac{1}{2}$.  Où est-ce ?"
# A folder has a tokenizer if it has one of these files.
VOCABULARY_FILES = ("tokenizer.json", "tokenizer.model", "vocab.json")
# Jinja code that converts each message's text into a list of content items. It is prepended to chat
# templates that only accept such lists, as LLaVA's does.
TEXTS_AS_PARTS = (
    "{%- set as_parts = namespace(messages=[]) -%}{%- for message in messages -%}"
    "{%- set part = {'type': 'text', 'text': message.content} -%}"
    "{%- set new = dict(message, content=[part]) if message.content is string else message -%}"
    "{%- set as_parts.messages = as_parts.messages + [new] -%}"
    "{%- endfor -%}{%- set messages = as_parts.messages -%}"
)


def load_tokenizer(
    path: str, trust_remote_code: bool = False, tokenizer_path: str | None = None
) -> PreTrainedTokenizerBase:
    """Loads the tokenizer of a model, with the model's token limits.

    The end-of-sequence token is also the padding token if there is none, or if the model's
    embedding has no row for it.

    Args:
        tokenizer_path: a directory or hub name with another tokenizer; None: the model's own.

    Raises:
        UserError: there is no tokenizer, or it has no end-of-sequence token.
    """
    directory = tokenizer_directory(path)
    source = f"model.path={path}"
    name = f"The tokenizer of {source}"
    if tokenizer_path is None:
        check_has_tokenizer(Path(directory))
    else:
        local = Path(tokenizer_path).expanduser()
        directory = str(local if local.is_dir() else INCLUDED.get(tokenizer_path, local))
        name = f"tokenizer={tokenizer_path}"
    tokenizer = explain_errors(name, lambda: read_tokenizer(directory, trust_remote_code))
    ids = explain_errors(name, lambda: tokenizer(SAMPLE_TEXT, add_special_tokens=False).input_ids)
    if {*ids} <= {tokenizer.unk_token_id}:
        raise no_tokenizer(name.removeprefix("The tokenizer of "))
    check_tokenizer(tokenizer, source if tokenizer_path is None else name)
    config = load_config(path, trust_remote_code)
    adopt_processor_template(tokenizer, directory, config)
    if tokenizer_path is None:
        adopt_adapter_template(tokenizer, path)
    rows = getattr(config.get_text_config(), "vocab_size", None)
    tokenizer.token_limits = TokenLimits(path, rows, longest_sequence(config))
    if rows is not None and tokenizer.eos_token_id >= rows:
        raise UserError(
            f"{source}: the end-of-sequence token {tokenizer.eos_token!r} has id"
            f" {tokenizer.eos_token_id}, but the model's embedding has {rows} rows (vocab_size)."
            " Copy tokenizer.json and tokenizer_config.json from the original model."
        )
    if tokenizer.pad_token_id is None or (rows is not None and tokenizer.pad_token_id >= rows):
        tokenizer.pad_token = tokenizer.eos_token
    tokenizer.loaded_settings = editable_settings(tokenizer)
    return tokenizer


def tokenizer_directory(path: str) -> str:
    """Returns the directory or hub name with a model's tokenizer.

    A tokenizer that was saved with an adapter takes precedence over the base model's.
    """
    adapter = find_adapter(path)
    if adapter and any((adapter.folder / name).is_file() for name in VOCABULARY_FILES):
        return str(adapter.folder)
    return model_directory(path)


def adopt_adapter_template(tokenizer: PreTrainedTokenizerBase, path: str) -> None:
    """Gives a tokenizer the chat template of an adapter that was saved without a vocabulary."""
    adapter = find_adapter(path)
    if adapter is None or tokenizer.name_or_path == str(adapter.folder):
        return
    if (file := adapter.folder / "chat_template.jinja").is_file():
        tokenizer.chat_template = file.read_text("utf-8")


def editable_settings(tokenizer: PreTrainedTokenizerBase) -> list[object]:
    """Returns a copy of a tokenizer's template and tokens, which a program may change."""
    names = ("chat_template", "eos_token", "added_tokens_encoder")
    return [copy(getattr(tokenizer, name, None)) for name in names]


def adopt_processor_template(
    tokenizer: PreTrainedTokenizerBase, directory: str, config: PretrainedConfig
) -> None:
    """Copies the chat template of a vision-language model's processor to its tokenizer.

    This applies to models that can only be loaded with their vision tower. The processor's template
    renders images. If necessary, it is extended to accept messages whose content is a plain string.
    """
    if not takes_images(config) or has_causal_class(config):
        return
    if (file := model_file(directory, "chat_template.json")) is not None:
        tokenizer.chat_template = json.loads(file.read_text("utf-8"))["chat_template"]
    if not isinstance(tokenizer.chat_template, str):
        return
    chat = [{"role": "user", "content": SAMPLE_TEXT}]
    with suppress(TemplateError, TypeError):
        if SAMPLE_TEXT in str(tokenizer.apply_chat_template(chat, tokenize=False)):
            return
    tokenizer.chat_template = TEXTS_AS_PARTS + tokenizer.chat_template


def check_has_tokenizer(directory: Path) -> None:
    """Raises a UserError if a policy given as a model object or function has no tokenizer."""
    if directory.name.startswith(LOADED_MODEL) and not any(directory.glob("tokenizer*")):
        raise UserError(
            "The policy was not loaded from a directory with a tokenizer. Pass one:"
            " RolloutDataModule(tokenizer=...), or save_pretrained(tokenizer=...)."
        )


def auto_tokenizer(
    directory: str | Path, trust_remote_code: bool = False
) -> PreTrainedTokenizerBase:
    """Loads a tokenizer with AutoTokenizer, from its files in transformers' own format.

    Mistral's releases also have a `tekken.json`, which AutoTokenizer prefers if mistral-common is
    installed. The resulting class ignores the chat template, and lacks methods that rlzoo needs.
    """
    tokenizer: PreTrainedTokenizerBase = AutoTokenizer.from_pretrained(
        directory, trust_remote_code=trust_remote_code, mistral_format=False
    )
    return tokenizer


def read_tokenizer(directory: str, trust_remote_code: bool = False) -> PreTrainedTokenizerBase:
    """Loads a directory's tokenizer, and makes sure that it agrees with its `tokenizer.json`.

    AutoTokenizer builds the class that tokenizer_config.json names, which is wrong for some models:
    LlamaTokenizerFast with a byte-level vocabulary loses every space (DeepSeek-R1-Distill-Llama in
    a local directory, deepseek-math-7b).
    """
    tokenizer = auto_tokenizer(directory, trust_remote_code)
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
    log.info(
        f"{directory}: AutoTokenizer's {type(tokenizer).__name__} behaves differently from"
        " tokenizer.json, so rlzoo uses tokenizer.json. When you serve an adapter, use the"
        " tokenizer saved in its folder."
    )
    plain: PreTrainedTokenizerBase = TokenizersBackend.from_pretrained(directory)
    return plain


def eos_token_ids(path: str, tokenizer: PreTrainedTokenizerBase) -> list[int]:
    """Returns the end-of-sequence token ids of the tokenizer and of the model.

    Raises:
        UserError: see `generation_eos_ids`.
    """
    return sorted({tokenizer.eos_token_id, *generation_eos_ids(path)})


def generation_eos_ids(path: str) -> list[int]:
    """Returns the end tokens in a model's generation_config.json.

    Without that file, they come from config.json, as in transformers.

    Raises:
        UserError: the file cannot be fetched or read, or its ids are not integers.
    """
    for name in ("generation_config.json", "config.json"):
        ids = explain_errors(f"{name} of model.path={path}", partial(read_eos_ids, path, name))
        if ids is not None:
            return ids
    return []


def read_eos_ids(path: str, name: str) -> list[int] | None:
    """Returns the `eos_token_id` in a model's file `name`, or None if it has no such file."""
    file = model_file(model_directory(path), name)
    if file is None:
        return None
    config = json.loads(file.read_text("utf-8"))
    ids = config.get("eos_token_id")
    if ids is None:
        ids = (config.get("text_config") or {}).get("eos_token_id")
    ids = [] if ids is None else ids if isinstance(ids, list) else [ids]
    if not all(type(token) is int for token in ids):
        raise TypeError(f"eos_token_id={ids}, but token ids must be integers")
    return ids


# Decoding responses into text, and removing special tokens

# Responses are decoded in batches of this size, because decoding holds a batch's token ids in
# memory as Python objects.
DECODED_TOGETHER = 64
# transformers applies `clean_up_tokenization_spaces` to a BPE tokenizer only if this attribute is
# also set.
FORCES_CLEAN_UP = "clean_up_tokenization_spaces_for_bpe_even_though_it_will_corrupt_output"


def response_text(
    tokenizer: PreTrainedTokenizerBase, token_ids: Tensor, end_ids: Collection[int] | None = None
) -> str:
    """Decodes a response into the text that rewards, judges and users see.

    Special tokens stay, since they may be tags such as `</think>`. Padding and the tokens that end
    the response are cut off.

    Args:
        token_ids: [L]
        end_ids: the tokens that end a response; None uses those of the model for which
            `load_tokenizer` loaded the tokenizer.
    """
    if end_ids is None:
        end_ids = end_ids_of(tokenizer)
    ids = token_ids.tolist()
    pad_token_id = tokenizer.pad_token_id
    while ids and (ids[-1] in end_ids or ids[-1] == pad_token_id):
        ids.pop()
    return str(tokenizer.decode(ids))


# Cached because it is called for every response.
@weak_cache
def _end_ids(tokenizer: PreTrainedTokenizerBase, path: str) -> list[int]:
    return eos_token_ids(path, tokenizer)


def decode_all(tokenizer: PreTrainedTokenizerBase, sequences: Sequence[Tensor]) -> list[str]:
    """Decodes each sequence like `tokenizer.decode`, if possible in parallel without the GIL."""
    if not decodes_in_backend(tokenizer):
        return [str(tokenizer.decode(token_ids)) for token_ids in sequences]
    texts = []
    for start in range(0, len(sequences), DECODED_TOGETHER):
        batch = [token_ids.tolist() for token_ids in sequences[start : start + DECODED_TOGETHER]]
        texts += tokenizer.backend_tokenizer.decode_batch(batch, skip_special_tokens=False)
    return texts


def decodes_in_backend(tokenizer: PreTrainedTokenizerBase) -> bool:
    """Returns whether `tokenizer.decode` leaves the Rust backend's output unchanged."""
    is_inherited = all(
        getattr(type(tokenizer), name, None) is getattr(PreTrainedTokenizerFast, name, None)
        for name in ("decode", "_decode")
    )
    return is_inherited and not cleans_up_spaces(tokenizer)


def cleans_up_spaces(tokenizer: PreTrainedTokenizerBase) -> bool:
    """Tells whether `decode` of a fast tokenizer removes the spaces before punctuation."""
    if not tokenizer.clean_up_tokenization_spaces:
        return False
    is_bpe = type(tokenizer.backend_tokenizer.model).__name__ == "BPE"
    return not is_bpe or bool(getattr(tokenizer, FORCES_CLEAN_UP, True))


def end_ids_of(tokenizer: PreTrainedTokenizerBase) -> list[int]:
    """Returns the tokens that end a response: the EOS tokens, and those of `set_turn_ends`.

    The former are the `eos_token_ids` if `load_tokenizer` loaded the tokenizer, and otherwise only
    the tokenizer's own end token.
    """
    limits = getattr(tokenizer, "token_limits", None)
    eos_ids = _end_ids(tokenizer, limits.path) if limits else [tokenizer.eos_token_id]
    return [*eos_ids, *vars(tokenizer).get("turn_ends", ())]


def set_turn_ends(tokenizer: PreTrainedTokenizerBase, token_ids: Collection[int]) -> None:
    """Stores the tokens that end a response although they are not among the EOS tokens."""
    tokenizer.turn_ends = (*token_ids,)


def without_special_tokens(tokenizer: PreTrainedTokenizerBase, text: str) -> str:
    """Removes special tokens, which could end a chat message or begin one, from a text.

    The text around a removed token can join into another one, which is removed too.
    """
    pattern = _special_tokens(tokenizer)
    while (shorter := pattern.sub("", text)) != text:
        text = shorter
    return text


@weak_cache
def _special_tokens(tokenizer: PreTrainedTokenizerBase) -> re.Pattern[str]:
    added = [token.content for token in tokenizer.added_tokens_decoder.values() if token.special]
    tokens = sorted({*map(str, tokenizer.all_special_tokens), *added}, key=len, reverse=True)
    return re.compile("|".join(map(re.escape, tokens)))
