"""Describes a requested reply format to the policy: JSON with a schema, or a tool call.

Other servers enforce the format by constrained decoding. The loss assumes unconstrained sampling,
so here the policy reads the demand in its prompt and learns to meet it. A schema is shown as a
template of the reply with placeholders, because small models that see the schema itself copy it
(experiments/agents).
"""

import json
from collections.abc import Mapping
from typing import Any

from rlzoo.environments.agents.chat_api import ChatRequest, ResponseFormat
from rlzoo.environments.xml_values import listed

# These keywords of a JSON schema do not constrain the reply, so they are not shown to the policy.
ANNOTATIONS = ("title", "$defs", "definitions", "$schema", "$id", "$comment")


class NoForm(ValueError):
    """Raised if a JSON schema, such as a tree's, cannot be shown as one fill-in template."""


def reply_instructions(request: ChatRequest, describes_tools: bool) -> str:
    """Returns the instructions on the reply's format, or "" if the request demands none.

    They are placed before the user's first message. A forced tool call gets instructions only if
    `describes_tools` is True.
    """
    if request.forces_call:
        sentence = call_instruction(request.tool_choice) if describes_tools else ""
    else:
        sentence = format_instruction(request.response_format)
    return f"{sentence}\n\n" if sentence else ""


def call_instruction(tool_choice: str | Mapping[str, Any] | None) -> str:
    function = tool_choice.get("function") if isinstance(tool_choice, Mapping) else None
    if isinstance(function, Mapping) and "name" in function:
        return f"Reply with a call of the function {function['name']}."
    return "Reply with a call of a function."


def format_instruction(response_format: ResponseFormat | None) -> str:
    if response_format is None or response_format.type == "text":
        return ""
    schema = response_format.reply_schema
    if not schema:
        return "Reply with only a JSON object."
    try:
        return f"Reply with only JSON of this form: {reply_form(schema, schema)}"
    except NoForm:
        return f"Reply with only JSON that follows this schema: {as_json(schema)}"


def reply_form(schema: Any, root: Mapping[str, Any], references: tuple[str, ...] = ()) -> str:
    """Renders a JSON schema as a template, such as `{"age": <integer> (minimum: 0)}`.

    Keywords that the template does not express follow it in parentheses, so that none is lost.

    Args:
        root: the whole schema, into which `$ref` points.
        references: the `$ref` values that have led to this schema, to detect recursion.
    """
    if not isinstance(schema, Mapping):
        raise NoForm
    rest = {key: value for key, value in schema.items() if key not in ANNOTATIONS}
    if rest.get("additionalProperties") is False:
        del rest["additionalProperties"]

    def form_of(part: Any) -> str:
        return reply_form(part, root, references)

    if "$ref" in rest:
        reference = rest.pop("$ref")
        if reference in references:
            raise NoForm
        form = reply_form(resolve(reference, root), root, (*references, reference))
    elif isinstance(rest.get("anyOf"), list):
        form = " or ".join(map(form_of, rest.pop("anyOf")))
    elif isinstance(rest.get("enum"), list):
        form = " or ".join(map(as_json, rest.pop("enum")))
        rest.pop("type", None)
    elif rest.get("type") == "array" and "items" in rest:
        form = f"[{form_of(rest.pop('items'))}, ...]"
        del rest["type"]
    elif rest.get("type") == "object" and isinstance(rest.get("properties"), Mapping):
        required = listed(rest, "required")
        rest.pop("required", None)
        fields = [
            f"{as_json(name)}: {form_of(part)}{'' if name in required else ' (optional)'}"
            for name, part in rest.pop("properties").items()
        ]
        form = f"{{{', '.join(fields)}}}"
        del rest["type"]
    else:
        types = rest.pop("type", "any value")
        form = f"<{' or '.join(map(str, types)) if isinstance(types, list) else types}>"
    return form + keyword_notes(rest)


def keyword_notes(keywords: Mapping[str, Any]) -> str:
    # Remaining schema keywords are shown as notes in parentheses. That does not work for a `$ref`,
    # since the policy does not see the definitions that it points to.
    if '"$ref"' in as_json(keywords):
        raise NoForm
    notes = [
        str(value) if key == "description" else f"{key}: {as_json(value)}"
        for key, value in keywords.items()
    ]
    return f" ({'; '.join(notes)})" if notes else ""


def resolve(reference: Any, root: Mapping[str, Any]) -> Any:
    """Returns the part of a schema to which a `$ref` such as `#/$defs/Person` points."""
    document, *keys = str(reference).split("/")
    part: Any = root
    for key in keys:
        part = part.get(key) if isinstance(part, Mapping) else None
    return part if document == "#" else None


def as_json(value: Any) -> str:
    return json.dumps(value, ensure_ascii=False)
