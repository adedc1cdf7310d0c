"""Finds out how a chat template marks a model's thinking, and whether a prompt ends inside it.

The usual tags are those of `rlzoo.rewards.math.extraction`. Any other marker is measured, by
rendering an answer that has a thought.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator, Mapping
from itertools import product
from os.path import commonprefix
from typing import TYPE_CHECKING, Any, NamedTuple

from rlzoo.data.chat_templates import TEMPLATE_ERRORS
from rlzoo.data.messages import THOUGHT_KEYS, Message
from rlzoo.rewards.math.extraction import BEGIN, END, begins_thoughts
from rlzoo.utils.weak_cache import weak_cache

# Not imported at run time, so that a process can import prompts without loading transformers.
if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase

THOUGHT = "rlzoo_thought"
CONTENT = "rlzoo_content"
QUESTION: Message = {"role": "user", "content": "?"}
# Matches an opening tag with the rest of its header, which names or ends the channel of thinking.
OPENING = re.compile(rf"{BEGIN.pattern}(?:<\|message\|>|thought\n)?")
# A prompt may write the first words of the thought. They have at most this many characters.
MAX_FIRST_WORDS = 100
# Matches the text at which a template splits an answer, as it does to drop earlier thinking.
SPLIT_AT = re.compile(r"""split\(\s*['"]([^'"\\]{3,60})['"]""")
# Matches the first marker of a text: a tag, or else a line.
FIRST_MARKER = re.compile(r"<[^<>\s]+>|\[[^\[\]\n]+\]|\S.*")
# The cache of a tokenizer holds at most this many sets of arguments of its chat template.
MAX_FORMATS = 64


class ThoughtFormat(NamedTuple):
    """How a chat template writes thinking. A field is empty if the template has no such thing."""

    # The key of a message from which the template reads the thought.
    key: str = ""
    # The marker that ends a thought.
    closing: str = ""
    # The text that the template adds to a chat to start an answer.
    header: str = ""
    # Whether `header` leaves a thought open.
    is_opened: bool = False
    # Whether the template fails if a message's content is an answer as the model writes it. It then
    # needs the thought apart, and the content without its markers.
    needs_parts: bool = False

    def is_open_after(self, text: str) -> bool:
        """Returns whether the answer that follows a rendered prompt begins inside a thought."""
        return ends_in_thought(text) or (self.is_opened and text.rstrip().endswith(self.header))

    @property
    def own_closing(self) -> str:
        """The marker that ends the prompt's thought, unless it is one of the usual tags."""
        return self.closing if self.is_opened and not END.search(self.closing) else ""

    def find_end(self, text: str, start: int) -> tuple[int, int]:
        """Returns the span of the marker that ends the thought in which `start` lies.

        The header of a further message ends it too. If nothing does, the span is the text's end.
        """
        is_markup = self.header.startswith("<") and not self.is_open_after(self.header)
        header = self.header if is_markup else ""
        markers = [END.pattern, *(re.escape(x) for x in (self.closing, header) if x)]
        match = re.compile("|".join(markers)).search(text, start)
        return match.span() if match else (len(text), len(text))

    def split(self, text: str, is_open: bool = False) -> tuple[str, str]:
        """Splits an answer into its first thought, without the markers, and the text after it.

        Args:
            is_open: whether the prompt has opened the thought.
        """
        opening = OPENING.match(text, len(text) - len(text.lstrip()))
        start = opening.end() if opening else 0
        stop, end = self.find_end(text, start)
        if stop == end and not opening and not is_open:
            return "", text
        return text[start:stop], text[end:]


def ends_in_thought(text: str) -> bool:
    """Returns whether a text ends in a usual opening tag, or in a few words after one."""
    tail = text.rstrip()[-2 * MAX_FIRST_WORDS :]
    tags = [*OPENING.finditer(tail)]
    if not tags or re.search(r"(?i)\Wno_?think", tags[-1][0]):
        return False
    words = tail[tags[-1].end() :]
    if not words:
        return True
    # Markup after the tag belongs to a later message, so the tag was a part of the question.
    is_plain = len(words) <= MAX_FIRST_WORDS and not re.search(r"[<>\[\]◁]", words)
    return is_plain and begins_thoughts(tags[-1])


def measure_thoughts(
    tokenizer: PreTrainedTokenizerBase, options: Mapping[str, Any]
) -> ThoughtFormat:
    """Measures how a chat template writes thinking.

    Args:
        options: further arguments of `apply_chat_template`.
    """
    # Rows may each have their own tools and documents, which do not change how a model thinks.
    switches = {name: x for name, x in options.items() if name not in ("tools", "documents")}
    key = repr((tokenizer.chat_template, switches, bool(options.get("tools"))))
    formats = measured_formats(tokenizer)
    if (thoughts := formats.get(key)) is None:
        if len(formats) >= MAX_FORMATS:
            formats.clear()
        thoughts = formats[key] = render_thoughts(tokenizer, options)
    return thoughts


@weak_cache
def measured_formats(tokenizer: PreTrainedTokenizerBase) -> dict[str, ThoughtFormat]:
    """Returns the cache of `measure_thoughts` for a tokenizer."""
    return {}


def render_thoughts(
    tokenizer: PreTrainedTokenizerBase, options: Mapping[str, Any]
) -> ThoughtFormat:
    """Renders answers with and without a thought, and compares them with the prompt."""

    def render(*messages: Message, opens_answer: bool = False) -> str:
        arguments = {**options, "add_generation_prompt": opens_answer, "tokenize": False}
        try:
            return str(tokenizer.apply_chat_template([QUESTION, *messages], **arguments))
        except TEMPLATE_ERRORS:
            return ""

    prompt = render(opens_answer=True)
    header = prompt[len(commonprefix([prompt, render()])) :].strip()
    answered = render(answer(CONTENT))
    if not header or CONTENT not in answered:
        return ThoughtFormat()
    source = tokenizer.get_chat_template(options.get("chat_template"), options.get("tools"))
    key, closing = next(find_closings(render, source), ("", ""))
    before_content = answered.partition(CONTENT)[0].rstrip()
    prompt = prompt.rstrip()
    # An opened thought is either missing from a plain answer, or is closed at once in it.
    skipped = before_content.removeprefix(prompt).lstrip()
    added = prompt[len(commonprefix([prompt, before_content])) :].strip()
    has_opening = header.endswith(added) if added else skipped.startswith(closing)
    is_opened = bool(closing) and closing not in header and has_opening
    needs_parts = not render(answer(skipped + CONTENT))
    return ThoughtFormat(key, closing, header, is_opened, needs_parts)


def find_closings(render: Callable[..., str], source: str) -> Iterator[tuple[str, str]]:
    """Yields (key of the message, marker) for each way in which a template ends a thought."""
    # Some templates write a thought only before a tool call.
    call = {"type": "function", "function": {"name": CONTENT, "arguments": {}}}
    messages = [answer(CONTENT), answer("") | {"tool_calls": [call]}]
    for message, key in product(messages, THOUGHT_KEYS):
        after = render(message | {key: THOUGHT}).partition(THOUGHT)[2]
        if marker := FIRST_MARKER.search(after.rpartition(CONTENT)[0]):
            yield key, marker[0].strip()
    for text in SPLIT_AT.findall(source):
        history = render(answer(THOUGHT + text + CONTENT), QUESTION)
        if CONTENT in history and THOUGHT not in history:
            yield "", text


def answer(content: str) -> Message:
    return {"role": "assistant", "content": content}
