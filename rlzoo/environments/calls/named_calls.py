"""Reads calls in which the tool's name follows a marker, and the arguments follow the name.

Examples are `[CALL]f[ARGS]{"x": 1}`, `<function=f><parameter=x>1</parameter></function>` and
`<calls>f(x=1)</calls>`. All markup comes from the chat template; see `detection.py`.
"""

import json
import re
from abc import abstractmethod
from dataclasses import dataclass, field, replace
from typing import Any

from rlzoo.environments.calls.literals import literal_at
from rlzoo.environments.calls.syntax import (
    INVALID,
    Call,
    CallSyntax,
    Parameters,
    loose,
    typed_call,
    wrong_type,
)
from rlzoo.environments.xml_values import read_value, takes_text

NAME = r"[\w.-]{1,200}+"
INCOMPLETE = Call(error="the call is incomplete")
# Matches what may stand between a name and its JSON, such as an id or a type of content.
HEADER = re.compile(r"[^{]{0,200}(?=\{)")


@dataclass
class NamedCalls(CallSyntax):
    """The part of the syntax that does not depend on how arguments are written."""

    # The markup before the name of the first call.
    begin: str
    # The markup between the end of a call and the name of the next.
    separator: str
    lead: str
    # The names of offered tools and parameters that `NAME` does not match, such as `page[size]`.
    unusual_names: tuple[str, ...] = field(default=(), kw_only=True)

    def __post_init__(self) -> None:
        self.name = f"(?:{'|'.join([*map(re.escape, self.unusual_names), NAME])})"
        self.opening = loose(self.begin)
        self.first_call = re.compile(rf"{self.opening}\s*({self.name})")
        # Without markup between calls, only what follows a name tells it from ordinary text.
        separator = loose(self.separator)
        self.next_call = re.compile(rf"\s*+{separator}\s*({self.name})(?={self.after_name})")

    @property
    def after_name(self) -> str:
        """A pattern for the text that follows a name."""
        return ""

    @abstractmethod
    def read_arguments(
        self, name: str, text: str, start: int, parameters: Parameters
    ) -> tuple[Call, int]:
        """Reads the rest of a call whose name ends at `start`; returns the call and its end."""

    def read(self, text: str, start: int, parameters: Parameters) -> tuple[list[Call], int]:
        if (names := find_unusual_names(parameters)) != self.unusual_names:
            return replace(self, unusual_names=names).read(text, start, parameters)
        match = self.first_call.match(text, start)
        if match is None:
            return [Call(error="the call does not begin with the name of a tool")], start
        calls = []
        while match:
            call, start = self.read_arguments(match[1], text, match.end(), parameters)
            calls.append(call)
            match = self.next_call.match(text, start)
        return calls, start


class JsonArguments(NamedCalls):
    """The arguments are one JSON object."""

    def read_arguments(
        self, name: str, text: str, start: int, parameters: Parameters
    ) -> tuple[Call, int]:
        header = HEADER.match(text, start)
        if header is None or self.first_call.search(header[0]):
            return INCOMPLETE, start
        try:
            arguments, end = json.JSONDecoder().raw_decode(text, header.end())
        except INVALID as error:
            return Call(error=f"the arguments are not valid JSON: {error}"), header.end()
        return typed_call(name, arguments, parameters), end


@dataclass
class KeyedArguments(NamedCalls):
    """Each argument is a key and a value between markup.

    The fields are that markup, in the order in which a call has it.
    """

    name_end: str
    key_begin: str
    # The markup around a string. It equals that of other values if only the schema has the type.
    string_begin: str
    string_end: str
    value_begin: str
    value_end: str
    call_end: str
    # The markup that follows the last call.
    trailer: str
    # Whether strings are written as literals, with escapes.
    escapes: bool

    def __post_init__(self) -> None:
        super().__post_init__()
        self.is_typed = self.string_begin != self.value_begin
        # A quote of one character is that of JSON or Python. A longer one is the template's own.
        is_quote = self.string_begin == self.value_begin + self.string_end
        self.quote = self.string_end if is_quote and len(self.string_end) > 1 else ""
        string_begin = loose(self.string_begin)
        key = rf"\s*+(?:{loose(self.key_begin)})?\s*+(?P<key>{self.name})\s*+"
        key += f"(?:(?P<string>{string_begin})|{loose(self.value_begin)})"
        self.key = re.compile(key)
        self.name_ending = re.compile(rf"\s*+{self.after_name}")
        self.value_ending = re.compile(rf"\s*+{loose(self.value_end)}")
        self.call_ending = re.compile(rf"\s*+{loose(self.call_end)}")
        next_key = rf"{loose(self.key_begin)}\s*+{self.name}\s*+"
        next_key += f"(?:{string_begin}|{loose(self.value_begin)})"
        self.string_ending = re.compile(
            rf"{loose(self.string_end)}(?=\s*+{next_key}|(?P<last>\s*+{loose(self.call_end)}))"
        )
        self.trailing = re.compile(rf"\s*+{loose(self.trailer) or '(?!)'}")

    @property
    def after_name(self) -> str:
        return loose(self.name_end)

    def read_arguments(
        self, name: str, text: str, start: int, parameters: Parameters
    ) -> tuple[Call, int]:
        ending = self.name_ending.match(text, start)
        if ending is None:
            return INCOMPLETE, start
        position = ending.end()
        arguments: dict[str, Any] = {}
        while key := self.key.match(text, position):
            if key["string"] is not None and not self.escapes:
                arguments[key["key"]], position = self._read_string(text, key.end())
                continue
            # An escaped string is a literal, whose opening quote the key's pattern has consumed.
            start = key.end() - (key["string"] is not None)
            arguments[key["key"]], position = literal_at(text, start, self.quote)
            if position == start:
                return Call(error=f"the value of {key['key']} cannot be read"), start
            ending = self.value_ending.match(text, position)
            position = ending.end() if ending else position
        ending = self.call_ending.match(text, position)
        if ending is None:
            return INCOMPLETE, position
        convert = typed_call if self.is_typed else call_from_texts
        return convert(name, arguments, parameters), ending.end()

    def _read_string(self, text: str, start: int) -> tuple[str, int]:
        """Reads a string without escapes; returns it and the end of its closing markup.

        The string may contain that markup. So it ends only before the next key or the call's end,
        and of several such ends before the next call, the last one counts.
        """
        ending = self.string_ending.search(text, start)
        while ending and ending["last"] and not self._ends_call(text, ending.end("last")):
            later = self.string_ending.search(text, ending.end())
            if later is None or self.first_call.search(text, ending.end(), later.start()):
                break
            ending = later
        if ending is None:
            return "", len(text)
        # The white space that the template puts around a string is no part of it.
        before = self.string_begin[len(self.string_begin.rstrip()) :]
        after = self.string_end[: -len(self.string_end.lstrip())]
        return text[start : ending.start()].removeprefix(before).removesuffix(after), ending.end()

    def _ends_call(self, text: str, position: int) -> bool:
        """Returns whether the text at `position` is what the template writes after a call."""
        return bool(self.trailing.match(text, position) or self.next_call.match(text, position))


def find_unusual_names(parameters: Parameters) -> tuple[str, ...]:
    """Returns the names of tools and parameters that `NAME` does not match, longest first."""
    names = {*parameters, *(key for keys in parameters.values() for key in keys)}
    unusual = (name for name in names if name and not re.fullmatch(NAME, name))
    return tuple(sorted(unusual, key=lambda name: (-len(name), name)))


def call_from_texts(name: str, texts: dict[str, str], parameters: Parameters) -> Call:
    """Builds a call from arguments that are all text, with the types of the tool's schema."""
    arguments = {}
    for key, text in texts.items():
        schema = parameters.get(name, {}).get(key, {})
        value = read_value(text, schema)
        if not isinstance(value, str) or takes_text(schema, text):
            arguments[key] = value
        elif text.strip():
            # Text of the wrong type is an error. A blank value is not: it omits the argument.
            return wrong_type(key, text, schema)
    return Call(name, arguments)
