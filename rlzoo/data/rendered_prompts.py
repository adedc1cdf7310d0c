"""Recognizes prompts that the data has already rendered with a chat template."""

from __future__ import annotations

import logging
import re
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Any, NamedTuple

from rlzoo.data.cell_text import texts
from rlzoo.data.chat_templates import EXAMPLE, TEMPLATE_ERRORS
from rlzoo.data.inspection import ends_of
from rlzoo.types import Prompt
from rlzoo.utils.weak_cache import weak_cache

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase

log = logging.getLogger(__name__)

# Matches a turn marker in a chat template's output, such as <|im_start|>user, [INST] or User:.
MARKER = re.compile(r"<[^<>\s]+>\w*|\[[^\[\]\s]+\]|(?:#+ )?\w+:")
# Matches a text that begins with the turn marker of a common template, or prefills a thought.
LOOKS_RENDERED = re.compile(r"\A(?:<s>|<bos>)?(?:<[|｜]|\[INST\]|<start_of_turn>)|<think>\Z")


class TurnMarkers(NamedTuple):
    """The texts with which a chat template separates turns."""

    openings: tuple[str, ...]  # the markers that a rendered prompt may begin with
    closing: str  # the first marker after a question


def rendered_text(
    prompt: Prompt, tokenizer: PreTrainedTokenizerBase, options: Mapping[str, Any]
) -> str | None:
    """Returns a prompt's text if it is already in the chat template's format, and else None.

    Such a text begins with the marker of a turn, and has the marker that follows a question.
    """
    if prompt.images or (prompt.turns and not is_user_message(prompt.turns)):
        return None
    text: str = prompt.turns[0]["content"] if prompt.turns else prompt.question
    start = text.lstrip()
    if not MARKER.match(start):
        return None
    markers = turn_markers(tokenizer, options.get("chat_template"))
    if not start.startswith(markers.openings) or markers.closing not in text:
        return None
    # A question is stripped when it is read, but the line break after a turn's header matters.
    return next((cell for cell in texts(dict(prompt.row)) if cell.strip() == text), text)


def is_user_message(turns: Sequence[Mapping[str, Any]]) -> bool:
    return [turn["role"] for turn in turns] == ["user"]


def turn_markers(tokenizer: PreTrainedTokenizerBase, template: str | None) -> TurnMarkers:
    """Finds a chat template's markers by rendering sample chats with it."""
    cache = measured_markers(tokenizer)
    key = template, str(tokenizer.chat_template)
    if key not in cache:
        openings = set()
        closing = ""
        for roles in (["user"], ["system", "user"]):
            chat = [{"role": role, "content": EXAMPLE} for role in roles]
            # The template may reject a system message.
            with suppress(*TEMPLATE_ERRORS):
                text = tokenizer.apply_chat_template(
                    chat, chat_template=template, add_generation_prompt=True, tokenize=False
                )
                *before, after = str(text).split(EXAMPLE)
                openings |= {*MARKER.findall(" ".join(before))}
                closing = "".join(MARKER.findall(after)[:1])
        cache[key] = TurnMarkers(tuple(openings - {closing}), closing)
    return cache[key]


@weak_cache
def measured_markers(tokenizer: PreTrainedTokenizerBase) -> dict[object, TurnMarkers]:
    """Returns the cache of `turn_markers` for a tokenizer."""
    return {}


def report_rendered(
    prompts: Sequence[Prompt], tokenizer: PreTrainedTokenizerBase, options: Mapping[str, Any]
) -> None:
    """Logs which prompts are used unchanged, and warns of those in another template's format."""
    others = [prompt for prompt in prompts if rendered_text(prompt, tokenizer, options) is None]
    if len(others) < len(prompts):
        log.info("Prompts that are already in the chat template's format are used unchanged.")
    if foreign := [prompt for prompt in others if LOOKS_RENDERED.search(ends_of(prompt.question))]:
        log.warning(
            f"Prompt {foreign[0].id!r} ({foreign[0].question[:60]!r}) seems to contain chat "
            "template tokens, but is not in this model's format, so it is rendered as a question. "
            "Set data/template=raw to use the text as is, or remove the tokens."
        )
