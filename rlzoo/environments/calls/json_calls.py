"""Reads calls that are JSON objects, such as `<tool_call>{"name": "f", "arguments": {}}`."""

import json
import re
from dataclasses import dataclass
from typing import Any

from rlzoo.environments.calls.syntax import (
    INVALID,
    Call,
    CallSyntax,
    Parameters,
    json_at,
    typed_call,
)

# Llama 3.1 may begin a tool call with this token, although its template writes none.
PYTHON_TAG = "<|python_tag|>"
SPACES = re.compile(r"\s*")


@dataclass
class JsonCalls(CallSyntax):
    """Each call is a JSON object with a name and arguments, alone or in a list."""

    # The tags around a call or a list of calls. Each may be empty.
    begin: str = "<tool_call>"
    end: str = "</tool_call>"
    name_key: str = "name"
    arguments_key: str = "arguments"

    def __post_init__(self) -> None:
        self.opening = re.escape(self.begin) or rf"\{{|{re.escape(PYTHON_TAG)}"
        self.lead = ""
        tags = [re.escape(tag) for tag in (self.begin, self.end) if tag]
        self.boundary = re.compile("|".join([*tags, r"\Z"]))

    def read(self, text: str, start: int, parameters: Parameters) -> tuple[list[Call], int]:
        if not self.begin:
            return self._read_untagged(text, start, parameters)
        start += len(self.begin)
        _, end = json_at(text, skip_spaces(text, start))
        boundary = self.boundary.search(text, end)
        assert boundary is not None
        return self._parse(text[start : boundary.start()], parameters), boundary.start()

    def _read_untagged(
        self, text: str, start: int, parameters: Parameters
    ) -> tuple[list[Call], int]:
        """Reads JSON without enclosing tags. Without `PYTHON_TAG`, it may be ordinary text."""
        is_marked = text.startswith(PYTHON_TAG, start)
        start = skip_spaces(text, start + is_marked * len(PYTHON_TAG))
        value, end = json_or_next_brace(text, start)
        if isinstance(value, list):
            return self._parse(text[start:end], parameters), end
        if not isinstance(value, dict):
            named = re.compile(rf'\{{\s*"{re.escape(self.name_key)}"\s*:')
            is_call = is_marked or bool(named.match(text, start))
            calls = self._parse(text[start:], parameters) if is_call else []
            return calls, max(end, start + 1)
        name = value.get(self.name_key)
        has_arguments = any(key in value for key in self._arguments_keys)
        is_call = is_marked or (isinstance(name, str) and (name in parameters or has_arguments))
        return ([self._convert(value, parameters)] if is_call else []), end

    @property
    def _arguments_keys(self) -> tuple[str, ...]:
        """The template's key for the arguments, and those that models use in its place."""
        return self.arguments_key, "arguments", "parameters"

    def _parse(self, text: str, parameters: Parameters) -> list[Call]:
        try:
            value = json.loads(text)
        except INVALID as error:
            return [Call(error=f"the call is not valid JSON: {error}")]
        values = value if isinstance(value, list) and value else [value]
        return [self._convert(call, parameters) for call in values]

    def _convert(self, call: Any, parameters: Parameters) -> Call:
        if not isinstance(call, dict) or not isinstance(call.get(self.name_key), str):
            return Call(error=f'a call needs a "{self.name_key}" and "{self.arguments_key}"')
        arguments: Any = next((call[key] for key in self._arguments_keys if key in call), {})
        return typed_call(call[self.name_key], arguments, parameters)


def json_or_next_brace(text: str, start: int) -> tuple[Any, int]:
    """Returns the JSON value at `start` and its end.

    If there is no valid value, returns None and the position from which to search for the next.
    """
    try:
        return json.JSONDecoder().raw_decode(text, start)
    except json.JSONDecodeError as error:
        # Earlier braces are part of the invalid value. Trying each would take quadratic time.
        return None, max(start, text.rfind("{", start, error.pos + 1))
    except INVALID:
        return None, start


def skip_spaces(text: str, start: int) -> int:
    spaces = SPACES.match(text, start)
    return spaces.end() if spaces else start
