"""What a tokenizer's chat template reads and does."""

from __future__ import annotations

import datetime
import functools
import json
import re
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

import jinja2
import jinja2.meta

from rlzoo.errors import UserError

if TYPE_CHECKING:  # the verifier's workers import prompts, but need no transformers
    from transformers import PreTrainedTokenizerBase

# Of base models, which have no chat template: the texts of the messages, with a blank line between
PLAIN_TEXT = (
    "{% for message in messages %}{{ message.content }}"
    "{% if message.role == 'assistant' %}{{ eos_token }}{% endif %}"
    "{% if not loop.last %}{{ '\\n\\n' }}{% endif %}{% endfor %}"
)
SWITCHES = {  # other words for true and false
    **dict.fromkeys(("0", "no", "off", "false", "disabled"), False),
    **dict.fromkeys(("1", "yes", "on", "true", "enabled"), True),
}
TEMPLATE_ERRORS = (jinja2.TemplateError, TypeError, ValueError, LookupError)  # from rendering
EXAMPLE = "The sum is 7."  # a question and an answer by which a chat template is tried


@functools.lru_cache(maxsize=8)
def template_variables(source: str) -> set[str]:
    """Names that a chat template reads without setting them itself."""
    source = re.sub(r"{%-?\s*(end)?generation\s*-?%}", "", source)  # transformers' own tag
    environment = jinja2.Environment(extensions=["jinja2.ext.loopcontrols"])
    try:
        return jinja2.meta.find_undeclared_variables(environment.parse(source))
    except jinja2.TemplateError as error:
        raise UserError(
            f"The tokenizer's chat template is not valid Jinja ({error}). Correct it."
        ) from error


def with_date(source: str, date: datetime.datetime) -> str:
    """A chat template whose `strftime_now` gives a fixed date.

    That is a macro, since transformers passes only data to a template, and no functions.
    """
    directives = sorted({*re.findall(r"%-?[A-Za-z]", source)})
    filters = "".join(f" | replace('{x}', {json.dumps(date.strftime(x))})" for x in directives)
    return "{% macro strftime_now(format) %}{{ format" + filters + " }}{% endmacro %}\n" + source


def read_switch(name: str, tokenizer: PreTrainedTokenizerBase, options: Mapping[str, Any]) -> Any:
    """The value of an argument; True or False in place of another word for it, such as `off` or 0,
    that the chat template does not know."""
    value = options[name]
    turns = [{"role": "user", "content": EXAMPLE}]
    is_known = isinstance(value, bool) or has_effect(name, turns, tokenizer, options)
    return value if is_known else SWITCHES.get(str(value).lower(), value)


def has_effect(
    name: str,
    turns: list[dict[str, Any]],
    tokenizer: PreTrainedTokenizerBase,
    options: Mapping[str, Any],
) -> bool:
    """Whether a chat template distinguishes the value of an argument from others of its type."""
    value: Any = options[name]
    other: Any = "?"
    if isinstance(value, int | float):
        other = not value if isinstance(value, bool) else value + 1
    texts = []
    for argument in (value, other):
        try:
            texts.append(
                tokenizer.apply_chat_template(
                    turns,
                    add_generation_prompt=True,
                    tokenize=False,
                    **{**options, name: argument},
                )
            )
        except TEMPLATE_ERRORS as error:
            texts.append(repr(error))  # it may refuse unknown values
    return texts[0] != texts[1]


def tokenizer_name(tokenizer: PreTrainedTokenizerBase) -> str:
    return repr(tokenizer.name_or_path or type(tokenizer).__name__)


def tokenize(texts: list[str], tokenizer: PreTrainedTokenizerBase) -> list[list[int]]:
    # Not verbose: callers have their own limits of length, and their own messages
    batch = tokenizer(texts, add_special_tokens=False, return_attention_mask=False, verbose=False)
    return batch["input_ids"]  # type: ignore[no-any-return]


def tokenize_plain(texts: list[str], tokenizer: PreTrainedTokenizerBase) -> list[list[int]]:
    """Texts without a chat template, after one begin-of-sequence token if the tokenizer adds it.

    In front of the text, it would change the first word of some tokenizers (Mistral 0.3).
    """
    bos = [token for token in tokenizer("a").input_ids[:1] if token == tokenizer.bos_token_id]
    return [ids if ids[:1] == bos else bos + ids for ids in tokenize(texts, tokenizer)]
