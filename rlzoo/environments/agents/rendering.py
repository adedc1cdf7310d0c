"""Converts an agent's messages to prompt tokens, and the policy's tokens back to a message.

Encoding an answer again may give different tokens than the policy sampled, which would start a new
training sequence at every turn. So if a conversation continues after one of the policy's own
answers, it keeps that answer's tokens, and only the rest is encoded. If the chat template changes
the history, for example by dropping earlier thoughts, the policy reads what the template writes.
"""

import hashlib
import json
import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, Literal, NamedTuple

from transformers import PreTrainedTokenizerBase

from rlzoo.data.chat_templates import PLAIN_TEXT, template_variables, tokenize, tokenize_plain
from rlzoo.data.messages import THOUGHT_KEYS, Message, called_functions, with_functions
from rlzoo.data.templates import ANY_LENGTH, RESERVED, PromptTemplate
from rlzoo.data.thoughts import OPENING, ThoughtFormat, measure_thoughts
from rlzoo.engines.base import Response
from rlzoo.environments.agents.chat_api import (
    UNREADABLE_ARGUMENTS,
    ApiError,
    ChatMessage,
    ChatRequest,
    Choice,
    are_readable,
)
from rlzoo.environments.agents.reply_format import reply_instructions
from rlzoo.environments.calls.detection import detect_calls
from rlzoo.environments.calls.samples import CallStyle
from rlzoo.environments.calls.syntax import Call
from rlzoo.environments.chat import PROBE, ToolFormat, tokenize_after
from rlzoo.errors import UserError
from rlzoo.models.tokenizer import response_text, without_special_tokens
from rlzoo.rewards.inputs import without_stop
from rlzoo.rewards.math.extraction import END
from rlzoo.types import Prompt

# Matches whitespace and think tags, which are ignored when rendered prompts are compared. Chat
# templates may write them differently once an answer is part of the chat history.
LAYOUT = re.compile(rf"\s+|(?=[<\[◁])(?:{OPENING.pattern}|{END.pattern})")
END_OF_THOUGHTS = "</think>"
# The cache of tool formats holds at most this many different sets of tools.
MAX_FORMATS = 256


class AgentToolFormat(ToolFormat):
    def check(self) -> None:
        """Accepts every chat template.

        If a template changes earlier messages, the agent's next call just starts a new sequence.
        """

    def _ending_problem(self, text: str) -> None:
        """Accepts a call without an end token, after which the agent starts a new sequence."""

    def _checked(self, call: Call) -> Call:
        # A tool call with unreadable arguments counts as invalid, since the agent could not send it
        # back in its next request.
        if not are_readable(json.dumps(call.arguments)):
            return Call(error=UNREADABLE_ARGUMENTS)
        return super()._checked(call)


class Chat(NamedTuple):
    """The messages of an agent's request, with their text as the chat template renders it."""

    # The agent's chat messages, before rlzoo adds its instructions to them and rewrites their tool
    # calls for the chat template.
    messages: list[Message]
    digests: list[bytes]  # Entry i is a digest of the tools and the first i messages.
    tool_format: ToolFormat | None
    prompt: Prompt  # the episode's prompt, with the request's chat template arguments added
    # whether the policy continues the last message instead of starting a new one
    has_prefill: bool
    instructions: str  # the text that tells the policy which format the reply must have
    text: str = ""  # the rendered prompt, up to where the answer starts

    @property
    def prefill(self) -> str:
        """The start of the answer, if the agent has written it for the policy to continue."""
        return str(self.messages[-1]["content"]) if self.has_prefill else ""

    def opens_think(self, thoughts: ThoughtFormat) -> bool:
        """Returns whether the policy's text starts inside a thought."""
        before = self.text.rstrip().removesuffix(self.prefill.strip())
        is_opened = thoughts.is_open_after(before) or OPENING.search(self.prefill) is not None
        return is_opened and thoughts.find_end(self.prefill, 0)[0] == len(self.prefill)


class Answer(NamedTuple):
    """A decoded response of the policy, in the form in which the agent gets it."""

    choice: Choice
    text: str  # the message's content, plus any prefill and the request's stop string
    digest: bytes  # identifies the conversation that ends with this answer; see `Chat.digests`
    # A hash of the prompt text and the answer's reasoning. When a later request repeats them, the
    # hash shows whether the chat template still renders both unchanged.
    history: bytes
    history_length: int
    invalid_calls: int
    # Whether the message's content begins inside a thought that the prompt has opened.
    opens_think: bool


def message_digest(before: bytes, message: Mapping[str, Any]) -> bytes:
    """Hashes a conversation, given its last message and the hash of its earlier messages.

    The digest ignores what frameworks tend to change: ids, JSON formatting, the spaces around an
    answer, and the form of its thoughts.
    """
    content = split_thoughts(message) if message["role"] == "assistant" else message["content"]
    identity = [message["role"], content, called_functions(message)]
    return digest(before.hex() + json.dumps(identity, sort_keys=True))


def split_thoughts(message: Mapping[str, Any]) -> tuple[str, str]:
    """Splits an answer into its thoughts and the remaining text.

    The thoughts may be in a separate key of the message, or in its content.
    """
    apart = next((str(message[key]) for key in THOUGHT_KEYS if key in message), "")
    thoughts, tag, text = message["content"].partition(END_OF_THOUGHTS)
    if not tag:
        return apart.strip(), message["content"].strip()
    return apart.strip() + thoughts.strip().removeprefix("<think>").strip(), text.strip()


def digest(text: str) -> bytes:
    return hashlib.blake2b(text.encode(errors="surrogatepass"), digest_size=16).digest()


@dataclass(eq=False)
class Renderer:
    """Renders the requests of agents with the chat template of a run."""

    template: PromptTemplate
    tokenizer: PreTrainedTokenizerBase
    stop_ids: Sequence[int]  # the ids of the tokens that end an answer
    describe: bool = True  # whether prompts describe the tools of a request
    describe_format: bool = True  # whether prompts describe the reply format that is requested
    # A cache of tool formats, keyed by the JSON of the tools.
    formats: dict[str, ToolFormat] = field(default_factory=dict)

    def __post_init__(self) -> None:
        self.options = self.template.options(self.tokenizer)
        self.end_texts = [str(self.tokenizer.decode([index])) for index in self.stop_ids]
        choice = self.options.get("chat_template")
        variables = template_variables(self.tokenizer.get_chat_template(choice))
        self.template_arguments = variables - RESERVED - set(self.tokenizer.special_tokens_map)
        self.thoughts = measure_thoughts(self.tokenizer, self.options)
        self.template_calls = detect_calls(self.tokenizer, self.options)
        self.sources: dict[str | None, Renderer] = {}

    def of_source(self, source: str | None) -> Renderer:
        """Returns the renderer for a data set, which has its own template in a mixture."""
        template = self.template.of_source(source)
        if template is self.template:
            return self
        if source not in self.sources:
            self.sources[source] = replace(self, template=template, formats={})
        return self.sources[source]

    def has_made(self, prompt: Prompt) -> bool:
        """Returns whether encoding a prompt with this renderer's template gives its token ids."""
        try:
            (encoded,) = self.template.encode([prompt], self.tokenizer, ANY_LENGTH)
        except UserError:
            return False
        return encoded.token_ids == prompt.token_ids

    def render(self, request: ChatRequest, prompt: Prompt) -> Chat:
        """Renders a request's messages with the chat template; `prompt` began the episode.

        Raises:
            ApiError: the chat template fails, or would leave out a part of the messages.
        """
        messages = [message.for_template() for message in request.messages]
        tools = json.dumps(request.tools or [])
        digests = [digest(tools)]
        for message in messages:
            digests.append(message_digest(digests[-1], message))
        has_tools = request.tools or any(message["role"] == "tool" for message in messages)
        tool_format = self.tool_format(tools) if has_tools else None
        requested = request.chat_template_kwargs or {}
        if arguments := {k: x for k, x in requested.items() if k in self.template_arguments}:
            prompt = replace(prompt, template_arguments={**prompt.template_arguments, **arguments})
        instructions = reply_instructions(request, self.describe) if self.describe_format else ""
        chat = Chat(messages, digests, tool_format, prompt, request.has_prefill, instructions)
        return chat._replace(text=self._text(self._for_template(messages, chat), chat))

    def encode(self, chat: Chat) -> list[int]:
        is_plain = self.options.get("chat_template") == PLAIN_TEXT
        return (tokenize_plain if is_plain else tokenize)([chat.text], self.tokenizer)[0]

    def continuation(
        self, chat: Chat, index: int, answer: Answer, last_token: int
    ) -> list[int] | None:
        """Tokenizes the messages that follow the policy's answer at position `index`.

        Returns:
            The tokens. The result is None if the template renders the earlier messages differently
            than the policy read them, or if it does not mark the end of an answer.
        """
        history = LAYOUT.sub("", chat.text)[: answer.history_length]
        if digest(history) != answer.history:
            return None
        if chat.has_prefill and index == len(chat.messages) - 1:
            return [] if chat.prefill == answer.text and last_token not in self.stop_ids else None
        before = self._for_template(chat.messages[: index + 1], chat)
        messages = self._for_template(chat.messages, chat)
        functions = called_functions(before[-1])
        # Insert a marker string (PROBE) to find where the answer ends in the rendered text. If the
        # answer has tool calls, the marker goes into the last call, since some templates drop the
        # text next to a call.
        if functions:
            arguments = self.template_calls.style.arguments({"end": PROBE})
            functions[-1] = functions[-1] | {"arguments": arguments}
            # The policy's tokens have the text already, and a template may write it after the call.
            marked = with_functions(before[-1], functions) | {"content": ""}
        else:
            marked = before[-1] | {"content": before[-1]["content"] + PROBE}
        messages[len(before) - 1] = marked
        rest = self._text(messages, chat).partition(PROBE)[2]
        ends = [(rest.find(end), end) for end in self.end_texts if end in rest]
        if not ends:
            return None
        start, end = min(ends)
        # An answer without tool calls must be followed directly by its end token. If there is text
        # in between, that end token belongs to a later message, so give up.
        if rest[:start].strip() and not functions:
            return None
        if last_token in self.stop_ids:
            return tokenize_after(end, rest[start + len(end) :], self.tokenizer)
        return tokenize([rest[start:]], self.tokenizer)[0]

    def answer(
        self, request: ChatRequest, chat: Chat, response: Response, stop: Sequence[str], name: str
    ) -> Answer:
        """Decodes a response, and parses its tool calls.

        If any call is invalid, the agent gets the whole response as plain text.

        Args:
            stop: the run's stop strings. The request's own stop strings are cut off the text, as
                OpenAI does.
            name: a unique string from which the ids of the tool calls are derived.
        """
        whole = without_stop(response_text(self.tokenizer, response.token_ids, self.stop_ids), stop)
        text = min([whole, *(whole.partition(string)[0] for string in request.stop)], key=len)
        opens_think = chat.opens_think(self.thoughts)
        before_calls = text
        calls: list[Call] = []
        takes_calls = request.tools and request.tool_choice != "none" and not response.truncated
        if chat.tool_format is not None and takes_calls:
            start = self.thoughts.find_end(text, 0)[1] if opens_think else 0
            before_calls, calls = chat.tool_format.split(text[start:])
            before_calls = text[:start] + before_calls
        invalid = sum(call.error is not None for call in calls)
        size = len(response.token_ids)
        if calls and not invalid:
            message = self._message(before_calls, opens_think)
            # Such a template writes no content beside a thought and a call.
            content = "" if self.thoughts.needs_parts else message["content"].strip()
            message["content"] = content or None
            message["tool_calls"] = openai_calls(calls, name, self.template_calls.style)
            choice = Choice(message, "tool_calls", size)
            own = ChatMessage(**message).for_template()
        else:
            reason: Literal["length", "stop"] = "length" if response.truncated else "stop"
            choice = Choice(self._message(text, opens_think), reason, size)
            own = self._message(through_stop(whole, text, request.stop), opens_think)
        own["content"] = chat.prefill + own["content"]
        thought, _ = self.thoughts.split(before_calls)
        history = LAYOUT.sub("", chat.text + thought)
        conversation = message_digest(chat.digests[-2 if chat.has_prefill else -1], own)
        opens_think &= not self.thoughts.needs_parts
        return Answer(
            choice,
            own["content"],
            conversation,
            digest(history),
            len(history),
            invalid,
            opens_think,
        )

    def _message(self, text: str, opens_think: bool) -> Message:
        """Converts the text of an answer to a message that the agent can send back.

        The thinking stays in the content, unless the chat template would refuse that.
        """
        if not self.thoughts.needs_parts:
            return {"role": "assistant", "content": text}
        thought, rest = self.thoughts.split(text, opens_think)
        content = OPENING.split(END.split(rest)[-1])[0]
        reasoning = {"reasoning_content": OPENING.sub("", thought)} if thought.strip() else {}
        return {"role": "assistant", "content": content, **reasoning}

    def tool_format(self, tools: str) -> ToolFormat:
        """Returns the format for a request's tools, which are given as JSON."""
        if tools not in self.formats:
            if len(self.formats) >= MAX_FORMATS:
                self.formats.clear()
            schemas = json.loads(tools)
            describe = self.describe and bool(schemas)
            self.formats[tools] = AgentToolFormat(
                self.tokenizer, schemas, self.options, self.stop_ids, describe, self.template_calls
            )
        return self.formats[tools]

    def _for_template(self, messages: Sequence[Message], chat: Chat) -> list[Message]:
        """Prepares messages for the chat template, and adds the chat's instructions.

        Tool calls and results are written as `environment=` would write them for this template.
        """
        messages = [with_thought_key(message, self.thoughts) for message in messages]
        tool_format = chat.tool_format
        if tool_format is None:
            return with_instructions([*messages], chat.instructions)
        names = result_names(messages)
        written: list[Message] = []
        # The (tool name, text) of each result in the current run of consecutive tool messages.
        results: list[tuple[str, str]] = []
        for message in messages:
            if message["role"] != "tool":
                results = []
                styled = with_style(message, self.template_calls.style)
                written.append(styled if tool_format.native else calls_as_text(message))
                continue
            name = next(names)
            text = without_special_tokens(self.tokenizer, message["content"])
            if tool_format.native:
                written.append(message | {"name": name, "content": text})
                continue
            # Consecutive tool results are merged into one message. Remove the message that holds
            # the earlier results; it is rebuilt below with the new result added.
            if results:
                written.pop()
            results.append((name, text))
            written += tool_format.messages(results)
        return with_instructions(written, tool_format.instructions + chat.instructions)

    def _text(self, messages: list[Message], chat: Chat) -> str:
        options = self.options | {"continue_final_message": chat.has_prefill}
        if chat.tool_format is not None and chat.tool_format.described:
            options["tools"] = chat.tool_format.described
        opens_answer = not chat.has_prefill
        try:
            return self.template.render_chat(
                messages, chat.prompt, self.tokenizer, options, opens_answer
            )
        except UserError as error:
            raise ApiError(str(error), param="messages") from error


def result_names(messages: Sequence[Message]) -> Iterator[str]:
    """Yields the tool's name for each result. Calls that share an id are answered in order."""
    pending: dict[str | None, list[str]] = {}
    for message in messages:
        calls = message.get("tool_calls", ())
        for call in calls:
            pending[call["id"]] = [x["function"]["name"] for x in calls if x["id"] == call["id"]]
        if message["role"] == "tool":
            names = pending.get(message.get("tool_call_id"), [""])
            name = names.pop(0) if len(names) > 1 else names[0]
            yield message.get("name") or name


def with_instructions(messages: list[Message], instructions: str) -> list[Message]:
    """Returns the messages with `instructions` prepended to the first user message."""
    if not instructions:
        return messages
    first = next((i for i, message in enumerate(messages) if message["role"] == "user"), 0)
    described = messages[first] | {"content": instructions + messages[first]["content"]}
    return [*messages[:first], described, *messages[first + 1 :]]


def with_thought_key(message: Message, thoughts: ThoughtFormat) -> Message:
    """Moves an answer's thinking to the key from which the chat template reads it.

    Templates find the thinking in the content themselves only if it ends with </think>.
    """
    if message["role"] != "assistant" or not thoughts.key or thoughts.key in message:
        return message
    content = message["content"]
    thought = next((message[key] for key in THOUGHT_KEYS if key in message), "")
    if not thought and thoughts.closing != END_OF_THOUGHTS and thoughts.closing in content:
        thought, content = thoughts.split(content)
    others = {key: value for key, value in message.items() if key not in THOUGHT_KEYS}
    return others | {"content": content} | ({thoughts.key: thought} if thought else {})


def with_style(message: Message, style: CallStyle) -> Message:
    """Returns a message with the arguments of its tool calls as the chat template needs them."""
    functions = called_functions(message)
    styled = [x | {"arguments": style.arguments(x.get("arguments", {}))} for x in functions]
    return with_functions(message, styled)


def calls_as_text(message: Message) -> Message:
    """Moves a message's tool calls into its text, for a template that does not support tools."""
    calls = (json.dumps(function, ensure_ascii=False) for function in called_functions(message))
    text = message["content"] + "".join(f"<tool_call>{call}</tool_call>" for call in calls)
    return {key: value for key, value in message.items() if key != "tool_calls"} | {"content": text}


def openai_calls(calls: Sequence[Call], name: str, style: CallStyle) -> list[dict[str, Any]]:
    """Converts tool calls to OpenAI's format, with ids that are derived from the unique `name`."""
    return [
        {
            "id": style.call_id(call.name, i, digest(f"{name} {i}").hex()[:9]),
            "type": "function",
            "function": {
                "name": call.name,
                "arguments": json.dumps(dict(call.arguments), ensure_ascii=False),
            },
        }
        for i, call in enumerate(calls)
    ]


def through_stop(whole: str, text: str, stop: Sequence[str]) -> str:
    """Returns `text` with the stop string that ended it appended.

    The policy's tokens include that string. So an agent that omits it has changed the answer.
    """
    return text + next((string for string in stop if whole.startswith(string, len(text))), "")
