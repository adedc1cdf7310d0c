"""Parses the cells of a data file as questions, chats and their messages."""

import json
import re
from collections.abc import Sequence
from typing import Any

from rlzoo.data.cell_text import filled_columns, is_filled, json_value, parse_text, to_text
from rlzoo.data.chat_layouts import CALLS, ROLES, read_role, role_of, standard_chat
from rlzoo.data.messages import called_functions, message_text
from rlzoo.data.tables import InvalidRow, Row
from rlzoo.types import get_cell

Turns = tuple[dict[str, Any], ...]
# The usual names of a column that holds chats.
CHATS = ("messages", "conversations")
# NeMo Gym stores each prompt as a request to OpenAI's API, with the chat and its tool schemas.
REQUEST = "responses_create_params"
REQUEST_CHAT = f"{REQUEST}.input"
REQUEST_TOOLS = f"{REQUEST}.tools"
KNOWN_ROLES = ("system", "user", "assistant", "tool")
# Matches the start of a list of messages that is serialized as a string.
_CHAT = re.compile(
    r"""\s*\[\s*\{(?:\s*["'](?:role|content)["']\s*:|.*["']from["']\s*:\s*["'](?:human|user)["'])""",
    re.DOTALL,
)
# In a message whose content is a list of parts, these values of `type` mark an image.
IMAGE_PARTS = ("image", "image_url", "input_image")
IMAGE_TYPE = re.compile(r"""["']type["']\s*:\s*["'](?:input_)?image""")


def read_messages(chat: Sequence[Any]) -> Turns:
    """Normalizes a chat of any layout that `standard_chat` and `read_message` know."""
    if is_plain_chat(chat):
        return tuple(map(dict, chat))
    return tuple(map(read_message, standard_chat(chat)))


def is_plain_chat(cell: Any) -> bool:
    """Returns whether a cell is a list of messages that have only a standard role and a text."""
    return isinstance(cell, list) and all(map(is_plain_message, cell))


def is_plain_message(turn: Any) -> bool:
    if not isinstance(turn, dict) or len(turn) != 2:
        return False
    return turn.get("role") in KNOWN_ROLES and isinstance(turn.get("content"), str)


def read_message(turn: Any) -> dict[str, Any]:
    """Normalizes a chat message to a dict with `role`, `content` and its other non-null keys.

    ShareGPT's keys `from` and `value` are accepted too. Roles get the spelling that chat templates
    expect, so ` SYSTEM ` becomes `system`.
    """
    fields = {k: x for k, x in turn.items() if x is not None} if isinstance(turn, dict) else {}
    if is_sharegpt := "role" not in fields:
        fields = {{"from": "role", "value": "content"}.get(k, k): x for k, x in fields.items()}
    role = fields.get("role")
    fields = json_value(fields)
    # Drop an empty `tool_calls`: some chat templates treat any message with this key as a tool
    # call.
    if calls := read_objects(fields.pop("tool_calls", None), "tool_calls"):
        fields["tool_calls"] = calls
    if not all(isinstance(f, dict) and f.get("name") for f in called_functions(fields)):
        raise InvalidRow(f"has tool_calls without a function name: {calls!s:.80}")
    content = fields.get("content", "" if calls else None)
    if not isinstance(role, str) or content is None:
        raise InvalidRow(f"is a list, but not of messages with 'role' and 'content': {turn!s:.80}")
    role = read_role(role)
    if is_sharegpt and role not in KNOWN_ROLES:
        raise InvalidRow(f"has the role {role!r}, which is not one of {(*KNOWN_ROLES, *ROLES)}")
    content = result_text(content) if role == "tool" else join_content(content)
    if not isinstance(content, str):
        raise InvalidRow(f"has a message from {role} whose content is not text: {content!s:.80}")
    return {**fields, "role": role, "content": content}


def result_text(content: Any) -> str:
    """Returns a tool's result as text. A result that is data, such as an object, becomes JSON."""
    parts = content if isinstance(content, list) else ()
    if any(isinstance(x, dict) and ("text" in x or x.get("type") in IMAGE_PARTS) for x in parts):
        content = join_content(content)
    if isinstance(content, str):
        return content
    return json.dumps(content, ensure_ascii=False, default=str)


def join_content(content: Any) -> Any:
    """Joins message content that is a list of text parts (OpenAI's format) into one string."""
    if not isinstance(content, list) or not content:
        return content
    parts = [part for part in content if isinstance(part, dict)]
    for part in parts:
        if part.get("type") not in (None, "text", "input_text", "output_text"):
            supported = "text is" if part["type"] in IMAGE_PARTS else "text and images are"
            raise InvalidRow(
                f"has content of type {part['type']!r}, but only {supported} supported"
            )
    texts = [part["text"] for part in parts if part.get("text") is not None]
    return "".join(map(str, texts)) if len(texts) == len(content) else content


def has_image_parts(cell: Any) -> bool:
    """Returns whether a cell is a chat in which some message contains an image part."""
    if isinstance(cell, str):
        return cell[:1] == "[" and bool(IMAGE_TYPE.search(cell)) and is_chat(cell)
    messages = cell if isinstance(cell, list) else ()
    contents = (message.get("content") for message in messages if isinstance(message, dict))
    parts = (part for content in contents if isinstance(content, list) for part in content)
    return any(isinstance(part, dict) and part.get("type") in IMAGE_PARTS for part in parts)


def read_objects(value: Any, name: str) -> list[dict[str, Any]]:
    """Reads a list of tool schemas or tool calls, which may be empty or a JSON string."""
    if isinstance(value, str) and is_filled(value):
        value = parse_text(value, f"list of {name}")
    if not is_filled(value):
        return []
    if not isinstance(value, list) or not all(isinstance(item, dict) for item in value):
        raise InvalidRow(f"has {name} that are not a list of objects: {value!s:.80}")
    return [*map(json_value, value)]


def read_arguments(value: Any) -> dict[str, Any]:
    """Reads chat template arguments from a dict or a JSON string, and drops null values."""
    if isinstance(value, str):
        value = parse_text(value, "mapping")
    if not isinstance(value, dict):
        raise InvalidRow(f'is {value!s:.80}, not an object such as {{"enable_thinking": false}}')
    return {name: json_value(cell) for name, cell in value.items() if cell is not None}


def is_chat(value: Any) -> bool:
    """Returns whether a cell is a chat: a list of any kind, or serialized messages."""
    if isinstance(value, str):
        return bool(_CHAT.match(value)) or first_role(value) in KNOWN_ROLES
    return isinstance(value, list)


def first_role(text: str) -> str | None:
    """Returns the role of the first message in a serialized chat, or None for any other text."""
    if not re.match(r"\s*\[\s*\{", text):
        return None
    try:
        messages = parse_text(text, "chat")
    except InvalidRow:
        return None
    match messages:
        case [{"role": str(role), "content": _} | {"from": str(role), "value": _}, *_]:
            return read_role(role)
    return None


def read_question(value: Any, system: Any = None) -> tuple[Turns | None, str]:
    """Reads a question cell; returns (chat messages, question text).

    The messages are None if the cell is plain text.

    A chat must not end with an assistant message. If it does not begin with a system message,
    `system` is inserted as one.
    """
    if isinstance(value, str) and is_chat(value):
        value = parse_text(value, "chat")
    if not isinstance(value, list):
        return None, to_text(value)
    if not value:
        raise InvalidRow("is an empty list of messages")
    turns = [*read_messages(value)]
    if is_filled(system) and turns[0]["role"] != "system":
        turns.insert(0, {"role": "system", "content": to_text(system)})
    texts = [(turn["role"], message_text(turn)) for turn in turns]
    for role, text in texts:
        # Tool results and system messages may be empty. An empty system message replaces the chat
        # template's default system prompt.
        if not text and role not in ("system", "tool"):
            raise InvalidRow(f"has an empty message from {role}")
    if role == "assistant":
        raise InvalidRow(
            "ends with an assistant message. If that is the answer, exclude it by adding .:-1 to "
            "the column name, as in messages.:-1. If it is a prefill for the response, render the "
            "chats to text with `continue_final_message` and set data/template=raw"
        )
    joined = "\n\n".join(f"{role}: {text}" for role, text in texts)
    return tuple(turns), text if len(texts) == 1 else joined


def is_answer(message: Any) -> bool:
    """Returns whether a message comes from the assistant."""
    return role_of(message) in ("assistant", *CALLS)


def has_request(row: Row) -> bool:
    """Returns whether a row has a request of NeMo Gym, with a message of the user."""
    chat = get_cell(row, REQUEST_CHAT)
    return "user" in map(role_of, chat) if isinstance(chat, list) else is_filled(chat)


def detect_chat(rows: Sequence[Row]) -> tuple[str, str | None] | None:
    """Detects the chat column, and returns (column name, dotted path to the worked solution).

    The solution is the last message if the chats end with the assistant, and otherwise None.
    Without a chat column, the result is None.
    """
    for name in filled_columns(CHATS, rows):
        last = [turn for row in rows if isinstance(turn := get_cell(row, f"{name}.-1"), dict)]
        if last:
            return name, f"{name}.-1" if any(map(is_answer, last)) else None
    return None
