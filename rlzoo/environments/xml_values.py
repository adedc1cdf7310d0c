"""Reads an argument of a call in XML, which is bare text, by the JSON schema of its parameter.

Chat templates write a string as it is, and other values as JSON or as Python spells them.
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


def read_value(text: str, schema: Mapping[str, Any]) -> Any:
    """The value that a text stands for; the text itself if it spells none.

    If a parameter takes strings and other types, a text that spells such a value is that value:
    `None` for `str | None`.
    """
    types = allowed_types(schema)
    if types == {str} or text in schema.get("enum", ()):
        return text
    try:
        value = read_literal(text)
    except UNREADABLE:
        return text
    if str in types and (isinstance(value, str) or type(value) not in types):
        return text
    return value


def allowed_types(schema: Mapping[str, Any]) -> set[type]:
    if "anyOf" in schema:
        types = {type_ for option in schema["anyOf"] for type_ in allowed_types(option)}
    else:
        names = schema.get("type", [*TYPES])
        names = [names] if isinstance(names, str) else names
        types = {type_ for name in names for type_ in TYPES.get(name, ())}
    return types | {type(None)} if schema.get("nullable") else types


def read_literal(text: str) -> Any:
    try:
        return json.loads(text)
    except ValueError:
        value = ast.literal_eval(text.strip())
    json.dumps(value)  # raises for sets, bytes and other values that no message can hold
    return value
