"""Converts the tool calls and results of other chat layouts to OpenAI's, which chat templates read.

ms-swift and LLaMA-Factory give a call a message and a role of its own. OpenAI's Responses API has
items with a type in place of a role. Anthropic's API has blocks within a message's content.
"""

import unicodedata
from collections.abc import Iterator, Sequence
from typing import Any

from rlzoo.data.cell_text import is_filled, parse_text
from rlzoo.data.messages import Message

ROLES = {
    **dict.fromkeys(("gpt", "chatgpt", "bing", "bard"), "assistant"),
    "human": "user",
    "tool_response": "tool",
}
# The roles or types of a message that is a tool call.
CALLS = ("tool_call", "function_call")
# The roles or types of a message that answers such a call. Elsewhere, a chat template may know
# these roles itself.
RESULTS = ("observation", "function", "function_response", "function_call_output")


def read_role(text: str) -> str:
    role = unicodedata.normalize("NFKC", text).strip(" .:").lower()
    return ROLES.get(role, role)


def role_of(message: Any) -> str | None:
    """Returns the role of a message in any layout, or None for a value that is no message."""
    if not isinstance(message, dict):
        return None
    return read_role(str(message.get("role") or message.get("from") or message.get("type")))


def standard_chat(chat: Sequence[Any]) -> list[Any]:
    """Returns a chat with its calls in `tool_calls`, and their results in messages of `tool`.

    Calls join the assistant's message before them, and reasoning the one after it. All other
    messages stay as they are.
    """
    messages: list[Any] = []
    has_called = False
    for message in chat:
        role = role_of(message)
        if role in CALLS:
            has_called = True
            turn = messages.pop() if messages and role_of(messages[-1]) == "assistant" else {}
            messages.append(with_calls(turn, message))
        elif role == "reasoning" and message.get("type") == role:
            if text := reasoning_text(message):
                messages.append({"role": "assistant", "reasoning_content": text})
        elif role == "assistant" and messages and is_only_reasoning(messages[-1]):
            messages += split_blocks(message | messages.pop())
        elif role in RESULTS and has_called:
            messages.append(tool_result(content_of(message), message.get("call_id")))
        else:
            messages += split_blocks(message)
    return messages


def request_chat(request: Message) -> list[Any]:
    """Returns the chat of a request to OpenAI's Responses API, whose `input` may be a text."""
    chat = request.get("input")
    if not isinstance(chat, list):
        chat = [{"role": "user", "content": chat}]
    if is_filled(request.get("instructions")):
        chat = [{"role": "system", "content": request["instructions"]}, *chat]
    # Few chat templates know the role `developer`, which is this API's name for `system`.
    return [x | {"role": "system"} if role_of(x) == "developer" else x for x in chat]


def standard_schema(tool: Message) -> Message:
    """Wraps a tool's schema as chat templates expect, if it has the function's fields itself."""
    if "function" in tool or "name" not in tool:
        return tool
    return {"type": "function", "function": {k: x for k, x in tool.items() if k != "type"}}


def reasoning_text(item: Message) -> str:
    parts = item.get("content") or item.get("summary") or ()
    return "\n\n".join(str(x["text"]) for x in parts if isinstance(x, dict) and x.get("text"))


def is_only_reasoning(message: Any) -> bool:
    return isinstance(message, dict) and message.keys() == {"role", "reasoning_content"}


def content_of(message: Message) -> Any:
    values = (message.get(key) for key in ("content", "value", "output"))
    return next((value for value in values if value is not None), None)


def with_calls(turn: Message, message: Message) -> Message:
    """Adds the calls of a message to an assistant's turn, which may be empty."""
    content = content_of(message)
    if isinstance(content, str):
        content = parse_text(content, "tool call")
    if content is None:
        content = {"name": message.get("name"), "arguments": message.get("arguments")}
    functions = content if isinstance(content, list) else [content]
    calls = [tool_call(function, message.get("call_id")) for function in functions]
    # Other keys stay, such as `loss`, which masks the turn.
    converted = ("from", "value", "type", "name", "arguments", "call_id", "id", "status")
    fields = [*message.items(), *turn.items()]
    others = {key: value for key, value in fields if key not in converted and value is not None}
    calls = [*(turn.get("tool_calls") or ()), *calls]
    return others | {"role": "assistant", "content": content_of(turn) or "", "tool_calls": calls}


def split_blocks(message: Any) -> Iterator[Any]:
    """Yields a message without its blocks `tool_use` and `tool_result`, and what replaces them."""
    blocks = message.get("content") if isinstance(message, dict) else None
    if not isinstance(blocks, list):
        yield message
        return
    calls = [block for block in blocks if role_of(block) == "tool_use"]
    results = [block for block in blocks if role_of(block) == "tool_result"]
    rest = [block for block in blocks if role_of(block) not in ("tool_use", "tool_result")]
    for block in results:
        yield tool_result(block.get("content") or "", block.get("tool_use_id"))
    if calls:
        tool_calls = [
            tool_call({"name": block.get("name"), "arguments": block.get("input")}, block.get("id"))
            for block in calls
        ]
        yield message | {"content": rest or "", "tool_calls": tool_calls}
    elif rest or not results:
        yield message | {"content": rest}


def tool_call(function: Any, call_id: str | None) -> Message:
    return {"type": "function", "function": function} | ({"id": call_id} if call_id else {})


def tool_result(content: Any, call_id: str | None) -> Message:
    return {"role": "tool", "content": content} | ({"tool_call_id": call_id} if call_id else {})
