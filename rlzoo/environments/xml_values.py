"""Converts the text of an argument in an XML tool call to the type that its schema demands.

Chat templates write a string as it is, and other values as JSON or as Python literals. A tool call
in JSON needs the same conversion if the policy has put quotes around a value that is not a string.
"""

import ast
import json
from collections.abc import Mapping
from typing import Any

TYPES: dict[str, tuple[type, ...]] = {
    "string": (str,),
    "boolean": (bool,),
    "integer": (int,),
    "number": (int, float),
    "array": (list,),
    "object": (dict,),
    "null": (type(None),),
}
UNREADABLE = (ValueError, SyntaxError, TypeError, RecursionError, MemoryError)


def read_value(text: str, schema: Any) -> Any:
    """Parses an argument's text as a JSON or Python literal, or else returns the text.

    If a parameter accepts both strings and other types, a text that is a literal of such a type is
    converted. For example, the text `None` becomes None for `str | None`.
    """
    types = allowed_types(schema)
    if types == {str} or text in listed(schema, "enum"):
        return text
    try:
        value = read_literal(text)
    except UNREADABLE:
        return text
    if str in types and (isinstance(value, str) or type(value) not in types):
        return text
    return value


def unquote(value: Any, schema: Any) -> Any:
    """Converts a quoted JSON argument to the type that its parameter takes, such as "3" to 3."""
    if not isinstance(value, str) or takes_text(schema, value):
        return value
    spelled = read_value(value, schema)
    return spelled if type(spelled) in allowed_types(schema) else value


def is_text_for_flag(value: Any, schema: Any) -> bool:
    """Returns whether a string is passed to a tool's boolean parameter.

    Such a string is misleading, since even "no" is truthy.
    """
    is_flag = bool in allowed_types(schema)
    return is_flag and isinstance(value, str) and not takes_text(schema, value)


def takes_text(schema: Any, text: str) -> bool:
    """Returns whether a tool parameter's JSON schema accepts `text` as a string."""
    types = allowed_types(schema)
    # A schema may have no valid JSON type. For example, the user's agent program may declare a
    # tool's parameter as "str".
    is_unknown = types <= {type(None)}
    return is_unknown or str in types or text in listed(schema, "enum")


def allowed_types(schema: Any) -> set[type]:
    if options := listed(schema, "anyOf"):
        types = {type_ for option in options for type_ in allowed_types(option)}
    else:
        names = listed(schema, "type") or [*TYPES]
        types = {type_ for name in names for type_ in TYPES.get(str(name), ())}
    return types | {type(None)} if any(listed(schema, "nullable")) else types


def listed(schema: Any, key: str) -> list[Any]:
    """Returns a JSON schema keyword's value as a list; a missing keyword gives [].

    The schema of an agent's tool need not be a dictionary: it may be `true` or any other JSON.
    """
    value = schema.get(key) if isinstance(schema, Mapping) else None
    if isinstance(value, list | tuple):
        return [*value]
    return [] if value is None else [value]


def read_literal(text: str) -> Any:
    try:
        return json.loads(text)
    except ValueError:
        value = ast.literal_eval(text.strip())
    # This raises an error for sets, bytes and other values that a chat message cannot hold.
    json.dumps(value)
    return value
