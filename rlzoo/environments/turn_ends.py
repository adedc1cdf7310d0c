"""Finds the tokens with which a chat template ends the policy's answers and tool calls.

An episode can continue only if generation stops where a turn ends.
"""

from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any

from transformers import PreTrainedTokenizerBase

from rlzoo.data.messages import Message
from rlzoo.data.mixture import TemplateBySource
from rlzoo.data.templates import PromptTemplate
from rlzoo.data.thoughts import QUESTION, ThoughtFormat
from rlzoo.data.turn_ends import REPLY, answer_end, between, markers
from rlzoo.environments.calls.detection import (
    STRINGS,
    WITH_STRINGS,
    WITHOUT_ARGUMENTS,
    detect_calls,
)
from rlzoo.environments.calls.samples import PARAMETERS, TOOLS, Samples


def episode_stop_ids(
    template: PromptTemplate, tokenizer: PreTrainedTokenizerBase, eos_ids: Sequence[int]
) -> list[int]:
    """Returns the model's EOS tokens, followed by any other token that ends one of its turns."""
    by_source = template.templates.values() if isinstance(template, TemplateBySource) else ()
    stop_ids = [*eos_ids]
    for each in (template, *by_source):
        options = each.options(tokenizer)
        render = sample_renderer(tokenizer, options)
        finders = partial(answer_end, tokenizer, render), partial(call_end, tokenizer, options)
        for find_end in finders:
            stops = [str(tokenizer.decode([token_id])) for token_id in stop_ids]
            if token := find_end(stops):
                stop_ids.append(tokenizer.added_tokens_encoder[token])
    return stop_ids


def sample_renderer(
    tokenizer: PreTrainedTokenizerBase, options: Mapping[str, Any]
) -> Callable[[list[Message]], str]:
    samples = Samples(tokenizer, options)
    # Some templates fail without tools, and others if they get any.
    if not samples.prompt:
        samples.options = options
    return samples.render


def call_end(
    tokenizer: PreTrainedTokenizerBase, options: Mapping[str, Any], stops: Sequence[str]
) -> str | None:
    """Returns the token that follows a turn's tool calls, or None if one of `stops` or none does.

    Examples are <|call|> of gpt-oss and <|tool_response> of Gemma 4.
    """
    calls = detect_calls(tokenizer, options)
    if calls.syntax is None:
        return None
    samples = Samples(tokenizer, options, calls.style)
    call_id = calls.style.call_id(WITH_STRINGS.name, 0)
    result = {"role": "tool", "name": WITH_STRINGS.name, "tool_call_id": call_id, "content": REPLY}
    last_value = STRINGS[-1]
    chat = samples.render([QUESTION, calls.style.message([WITH_STRINGS]), result])
    before_result = between(chat, last_value)
    if any(stop in before_result for stop in stops):
        return None
    beginning = samples.answer(WITH_STRINGS).partition(last_value)[0] + last_value
    two_calls = samples.answer(WITH_STRINGS, WITHOUT_ARGUMENTS)
    between_calls = between(two_calls, last_value, WITHOUT_ARGUMENTS.name)
    parameters = dict.fromkeys(TOOLS, PARAMETERS)
    # The token must neither cut off a part of the call, nor prevent a second call.
    for token in markers(before_result, tokenizer):
        text = beginning + before_result.partition(token)[0]
        parsed = [call for _, call in calls.syntax.find(text, parameters, ThoughtFormat())]
        if parsed == [WITH_STRINGS] and token not in between_calls:
            return token
    return None
