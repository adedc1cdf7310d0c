"""Prepares the inputs of reward functions: removes stop strings, and copies the data."""

import re
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from typing import Any

from rlzoo.rewards.math.extraction import BEGIN, END, begins_thoughts
from rlzoo.types import Prompt
from rlzoo.types.images import vision

# Matches a closing tag or a closing bracket, which may follow a quote.
CLOSING = re.compile(r"""</(?!s>)|\[/|<\|?end_|\\end\{|[\\"']?[)\]}]""")
# These delimiters open and close with the same characters.
PAIRED = ("```", "$$", "$", "**")
# The last message of an episode has this key if the policy began that message inside a thought.
# Reward functions do not see the key, but `Prompt.opens_think`.
OPENS_THINK = "opens_think"


def with_opening_tag(prompt: Prompt, text: str) -> str:
    """Returns a response as if it had opened the thought that its prompt opens.

    A grader that skips thinking reads this text, so that it does not matter who wrote the tag.
    """
    if not prompt.opens_think:
        return text
    if prompt.thought_end:
        text = text.replace(prompt.thought_end, "</think>")
    return f"<think>{text}"


def prompt_of_answer(prompt: Prompt, messages: Sequence[Mapping[str, Any]] | None) -> Prompt:
    """Returns the prompt with the `opens_think` of an episode's last message, if there is one."""
    return replace(prompt, opens_think=OPENS_THINK in messages[-1]) if messages else prompt


def copy_messages(messages: Sequence[Mapping[str, Any]] | None) -> list[dict[str, Any]] | None:
    """Copies the messages of an episode for a reward function."""
    if messages is None:
        return None
    return [{k: copy_containers(x) for k, x in m.items() if k != OPENS_THINK} for m in messages]


def without_stop(text: str, stop_strings: Sequence[str]) -> str:
    """Cuts a response at its first stop string, for example the start of a new question.

    A stop string that closes a part of the response is kept, since rewards look for `</answer>`.
    """
    spans = [(text.find(x) + len(x), text.find(x)) for x in stop_strings if x in text]
    if not spans:
        return text
    end, start = min(spans)
    string = text[start:end].strip()
    closes = CLOSING.match(string) or (string in PAIRED and text.count(string, 0, start) % 2)
    return text[: end if closes else start]


def is_stopped_in_thought(prompt: Prompt, text: str, stop_strings: Sequence[str]) -> bool:
    """Returns whether a stop string has ended a response while a thought was still open."""
    if not any(string in text for string in stop_strings):
        return False
    text = with_opening_tag(prompt, text)
    start = max((end.end() for end in END.finditer(text)), default=0)
    return any(map(begins_thoughts, BEGIN.finditer(text[start:])))


def group_indices(prompts: Sequence[Prompt], indices: Iterable[int]) -> list[list[int]]:
    """Groups response indices by prompt. `prompts[i]` is the prompt of response i."""
    groups: dict[str, list[int]] = {}
    for i in indices:
        groups.setdefault(prompts[i].id, []).append(i)
    return [*groups.values()]


def number_groups(prompts: Sequence[Prompt]) -> list[int]:
    """Returns each response's group index. Responses to the same prompt share an index.

    The groups are counted from 0.
    """
    numbers: dict[str, int] = {}
    return [numbers.setdefault(prompt.id, len(numbers)) for prompt in prompts]


def copy_containers(value: Any) -> Any:
    """Copies nested dicts, lists and sets. Strings and other objects are not copied."""
    kind = type(value)
    if kind is dict:
        return {key: copy_containers(item) for key, item in value.items()}
    return kind(map(copy_containers, value)) if kind in (list, tuple, set) else value


def copy_prompt(prompt: Prompt) -> Prompt:
    """Copies a prompt, so that changes by user code do not affect other responses or steps.

    The copy's row contains the images that are embedded in the data.
    """
    if prompt.images is not None:
        prompt = replace(prompt, row=vision("rows").with_contents(prompt.row, prompt.images))
    names = ("row", "turns", "ground_truth", "completion", "template_arguments")
    return replace(prompt, **{name: copy_containers(getattr(prompt, name)) for name in names})
