"""Finds the token with which a chat template ends an answer.

A base model often ships with the chat template of its instruction-tuned version, but not with that
version's EOS tokens: Qwen2.5-Math stops at <|endoftext|>, while its template ends a turn with
<|im_end|>. After fine-tuning on chats, such a model writes on past the end of its answer.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from functools import partial
from typing import Any

from transformers import PreTrainedTokenizerBase

from rlzoo.data.chat_templates import TEMPLATE_ERRORS
from rlzoo.data.messages import Message
from rlzoo.data.mixture import TemplateBySource
from rlzoo.data.templates import PromptTemplate
from rlzoo.data.thoughts import CONTENT, QUESTION, answer

# The content of the message that follows a sample answer.
REPLY = "rlzoo_reply"


def turn_end_ids(
    templates: Iterable[PromptTemplate], tokenizer: PreTrainedTokenizerBase, eos_ids: Sequence[int]
) -> list[int]:
    """Returns the tokens other than `eos_ids` that end an answer. Raw prompts have none."""
    stop_ids = [*eos_ids]
    for template in (each for outer in templates for each in source_templates(outer)):
        if not isinstance(template, PromptTemplate) or not template.apply_chat_template:
            continue
        render = partial(render_chat, tokenizer, template.options(tokenizer))
        stops = [str(tokenizer.decode([token_id])) for token_id in stop_ids]
        if token := answer_end(tokenizer, render, stops):
            stop_ids.append(tokenizer.added_tokens_encoder[token])
    return stop_ids[len(eos_ids) :]


def source_templates(template: PromptTemplate) -> Iterable[PromptTemplate]:
    """Returns the template of each data set in a mixture, or else `template` itself."""
    return template.templates.values() if isinstance(template, TemplateBySource) else [template]


def render_chat(
    tokenizer: PreTrainedTokenizerBase, options: Mapping[str, Any], chat: list[Message]
) -> str:
    """Renders a chat; returns "" if the tokenizer has no chat template, or if that fails."""
    options = {**options, "add_generation_prompt": False, "tokenize": False}
    if not (tokenizer.chat_template or options.get("chat_template")):
        return ""
    try:
        return str(tokenizer.apply_chat_template(chat, **options))
    except TEMPLATE_ERRORS:
        return ""


def answer_end(
    tokenizer: PreTrainedTokenizerBase, render: Callable[[list[Message]], str], stops: Sequence[str]
) -> str | None:
    """Returns the token that ends an answer, or None if one of `stops` or no token does."""
    chat = [QUESTION, answer(CONTENT)]
    at_end = render(chat).partition(CONTENT)[2]
    before_reply = between(render([*chat, {"role": "user", "content": REPLY}]), CONTENT)
    # gpt-oss stops at <|return|>, which its template turns into <|end|> in earlier answers. That
    # token also ends a thought, so it must not stop generation.
    if at_end.lstrip().startswith((*stops,)) or any(stop in before_reply for stop in stops):
        return None
    # GLM writes nothing after an answer, and stops at the header of the next message.
    tokens = (token for text in (at_end, before_reply) for token in markers(text, tokenizer))
    return next((token for token in tokens if token not in stops), None)


def between(text: str, start: str, end: str = REPLY) -> str:
    """Returns the text from the end of `start` to the next `end`, or "" if either is missing."""
    middle, has_end, _ = text.partition(start)[2].partition(end)
    return middle if has_end else ""


def markers(text: str, tokenizer: PreTrainedTokenizerBase) -> Iterator[str]:
    """Yields the tokenizer's added tokens in a text, in order, and the special ones first."""
    added = tokenizer.added_tokens_decoder
    token_ids = tokenizer.encode(text, add_special_tokens=False)
    tokens = [added[token_id] for token_id in token_ids if token_id in added]
    for token in sorted(tokens, key=lambda token: not token.special):
        # Gemma's line breaks are added tokens too.
        if token.content.strip():
            yield token.content
