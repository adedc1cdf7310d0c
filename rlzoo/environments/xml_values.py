"""Reads an argument of a call in XML, which is bare text, by the JSON schema of its parameter.

Chat templates write a string as it is, and other values as JSON or as Python spells them. A call in
JSON has the same problem where the policy has put quotes around a value that is no string.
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
    """The value that a text stands for; the text itself if it spells none.

    If a parameter takes strings and other types, a text that spells such a value is that value:
    `None` for `str | None`.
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
    """An argument in JSON as the type that its parameter takes in place of text: 3 for "3"."""
    if not isinstance(value, str) or takes_text(schema, value):
        return value
    spelled = read_value(value, schema)
    return spelled if type(spelled) in allowed_types(schema) else value


def is_text_for_flag(value: Any, schema: Any) -> bool:
    """Whether a boolean parameter would get a text, for which even "no" counts as true."""
    is_flag = bool in allowed_types(schema)
    return is_flag and isinstance(value, str) and not takes_text(schema, value)


def takes_text(schema: Any, text: str) -> bool:
    """Whether a parameter may get this text as a string."""
    types = allowed_types(schema)
    is_unknown = types <= {type(None)}  # such as the type "str" of an agent's tool
    return is_unknown or str in types or text in listed(schema, "enum")


def allowed_types(schema: Any) -> set[type]:
    if options := listed(schema, "anyOf"):
        types = {type_ for option in options for type_ in allowed_types(option)}
    else:
        names = listed(schema, "type") or [*TYPES]
        types = {type_ for name in names for type_ in TYPES.get(str(name), ())}
    return types | {type(None)} if any(listed(schema, "nullable")) else types


def listed(schema: Any, key: str) -> list[Any]:
    """The values of a keyword. The schema of an agent's tool may be `true`, or any other JSON."""
    value = schema.get(key) if isinstance(schema, Mapping) else None
    if isinstance(value, list | tuple):
        return [*value]
    return [] if value is None else [value]


def read_literal(text: str) -> Any:
    try:
        return json.loads(text)
    except ValueError:
        value = ast.literal_eval(text.strip())
    json.dumps(value)  # raises for sets, bytes and other values that no message can hold
    return value
