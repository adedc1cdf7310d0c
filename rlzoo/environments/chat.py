"""Parses a model's tool calls and encodes tool results, in the format of its chat template.

Generated tokens are never encoded again. A template may write the same answer with different
tokens, and the policy would then train on tokens that it did not generate. Only the text that the
template puts between one answer and the next is encoded.
"""

import copy
import json
import logging
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from os.path import commonprefix
from typing import Any

from transformers import PreTrainedTokenizerBase

from rlzoo.data.chat_templates import TEMPLATE_ERRORS, tokenize, tokenizer_name
from rlzoo.data.thoughts import measure_thoughts
from rlzoo.environments.calls.detection import TemplateCalls, detect_calls
from rlzoo.environments.calls.json_calls import JsonCalls
from rlzoo.environments.calls.syntax import Call, CallSyntax
from rlzoo.errors import UserError
from rlzoo.models.tokenizer import without_special_tokens
from rlzoo.utils.ranks import world
from rlzoo.utils.warn_once import WarnOnce

__all__ = ["Call", "ToolFormat"]

log = logging.getLogger(__name__)

# A dummy tool call uses this string as its name and its argument. Rendering that call shows what
# the chat template writes after an answer.
PROBE = "rlzoo_probe"
RESULT = "rlzoo_result"
USER = {"role": "user", "content": "?"}
# The (name, text) of each tool result that follows an answer.
Results = Sequence[tuple[str, str]]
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
    if both[: len(before)] != before:
        return tokenize([text], tokenizer)[0]
    return both[len(before) :]


def encodable(text: str) -> str:
    """Escapes lone surrogates, which JSON can produce but no tokenizer or file accepts."""
    return text.encode(errors="backslashreplace").decode()


@dataclass(eq=False)
class ToolFormat:
    """Parses tool calls from answers, and writes tool results as the chat template does.

    If the template does not support tools, or its calls cannot be read back, rlzoo uses its own
    format: the prompt describes the tools, calls are enclosed in <tool_call> tags, and results are
    user messages. `problem` then says why.

    Raises:
        UserError: the template changes earlier messages when others follow, so that no answer can
            be continued.
    """

    tokenizer: PreTrainedTokenizerBase
    schemas: list[dict[str, Any]]  # the JSON schema of each tool
    options: dict[str, Any]  # further arguments of the chat template
    stop_ids: Sequence[int]  # the ids of the tokens that end an answer
    describe: bool = True  # whether prompts describe the tools
    # The result of `detect_calls`, if the caller has it already.
    template_calls: TemplateCalls | None = None

    def __post_init__(self) -> None:
        self.options = dict(self.options)
        self.parameters = {
            schema["function"]["name"]: schema["function"]["parameters"]["properties"]
            for schema in self.schemas
        }
        self.stops = [str(self.tokenizer.decode([index])) for index in self.stop_ids]
        self.calls = self.template_calls or detect_calls(self.tokenizer, self.options)
        # Some templates render tool calls only if they are also given `tools`.
        self.options["tools"] = self.schemas
        # Whether the template's own format is used. It is tried first, to find its problem.
        self.native = True
        self.problem = self.calls.problem or self._results_problem()
        self.native = self.problem is None
        # A model may write the calls of its template even if the prompt asks for rlzoo's.
        self.syntaxes: list[CallSyntax] = [] if self.native else [JsonCalls()]
        self.syntaxes += [self.calls.syntax] if self.calls.syntax else []
        self.instructions = ""
        if not self.native:
            del self.options["tools"]
            lines = "\n".join(json.dumps(x["function"], ensure_ascii=False) for x in self.schemas)
            self.instructions = INSTRUCTIONS.format(schemas=lines) if self.describe else ""
        # The tool schemas to pass to the chat template, which lists them in the prompt. The list is
        # empty if the template does not support tools, or if `describe` is False.
        self.described = self.schemas if self.describe and self.native else []
        self.thoughts = measure_thoughts(self.tokenizer, self.options)
        # Whether the template numbers the results of a chat, so that they depend on earlier calls.
        self.numbers_results = False
        self.check()

    def with_arguments(self, arguments: Mapping[str, Any]) -> ToolFormat:
        """Returns a copy with the same tools, and a prompt's chat template arguments added."""
        format_ = copy.copy(self)
        format_.options = self.options | {k: x for k, x in arguments.items() if k != "tools"}
        return format_

    def _results_problem(self) -> str | None:
        """Returns why the template's own calls cannot be offered and answered, or None."""
        if not self.calls.lists_tools:
            return "does not list tools in the prompt"
        try:
            text = self._conversation([[(PROBE, RESULT)]])
        except TEMPLATE_ERRORS as error:
            return f"fails to render a tool result ({error})"
        if RESULT not in text:
            return "omits tool results"
        return self._ending_problem(text)

    def _ending_problem(self, text: str) -> str | None:
        """Returns why generation would not stop after the call of a dummy conversation, or None."""
        if RESULT in after_answer(text, 0, self.stops):
            return None
        ending = text.rpartition(f"{PROBE}0")[2].partition(RESULT)[0]
        return (
            f"has none of the model's EOS tokens {self.stops} between a call and its result, in"
            f" {ending!r:.200}"
        )

    def report(self, warn_once: WarnOnce) -> None:
        """Logs that rlzoo's own format replaces the template's, if it does."""
        if self.native or world()[0] > 0:
            return
        message = (
            f"The chat template of {tokenizer_name(self.tokenizer)} {self.problem}. Tools are"
            " therefore offered in rlzoo's own format, with JSON in <tool_call> tags."
        )
        if self.calls.lists_tools or self.calls.writes_calls:
            warn_once(
                f"{message} The model may not follow this format. Fine-tune it with algo=sft, or"
                " set tokenizer= to a copy with a different chat template."
            )
        else:
            log.info(message)

    def _render(self, messages: Sequence[Mapping[str, Any]], opens_answer: bool) -> str:
        options: dict[str, Any] = {"add_generation_prompt": opens_answer, "tokenize": False}
        options |= self.options
        return str(self.tokenizer.apply_chat_template([dict(m) for m in messages], **options))

    def parse(self, text: str) -> list[Call]:
        """Returns the tool calls in an answer, in order, ignoring any inside its thoughts.

        Args:
            text: the answer, decoded with its special tokens.
        """
        return self.split(text)[1]

    def split(self, text: str) -> tuple[str, list[Call]]:
        """Returns the text before an answer's first tool call, and its calls."""
        for stop in self.stops:
            text = text.removesuffix(stop)
        readings = []
        for syntax in self.syntaxes:
            if located := [*syntax.find(text, self.parameters, self.thoughts)]:
                start, first_call = located[0]
                before = syntax.without_lead(text[:start], first_call)
                readings.append((before, [self._checked(call) for _, call in located]))
        valid = (x for x in readings if all(call.error is None for call in x[1]))
        return next(valid, readings[0] if readings else (text, []))

    def _checked(self, call: Call) -> Call:
        if call.error is None and call.name not in self.parameters:
            names = ", ".join(self.parameters)
            return Call(error=f"there is no tool {call.name}. Tools: {names}")
        return call

    def messages(self, results: Results) -> list[dict[str, str]]:
        """Converts tool results to chat messages."""
        if self.native:
            call_id = self.calls.style.call_id
            return [
                {"role": "tool", "name": name, "tool_call_id": call_id(name, i), "content": text}
                for i, (name, text) in enumerate(results)
            ]
        content = "\n".join(f"<tool_response>\n{text}\n</tool_response>" for _, text in results)
        return [{"role": "user", "content": content}]

    def continuation(self, results: Results, num_earlier: int = 0) -> list[int]:
        """Returns the tokens between the end of an answer and the start of the next answer.

        Args:
            results: (name, text) for each tool that the answer called. Special tokens in a text are
                removed, since they could end the message.
            num_earlier: the number of tool calls in the episode's earlier answers.
        """
        results = [(name, without_special_tokens(self.tokenizer, text)) for name, text in results]
        earlier = [[(PROBE, "")]] * num_earlier if self.numbers_results else []
        chat = self._conversation([*earlier, results])
        text = after_answer(chat, len(earlier), self.stops)
        end = next(filter(chat.removesuffix(text).endswith, self.stops), "")
        return tokenize_after(end, text, self.tokenizer)

    def end_token(self) -> int:
        """Returns the token with which the chat template ends an answer that calls a tool."""
        text = self._conversation([[(PROBE, "")]])
        answer = text.removesuffix(after_answer(text, 0, self.stops))
        pairs = zip(self.stop_ids, self.stops, strict=True)
        return next(token for token, stop in pairs if answer.endswith(stop))

    def _conversation(self, turns: Sequence[Results]) -> str:
        """Renders a dummy tool conversation, up to the start of the next answer.

        Args:
            turns: for each answer, the tool results that follow it.
        """
        messages: list[dict[str, Any]] = [USER]
        for i, results in enumerate(turns):
            answer: dict[str, Any] = {"role": "assistant", "content": f"{PROBE}{i}"}
            if self.native:
                # A template may take a result's name from its call.
                calls = [Call(name, {PROBE: f"{PROBE}{i}"}) for name, _ in results]
                answer = self.calls.style.message(calls if self.calls.takes_several else calls[:1])
            messages += [answer, *self.messages(results)]
        return self._render(messages, True)

    def check(self) -> None:
        """Raises a UserError if the chat template changes earlier messages as a chat grows.

        It continues a dummy conversation twice, which must add the same text both times, apart
        from numbers.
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
                f"environment: the chat template of {name} fails on a conversation with tools:"
                f" {error}. Choose a model whose template supports them."
            ) from error
        added = after_answer(once, 0, self.stops)
        if RESULT in once and (problem := self._ending_problem(once)):
            raise UserError(
                f"environment: the chat template of {name} {problem}, so generation would not stop"
                " for the result. Set tokenizer= to a copy whose template ends every answer with"
                " a special token, such as {{ eos_token }}."
            )
        again = after_answer(twice, 1, self.stops)
        self.numbers_results = again != added
        is_repeated = re.sub(r"\d", "", again) == re.sub(r"\d", "", added)
        is_appended = once.startswith(prompt) and twice.startswith(prompt)
        if RESULT not in added or not is_appended or not is_repeated:
            raise UserError(
                f"environment: the chat template of {name} changes earlier messages when new ones"
                " are added, so a response cannot be continued after a tool call. Choose a model"
                " whose template only appends."
            )
