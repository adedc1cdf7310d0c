"""Handles tool calls and reasoning in chat messages, and checks that a template renders them."""

import json
import re
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from functools import cache, partial
from typing import Any, Literal, get_args

from rlzoo.types.images import IMAGE
from rlzoo.utils.input_limits import load_json

Message = dict[str, Any]
# A function that applies a chat template, with its arguments already bound.
Render = Callable[[list[Message]], str]
# The message keys that OpenAI, ms-swift and slime use for loss masking. A message is excluded from
# the loss if such a key is 0.
LossKey = Literal["weight", "loss", "step_loss_mask"]

# These keys of a message may hold its reasoning. Each chat template reads only some of them.
THOUGHT_KEYS = ("reasoning_content", "thinking", "reasoning")
LOSS_KEYS: tuple[LossKey, ...] = get_args(LossKey)
# In a tool result, these keys only say which tool call it answers, so a chat template may ignore
# them.
LINK_KEYS = ("name", "tool_call_id")
# A unique dummy text. It replaces a piece of a message, to find out where the chat template renders
# that piece.
MARKER = "rlzoo_marker"


def called_functions(message: Mapping[str, Any]) -> list[dict[str, Any]]:
    """Returns the dict with `name` and `arguments` for each tool call of a message."""
    return [call.get("function", call) for call in message.get("tool_calls") or ()]


def with_functions(message: Message, functions: Sequence[dict[str, Any]]) -> Message:
    """Returns a copy of a message whose tool calls have the given names and arguments."""
    if not functions:
        return message
    pairs = zip(message["tool_calls"], functions, strict=True)
    calls = [call | {"function": new} if "function" in call else new for call, new in pairs]
    return message | {"tool_calls": calls}


def message_text(message: Mapping[str, Any]) -> str:
    """Returns a message's text, or its tool calls as JSON if it has no text.

    The result is used in ids, logs and hints.
    """
    text: str = message["content"].strip()
    if text or not message.get("tool_calls"):
        return text
    return json.dumps(called_functions(message), ensure_ascii=False, default=str)


def text_arguments(messages: Sequence[Message]) -> list[str]:
    """Returns those tool call arguments that are given as JSON strings instead of dicts.

    OpenAI's API uses such strings.
    """
    values = (f.get("arguments") for message in messages for f in called_functions(message))
    return [value for value in values if isinstance(value, str)]


def parse_arguments(message: Message) -> Message:
    """Returns a copy of a message with its tool call arguments parsed from JSON strings."""
    functions = [dict(function) for function in called_functions(message)]
    for function in functions:
        if isinstance(function.get("arguments"), str):
            # Arguments that are not JSON stay unchanged, since a tool may take plain text.
            with suppress(ValueError):
                function["arguments"] = load_json(function["arguments"] or "{}")
    return with_functions(message, functions)


def further_keys(message: Message) -> set[str]:
    """Returns a message's non-empty keys other than standard keys such as `role` and `content`.

    All keys count except `role`, `content`, LOSS_KEYS, and the LINK_KEYS of a tool result. So
    `tool_calls` and the reasoning keys count too. These keys matter only if the chat template reads
    them.
    """
    known = ("role", "content", *LOSS_KEYS, *(LINK_KEYS if message["role"] == "tool" else ()))
    return {key for key, value in message.items() if key not in known and value not in ("", [], {})}


def reads_key(key: str, messages: Sequence[Message], source: str, render: Render) -> bool:
    """Returns whether a chat template uses a key of the messages.

    It does if its `source` mentions the key, or if removing the key changes the rendered text.
    """
    if re.search(rf"""[.'"]{re.escape(key)}\b""", source):
        return True
    without = [{name: x for name, x in message.items() if name != key} for message in messages]
    return render(without) != render([*messages])


def without_spaces(text: str) -> str:
    return "".join(text.split())


def with_named_ids(renamed: Message, original: Message) -> Message:
    """Renames the tools in the ids of a message's calls too, since a template may write only those.

    Such an id looks like `functions.NAME:0`.
    """
    calls = []
    names = zip(called_functions(original), called_functions(renamed), strict=True)
    for call, (old, new) in zip(renamed.get("tool_calls") or (), names, strict=True):
        call_id = str(call.get("id")).replace(f".{old.get('name')}:", f".{new['name']}:")
        calls.append(call | {"id": call_id} if call.get("id") else call)
    return renamed | {"tool_calls": calls} if calls else renamed


def missing_part(messages: Sequence[Message], text: str, render: Render) -> str | None:
    """Checks that the chat template renders all of a chat; returns what is missing, or None.

    Templates shorten earlier assistant turns on purpose, so the text of assistant turns is not
    checked. Their tool calls are checked, and so is the reasoning of a final assistant turn. Tool
    calls, reasoning and tool results may be escaped or reformatted, so they are checked by
    rendering markers in their place.

    Args:
        text: the result of `render(messages)`.
    """
    characters = cache(partial(without_spaces, text))
    position = 0  # the end of the last message found in `text`
    # To test whether the chat template renders content such as tool calls, that content is replaced
    # by unique marker strings. This dict maps each marker to a name for the content it replaces.
    names: dict[str, str] = {}

    def is_written(content: str) -> bool:
        # Each search starts where the previous message ended, so the total time is linear in the
        # number of messages.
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
            # A template may escape the text, or take out a switch such as /no_think. The turn
            # counts as rendered if both of its ends are.
            name = f"the {role} turn"
            markers["content"] = f"{mark(name)} {message['content']} {mark(name)}"
        if message.get("function_call"):  # OpenAI's legacy format of a tool call
            markers["function_call"] = {"name": mark("function_call"), "arguments": "{}"}
        thoughts = [key for key in THOUGHT_KEYS if str(message.get(key) or "").strip()]
        if thoughts and role == "assistant" and number == len(messages):
            markers |= dict.fromkeys(thoughts, mark(thoughts[0]))
        functions = [f | {"name": mark("tool_calls")} for f in called_functions(message)]
        marked.append(with_named_ids(with_functions(message | markers, functions), message))
    written = {*re.findall(rf"{MARKER}_\d+_", render(marked))} if names else set()
    return next((name for marker, name in names.items() if marker not in written), None)
