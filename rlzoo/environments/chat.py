"""Parses a model's tool calls and encodes tool results, in the format of its chat template.

Generated tokens are never encoded again. A template may write the same answer with different
tokens, and the policy would then train on tokens that it did not generate. Only the text that the
template puts between one answer and the next is encoded.
"""

import copy
import json
import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from os.path import commonprefix
from typing import Any, NamedTuple

from transformers import PreTrainedTokenizerBase

from rlzoo.data.chat_templates import TEMPLATE_ERRORS, template_variables, tokenize, tokenizer_name
from rlzoo.environments.xml_values import is_text_for_flag, read_value, takes_text, unquote
from rlzoo.errors import UserError
from rlzoo.models.tokenizer import without_special_tokens
from rlzoo.rewards.math.extraction import THOUGHTS
from rlzoo.utils.first_release import began_before

# A dummy tool call uses this string as its name and its argument. Rendering that call shows how the
# chat template formats tool calls.
PROBE = "rlzoo_probe"
RESULT = "rlzoo_result"
USER = {"role": "user", "content": "?"}
# Matches a tag that opens a tool call, such as <tool_call> or [TOOL_CALLS], at the end of a text.
TAG = re.compile(r"(<[^<>\s]+>|\[[A-Z_]+\])\s*$")
# A regex template that matches the last closing XML tag before the next opening tag. Earlier
# closing tags may be part of an argument's value, since chat templates do not escape values.
CLOSING = r"(?:(</{0}>)(?!(?:(?!<{0}=).)*?</{0}>)|\Z)"
# An element that is never closed matches the rest of the text, and its last group is empty. If it
# did not match, each further opening tag would search the whole rest again.
XML_CALL = re.compile(r"<function=([^>\n]{1,200})>(.*?)" + CLOSING.format("function"), re.DOTALL)
XML_ARGUMENT = re.compile(
    r"<parameter=([^>\n]{1,200})>\n?(.*?)\n?" + CLOSING.format("parameter"), re.DOTALL
)
# Replaces the closing tag of tool calls if the format has none. No answer contains this character,
# so it never matches.
NEVER = "\0"
PYTHON_TAG = "<|python_tag|>"  # Llama 3.1 may begin a tool call with this token.
# Parsing JSON raises these errors, also for huge numbers and for deeply nested brackets.
INVALID = (ValueError, RecursionError)
INSTRUCTIONS = (
    "You can call these functions:\n{schemas}\nTo call one, write"
    ' <tool_call>{{"name": NAME, "arguments": {{...}}}}</tool_call> and end your message. You then'
    " get its result.\n\n"
)


def after_answer(text: str, index: int, stops: Sequence[str]) -> str:
    """Returns the text that follows answer number `index` in a rendered dummy conversation.

    `text` comes from `ToolFormat._conversation`. The result is "" if the answer has no end token.
    """
    start = text.rfind(f"{PROBE}{index}")
    ends = [text.find(stop, start) + len(stop) for stop in stops if stop in text[max(0, start) :]]
    return text[min(ends) :] if start >= 0 and ends else ""


def tokenize_after(end: str, text: str, tokenizer: PreTrainedTokenizerBase) -> list[int]:
    """Returns the tokens that a text has when it follows the end token `end`.

    Alone, the text may get a leading space, or keep a line break that the end token absorbs.
    """
    before, both = tokenize([end, end + text], tokenizer)
    if both[: len(before)] != before or began_before(0, 9):
        return tokenize([text], tokenizer)[0]
    return both[len(before) :]


def encodable(text: str) -> str:
    """Escapes lone surrogates, which JSON can produce but no tokenizer or file accepts."""
    return text.encode(errors="backslashreplace").decode()


def json_at(text: str, start: int) -> tuple[Any, int]:
    """Returns the JSON value at `start` and its end, or (None, `start`) if none is there."""
    try:
        return json.JSONDecoder().raw_decode(text, start)
    except INVALID:
        return None, start


def json_objects(text: str) -> Iterator[tuple[int, int, Any]]:
    """Yields (start, end, value) for each JSON object in a text.

    The value is None for an opening brace that does not start a valid object.
    """
    start = text.find("{")
    while start >= 0:
        value, end = json_at(text, start)
        yield start, end, value
        start = text.find("{", max(end, start + 1))


class Call(NamedTuple):
    """A tool call that was parsed from an answer, or the reason why it is invalid."""

    name: str = ""
    arguments: Mapping[str, Any] = {}
    error: str | None = None


def wrong_type(key: str, text: str, schema: Mapping[str, Any]) -> Call:
    """Returns a `Call` whose error says that an argument has the wrong type."""
    expected = json.dumps(
        {k: x for k, x in schema.items() if k != "description"}, ensure_ascii=False
    )
    return Call(error=f"the argument {key} must be {expected}, got {text!r:.80}")


@dataclass(eq=False)
class ToolFormat:
    """Parses tool calls from answers, and writes tool results as the chat template does.

    If the template does not support tools, rlzoo uses its own format: the prompt describes the
    tools, calls are enclosed in <tool_call> tags, and results are user messages.

    Raises:
        UserError: the template changes earlier messages when others follow, so that no answer can
            be continued.
    """

    tokenizer: PreTrainedTokenizerBase
    schemas: list[dict[str, Any]]  # the JSON schema of each tool
    options: dict[str, Any]  # further arguments of the chat template
    stop_ids: Sequence[int]  # the ids of the tokens that end an answer
    describe: bool = True  # whether prompts describe the tools

    def __post_init__(self) -> None:
        self.options = dict(self.options)
        self.parameters = {
            schema["function"]["name"]: schema["function"]["parameters"]["properties"]
            for schema in self.schemas
        }
        self.stops = [str(self.tokenizer.decode([index])) for index in self.stop_ids]
        template = self.options.get("chat_template")
        source = self.tokenizer.get_chat_template(template, tools=self.schemas)
        self.open = "<tool_call>"
        self.close = "</tool_call>"
        self.is_xml = False
        # Some templates render tool calls only if they are also given `tools`.
        self.options["tools"] = self.schemas
        self.native = "tools" in template_variables(source) and self._detect_format()
        self.instructions = ""
        if not self.native:
            del self.options["tools"]
            escapes = began_before(0, 9)
            lines = "\n".join(json.dumps(x["function"], ensure_ascii=escapes) for x in self.schemas)
            self.instructions = INSTRUCTIONS.format(schemas=lines) if self.describe else ""
        # The tool schemas to pass to the chat template, which lists them in the prompt. The list is
        # empty if the template does not support tools, or if `describe` is False.
        self.described = self.schemas if self.describe and self.native else []
        self.check()

    def with_arguments(self, arguments: Mapping[str, Any]) -> "ToolFormat":
        """Returns a copy with the same tools, and a prompt's chat template arguments added."""
        format_ = copy.copy(self)
        format_.options = self.options | {k: x for k, x in arguments.items() if k != "tools"}
        return format_

    def _detect_format(self) -> bool:
        """Detects how the template writes a tool call; returns False if the format is unknown."""
        call = {"name": PROBE, "arguments": {PROBE: "1"}}
        message = {"role": "assistant", "content": "", "tool_calls": [{"function": call}]}
        message["tool_calls"][0]["type"] = "function"  # type: ignore[index]
        try:
            text = self._render([USER, message], False)
            prompt = self._render([USER], True)
        except TEMPLATE_ERRORS:
            return False
        if f"<function={PROBE}>" in text:
            self.is_xml = True
            return True
        calls = [
            (i, j) for i, j, value in json_objects(text) if value and value.get("name") == PROBE
        ]
        if not calls:
            return False
        ((start, end),) = calls
        opening = TAG.search(text[:start])
        closing = re.match(r"\s*(<[^<>\s]+>)", text[end:])
        in_header = opening is not None and prompt.rstrip().endswith(opening[1])
        self.open = "" if opening is None or in_header else opening[1]
        self.close = "" if closing is None or closing[1] in self.stops else closing[1]
        return True

    def _render(self, messages: Sequence[Mapping[str, Any]], opens_answer: bool) -> str:
        options = {"add_generation_prompt": opens_answer, "tokenize": False} | self.options
        return str(self.tokenizer.apply_chat_template([dict(m) for m in messages], **options))

    def parse(self, text: str) -> list[Call]:
        """Returns the tool calls in an answer, in order, ignoring any inside its thoughts.

        Args:
            text: the answer, decoded with its special tokens.
        """
        for stop in self.stops:
            text = text.removesuffix(stop)
        if self.is_xml:
            # Calls stay intact while thoughts are removed, since arguments may contain think tags.
            pattern = f"({XML_CALL.pattern})|{THOUGHTS}"
            text = re.sub(pattern, lambda m: m[1] or "", text, flags=re.DOTALL)
            calls = [self._parse_xml(name, body) for name, body in closed_elements(XML_CALL, text)]
            incomplete = not calls and "<function=" in text
            return calls or [Call(error="the call is incomplete")] * incomplete
        calls = [call for _, call in self.json_calls(text)]
        if calls or self.open:
            return calls
        _, tag, code = re.sub(THOUGHTS, "", text, flags=re.DOTALL).partition(PYTHON_TAG)
        return [self._parse_json(code)] if tag else []

    def json_calls(self, text: str) -> Iterator[tuple[int, Call]]:
        """Yields (start, call) for each call in JSON outside of thoughts.

        A tag inside valid JSON is part of an argument, and neither opens nor closes anything.
        """
        opening = re.compile(rf"({re.escape(self.open or '{')}\s*)|{THOUGHTS}", re.DOTALL)
        position = 0
        while match := opening.search(text, position):
            position = match.end()
            if match[1] and self.open:
                _, end = json_at(text, position)
                rest = text[end:].partition(self.open)[0].partition(self.close or NEVER)[0]
                position = end + len(rest)
                body = text[match.start() + len(self.open) : position]
                yield match.start(), self._parse_json(body)
            elif match[1]:
                value, end = json_at(text, match.start())
                position = max(position, end)
                if call := self._parse_alone(value, text[match.start() :]):
                    yield match.start(), call

    def _parse_alone(self, value: Any, text: str) -> Call | None:
        """Parses a call without an opening tag, or returns None for an object that is no call.

        Args:
            value: the JSON object with which `text` begins; None if it is invalid.
        """
        if value is None:
            return self._parse_json(text) if re.match(r'{\s*"name"\s*:', text) else None
        name = value.get("name")
        has_arguments = "arguments" in value or "parameters" in value
        is_call = isinstance(name, str) and (name in self.parameters or has_arguments)
        return self._read(value) if is_call else None

    def _parse_json(self, text: str) -> Call:
        try:
            return self._read(json.loads(text))
        except INVALID as error:
            return Call(error=f"the call is not valid JSON: {error}")

    def _read(self, call: Any) -> Call:
        if not isinstance(call, dict) or not isinstance(call.get("name"), str):
            return Call(error='a call needs a "name" and "arguments"')
        name = call["name"]
        arguments: Any = call.get("arguments", call.get("parameters", {}))
        for key in arguments if isinstance(arguments, dict) else ():
            schema = self.parameters.get(name, {}).get(key, {})
            arguments[key] = unquote(arguments[key], schema)
            if is_text_for_flag(arguments[key], schema):
                return wrong_type(key, arguments[key], schema)
        return self._checked(name, arguments)

    def _parse_xml(self, name: str, body: str) -> Call:
        schemas = self.parameters.get(name, {})
        arguments = {}
        for key, text in closed_elements(XML_ARGUMENT, body):
            schema = schemas.get(key, {})
            value = read_value(text, schema)
            if not isinstance(value, str) or takes_text(schema, text):
                arguments[key] = value
            elif text.strip():
                # Text of the wrong type is an error. A blank value is not: it omits the argument.
                return wrong_type(key, text, schema)
        return self._checked(name, arguments)

    def _checked(self, name: str, arguments: Any) -> Call:
        if name not in self.parameters:
            names = ", ".join(self.parameters)
            return Call(error=f"there is no tool {name}. Tools: {names}")
        if not isinstance(arguments, dict):
            return Call(error=f"the arguments of {name} must be an object")
        return Call(name, arguments)

    def messages(self, results: Sequence[tuple[str, str]]) -> list[dict[str, str]]:
        """Converts tool results, each (name, text), to chat messages."""
        if self.native:
            return [{"role": "tool", "name": name, "content": text} for name, text in results]
        content = "\n".join(f"<tool_response>\n{text}\n</tool_response>" for _, text in results)
        return [{"role": "user", "content": content}]

    def continuation(self, results: Sequence[tuple[str, str]]) -> list[int]:
        """Returns the tokens between the end of an answer and the start of the next answer.

        Args:
            results: (name, text) for each tool that the answer called. Special tokens in a text are
                removed, since they could end the message.
        """
        results = [(name, without_special_tokens(self.tokenizer, text)) for name, text in results]
        chat = self._conversation([results])
        text = after_answer(chat, 0, self.stops)
        end = next(filter(chat.removesuffix(text).endswith, self.stops), "")
        return tokenize_after(end, text, self.tokenizer)

    def end_token(self) -> int:
        """Returns the token with which the chat template ends an answer that calls a tool."""
        text = self._conversation([[(PROBE, "")]])
        answer = text.removesuffix(after_answer(text, 0, self.stops))
        pairs = zip(self.stop_ids, self.stops, strict=True)
        return next(token for token, stop in pairs if answer.endswith(stop))

    def _conversation(self, turns: Sequence[Sequence[tuple[str, str]]]) -> str:
        """Renders a dummy tool conversation, up to the start of the next answer.

        Args:
            turns: for each answer, the tool results that follow it.
        """
        messages: list[dict[str, Any]] = [USER]
        for i, results in enumerate(turns):
            answer: dict[str, Any] = {"role": "assistant", "content": f"{PROBE}{i}"}
            if self.native:
                call = {"name": PROBE, "arguments": {PROBE: f"{PROBE}{i}"}}
                answer |= {"content": "", "tool_calls": [{"type": "function", "function": call}]}
            messages += [answer, *self.messages(results)]
        return self._render(messages, True)

    def check(self) -> None:
        """Raises a UserError if the chat template changes earlier messages as a chat grows.

        It continues a dummy conversation twice, which must add the same text both times.
        """
        results = [(PROBE, RESULT)]
        name = tokenizer_name(self.tokenizer)
        try:
            once = self._conversation([results])
            twice = self._conversation([results, results])
            # Render the prompt with and without the generation prompt. Their common prefix leaves
            # out whatever the template adds after the last message.
            prompt = commonprefix([self._render([USER], opens) for opens in (False, True)])
        except TEMPLATE_ERRORS as error:
            raise UserError(
                f"environment: the chat template of {name} fails for a conversation with tools:"
                f" {error}. Choose a model whose template supports them."
            ) from error
        added = after_answer(once, 0, self.stops)
        is_appended = once.startswith(prompt) and twice.startswith(prompt)
        if RESULT not in added or not is_appended or after_answer(twice, 1, self.stops) != added:
            raise UserError(
                f"environment: the chat template of {name} changes earlier messages when others"
                " follow, so that an answer cannot be continued after a tool. Choose a model whose"
                " template only appends."
            )


def closed_elements(pattern: re.Pattern[str], text: str) -> list[tuple[str, str]]:
    """Returns the name and content of each complete `XML_CALL` or `XML_ARGUMENT` in a text."""
    return [(name, content) for name, content, closing in pattern.findall(text) if closing]
