"""The parts of a message besides its text, and whether a chat template writes them."""

import json
import re
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from functools import cache, partial
from typing import Any, Literal, get_args

from rlzoo.types.images import IMAGE
from rlzoo.utils.input_limits import load_json

Message = dict[str, Any]
Render = Callable[[list[Message]], str]  # a chat template with its arguments
LossKey = Literal["weight", "loss", "step_loss_mask"]  # OpenAI, ms-swift, slime; 0: not trained

THOUGHT_KEYS = ("reasoning_content", "thinking", "reasoning")  # a template reads some of them
LOSS_KEYS: tuple[LossKey, ...] = get_args(LossKey)
LINK_KEYS = ("name", "tool_call_id")  # of a tool's result, which only say whose it is
MARKER = "rlzoo_marker"  # stands for a part of a message, to see where a template writes it


def called_functions(message: Mapping[str, Any]) -> list[dict[str, Any]]:
    """The object with `name` and `arguments` of each call of a message."""
    return [call.get("function", call) for call in message.get("tool_calls") or ()]


def with_functions(message: Message, functions: Sequence[dict[str, Any]]) -> Message:
    """A message with others in place of its `called_functions`."""
    if not functions:
        return message
    pairs = zip(message["tool_calls"], functions, strict=True)
    calls = [call | {"function": new} if "function" in call else new for call, new in pairs]
    return message | {"tool_calls": calls}


def message_text(message: Mapping[str, Any]) -> str:
    """What stands for a message in ids, logs and hints: its text, or else its calls."""
    text: str = message["content"].strip()
    if text or not message.get("tool_calls"):
        return text
    return json.dumps(called_functions(message), ensure_ascii=False, default=str)


def text_arguments(messages: Sequence[Message]) -> list[str]:
    """The arguments of calls that are JSON text, as OpenAI's interface has them."""
    values = (f.get("arguments") for message in messages for f in called_functions(message))
    return [value for value in values if isinstance(value, str)]


def parse_arguments(message: Message) -> Message:
    """A message with objects in place of its `text_arguments`."""
    functions = [dict(function) for function in called_functions(message)]
    for function in functions:
        if isinstance(function.get("arguments"), str):
            with suppress(ValueError):  # a tool may take plain text
                function["arguments"] = load_json(function["arguments"] or "{}")
    return with_functions(message, functions)


def further_keys(message: Message) -> set[str]:
    """The keys with a value that nothing but a chat template could read."""
    known = ("role", "content", *LOSS_KEYS, *(LINK_KEYS if message["role"] == "tool" else ()))
    return {key for key, value in message.items() if key not in known and value not in ("", [], {})}


def reads_key(key: str, messages: Sequence[Message], source: str, render: Render) -> bool:
    """Whether a chat template with this source names a key of messages, or writes it anyway."""
    if re.search(rf"""[.'"]{re.escape(key)}\b""", source):
        return True
    without = [{name: x for name, x in message.items() if name != key} for message in messages]
    return render(without) != render([*messages])


def without_spaces(text: str) -> str:
    return "".join(text.split())


def missing_part(messages: Sequence[Message], text: str, render: Render) -> str | None:
    """The name of a part of a chat that a template leaves out; None if it writes all.

    Templates shorten earlier answers on purpose, so only the calls of these count. Calls, thoughts
    and results of tools may be escaped or reformatted: markers are rendered in their place.

    Args:
        text: `render(messages)`.
    """
    characters = cache(partial(without_spaces, text))
    position = 0  # where the last message that was found ends
    names: dict[str, str] = {}  # of the parts, by their markers

    def is_written(content: str) -> bool:
        # Searching on from the last message keeps the time linear in the number of messages.
        nonlocal position
        content = content.strip()
        if (start := text.find(content, position)) >= 0:
            position = start + len(content)
            return True
        return all(without_spaces(piece) in characters() for piece in content.split(IMAGE))

    def mark(name: str) -> str:
        marker = f"{MARKER}_{len(names)}_"
        names[marker] = name
        return marker

    marked = []
    for number, message in enumerate(messages, 1):
        role = message["role"]
        markers: Message = {}
        if role in ("tool", "ipython"):
            markers["content"] = mark(f"the {role} turn")
        elif role != "assistant" and not is_written(message["content"]):
            return f"the {role} turn"
        if message.get("function_call"):  # OpenAI's earlier form of a call
            markers["function_call"] = {"name": mark("function_call"), "arguments": "{}"}
        thoughts = [key for key in THOUGHT_KEYS if str(message.get(key) or "").strip()]
        if thoughts and role == "assistant" and number == len(messages):
            markers |= dict.fromkeys(thoughts, mark(thoughts[0]))
        functions = [f | {"name": mark("tool_calls")} for f in called_functions(message)]
        marked.append(with_functions(message | markers, functions))
    written = {*re.findall(rf"{MARKER}_\d+_", render(marked))} if names else set()
    return next((name for marker, name in names.items() if marker not in written), None)
