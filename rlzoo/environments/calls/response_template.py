"""Reads calls with transformers' parser, for a tokenizer that has a `response_template`."""

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

from rlzoo.data.messages import called_functions
from rlzoo.data.thoughts import ThoughtFormat
from rlzoo.environments.calls.syntax import INVALID, Call, CallSyntax, Parameters, typed_call
from rlzoo.errors import one_line


@dataclass
class ResponseTemplateCalls(CallSyntax):
    """The syntax that a tokenizer declares."""

    tokenizer: Any
    lead: str = ""

    def read(self, text: str, start: int, parameters: Parameters) -> tuple[list[Call], int]:
        try:
            message = self.tokenizer.parse_response(text[start:], prefix="")
        except (*INVALID, LookupError, TypeError) as error:
            return [Call(error=f"the call cannot be read: {one_line(error)}")], len(text)
        functions = called_functions(message)
        calls = [typed_call(x["name"], x.get("arguments", {}), parameters) for x in functions]
        return calls, len(text)

    def find(
        self, text: str, parameters: Parameters, thoughts: ThoughtFormat
    ) -> Iterator[tuple[int, Call]]:
        """Yields the calls at position 0, since transformers does not say where they begin."""
        calls, _ = self.read(text, 0, parameters)
        yield from ((0, call) for call in calls)
