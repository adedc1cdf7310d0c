"""Renders sample tool calls with a chat template."""

import json
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from itertools import product
from typing import Any, NamedTuple

from transformers import PreTrainedTokenizerBase

from rlzoo.data.chat_templates import TEMPLATE_ERRORS
from rlzoo.data.messages import Message
from rlzoo.data.thoughts import CONTENT, QUESTION, answer
from rlzoo.environments.calls.syntax import Call
from rlzoo.rewards.math.extraction import END

# The names of the sample tools, and of two of their parameters.
TOOLS = ("rlzoo_first", "rlzoo_second")
KEYS = ("rlzoo_a", "rlzoo_b")
PARAMETERS: dict[str, dict[str, Any]] = {
    KEYS[0]: {"type": "string"},
    KEYS[1]: {"type": "string"},
    "count": {"type": "integer"},
    "flag": {"type": "boolean"},
    "items": {"type": "array", "items": {"type": "string"}},
    "table": {"type": "object"},
}


class CallStyle(NamedTuple):
    """The form in which a chat template needs a message's tool calls."""

    # The content of a message that has only calls.
    content: str | None = ""
    # Whether the arguments are JSON text, and not an object.
    has_text_arguments: bool = False
    # Whether a call's id holds the tool's name, because the template writes only the id.
    has_name_in_id: bool = False

    def call_id(self, name: str, index: int, nine_characters: str = "") -> str:
        """Returns the id of a message's call number `index`.

        Other ids have nine letters or digits, since some templates check that.
        """
        if self.has_name_in_id:
            return f"functions.{name}:{index}"
        return nine_characters or f"call{index:05}"

    def message(self, calls: Sequence[Call]) -> Message:
        """Builds the assistant's message that makes these calls."""
        tool_calls = []
        for i, call in enumerate(calls):
            arguments = self.arguments(call.arguments)
            function = {"name": call.name, "arguments": arguments}
            call_id = self.call_id(call.name, i)
            tool_calls.append({"id": call_id, "type": "function", "function": function})
        return {"role": "assistant", "content": self.content, "tool_calls": tool_calls}

    def arguments(self, arguments: Any) -> Any:
        is_converted = self.has_text_arguments and not isinstance(arguments, str)
        return json.dumps(arguments, ensure_ascii=False) if is_converted else arguments


STYLES = [CallStyle(*values) for values in product(("", None), (False, True), (False, True))]


@dataclass
class Samples:
    """Renders the answers of a chat template that has been given the sample tools."""

    tokenizer: PreTrainedTokenizerBase
    options: Mapping[str, Any]  # further arguments of the chat template
    style: CallStyle = CallStyle()

    def __post_init__(self) -> None:
        self.options = {**self.options, "tools": [*map(sample_schema, TOOLS)]}
        self.prompt = self.render([QUESTION], opens_answer=True)
        self.before_content = self.render([QUESTION, answer(CONTENT)]).partition(CONTENT)[0]

    def render(self, messages: list[Message], opens_answer: bool = False) -> str:
        """Renders a chat; returns "" if the template fails."""
        options = {**self.options, "add_generation_prompt": opens_answer, "tokenize": False}
        try:
            return str(self.tokenizer.apply_chat_template(messages, **options))
        except TEMPLATE_ERRORS:
            return ""

    def answer(self, *calls: Call) -> str:
        """Returns the answer that makes these calls, without an empty thought before them.

        It is "" if the template does not write all of them.
        """
        text = self.render([QUESTION, self.style.message(calls)])
        # The prompt lists the tools too, so the answer is searched only after the question.
        question_end = text.rfind(QUESTION["content"], 0, len(self.prompt)) + 1
        prefixes = [x for x in (self.prompt, self.before_content) if text.startswith(x)]
        text = text[max([question_end, *map(len, prefixes)]) :]
        if not all(call.name in text for call in calls):
            return ""
        ends = END.finditer(text, 0, text.find(calls[0].name))
        return text[max((end.end() for end in ends), default=0) :]


def sample_schema(name: str) -> dict[str, Any]:
    properties = {key: schema | {"description": "A value."} for key, schema in PARAMETERS.items()}
    parameters = {"type": "object", "properties": properties, "required": []}
    function = {"name": name, "description": "A tool.", "parameters": parameters}
    return {"type": "function", "function": function}
