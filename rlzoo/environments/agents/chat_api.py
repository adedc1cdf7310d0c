"""OpenAI's chat completions as JSON: requests, replies, streams and errors."""

import json
from collections.abc import Collection, Sequence
from typing import Annotated, Any, Literal, NamedTuple, Self

from pydantic import BaseModel, ConfigDict, Field, ValidationError, field_validator
from pydantic_core import from_json

from rlzoo.data.messages import THOUGHT_KEYS, Message, parse_arguments

# The model name that `/v1/models` lists. A request may use any name, and always gets the policy.
MODEL = "policy"
CONTEXT_EXCEEDED = "context_length_exceeded"  # OpenAI's error code for a prompt that is too long
# Maps OpenAI's role names to those that chat templates use.
ROLES = {"developer": "system"}
# An agent may send these request parameters without a warning, since they never change a reply. The
# same holds for a parameter in NEUTRAL_VALUES, if it has the value listed there.
WITHOUT_EFFECT = (
    *("model", "user", "metadata", "store", "service_tier", "safety_identifier"),
    *("prompt_cache_key", "prompt_cache_retention"),
)
NEUTRAL_VALUES = {
    "add_generation_prompt": True,
    "echo": False,
    "frequency_penalty": 0,
    "presence_penalty": 0,
    "logit_bias": {},
    "logprobs": False,
    "modalities": ["text"],
    "parallel_tool_calls": True,
}

UNREADABLE_ARGUMENTS = "the arguments are nested too deeply, or have half of a character"

Count = Annotated[int, Field(ge=1)]


class HttpReply(NamedTuple):
    status: int
    body: bytes
    content_type: str = "application/json"


class ApiError(Exception):
    """An error that rejects an agent's request with an HTTP status.

    The agent's client turns that status into its own exception.
    """

    def __init__(
        self,
        message: str,
        code: str = "invalid_request",
        status: int = 400,
        param: str | None = None,
    ) -> None:
        super().__init__(message)
        self.code = code
        self.status = status
        self.param = param

    def reply(self) -> HttpReply:
        error = {
            "message": str(self),
            "type": "invalid_request_error",
            "param": self.param,
            "code": self.code,
        }
        return json_reply({"error": error}, self.status)


def json_reply(value: Any, status: int = 200) -> HttpReply:
    return HttpReply(status, json.dumps(value).encode())


# The following classes and functions parse and validate an agent's requests.


class ApiRequest(BaseModel):
    @classmethod
    def parse(cls, body: bytes) -> Self:
        """Parses an HTTP body, or raises an ApiError that names its first problem."""
        try:
            return cls.model_validate_json(body)
        except ValidationError as error:
            fault = error.errors()[0]
            param = ".".join(map(str, fault["loc"])) or None
            message = fault["msg"].removeprefix("Value error, ")
            raise ApiError(f"{param or 'The request'}: {message}", param=param) from None


class CalledFunction(BaseModel):
    name: str
    arguments: str | dict[str, Any] = "{}"

    @field_validator("arguments")
    @classmethod
    def only_readable(cls, arguments: str | dict[str, Any]) -> str | dict[str, Any]:
        if isinstance(arguments, str) and not are_readable(arguments):
            raise ValueError(UNREADABLE_ARGUMENTS)
        return arguments


def are_readable(arguments: str) -> bool:
    """Returns False for JSON that Python parses but a chat template or tokenizer would fail on."""
    try:
        json.loads(arguments)
    except ValueError:
        return True  # A tool may take plain text instead of JSON.
    except RecursionError:
        return False
    try:
        # pydantic's parser limits the nesting depth, and rejects lone surrogates (half characters).
        from_json(arguments)
    except ValueError:
        return False
    return True


class ToolCall(BaseModel):
    id: str = ""
    type: Literal["function"] = "function"
    function: CalledFunction


class ChatMessage(BaseModel):
    model_config = ConfigDict(extra="allow")

    role: Literal["system", "developer", "user", "assistant", "tool"]
    content: str = ""
    name: str | None = None
    tool_calls: list[ToolCall] | None = None
    tool_call_id: str | None = None
    # LiteLLM and Mistral use this field instead of `continue_final_message`.
    prefix: bool | None = None

    @field_validator("content", mode="before")
    @classmethod
    def join_parts(cls, content: Any) -> Any:
        if not isinstance(content, list):
            return "" if content is None else content
        for part in content:
            if not (isinstance(part, dict) and isinstance(part.get("text"), str)):
                kind = part.get("type") if isinstance(part, dict) else part
                raise ValueError(f"an agent can send only text, not a part {kind!r:.40}")
        return "\n".join(part["text"] for part in content)

    def for_template(self) -> Message:
        """Converts the message to the form that transformers' chat templates take."""
        keys = {"content", "name", "tool_calls", "tool_call_id", *THOUGHT_KEYS}
        values = {key: value for key, value in self.model_dump(include=keys).items() if value}
        role = ROLES.get(self.role, self.role)
        return parse_arguments({"role": role, "content": ""} | values)


class JsonSchema(BaseModel):
    description: str | None = None
    schema_: dict[str, Any] | None = Field(default=None, alias="schema")


class ResponseFormat(BaseModel):
    type: Literal["text", "json_object", "json_schema"]
    json_schema: JsonSchema = JsonSchema()

    @property
    def reply_schema(self) -> dict[str, Any]:
        """The JSON schema that the reply should follow, with its description; empty if none."""
        schema, description = self.json_schema.schema_ or {}, self.json_schema.description
        if description and schema:
            descriptions = dict.fromkeys([description, str(schema.get("description", description))])
            return schema | {"description": " ".join(descriptions)}
        return schema


class ChatRequest(ApiRequest):
    model_config = ConfigDict(extra="allow")

    messages: list[ChatMessage] = Field(min_length=1)
    tools: list[dict[str, Any]] | None = None
    tool_choice: str | dict[str, Any] | None = None
    response_format: ResponseFormat | None = None
    stop: list[Annotated[str, Field(min_length=1)]] = []
    max_tokens: Count | None = None
    max_completion_tokens: Count | None = None
    n: Count | None = None
    stream: bool | None = None
    stream_options: dict[str, Any] | None = None
    # `chat_template_kwargs` and `continue_final_message` are vLLM's extensions of OpenAI's API.
    chat_template_kwargs: dict[str, Any] | None = None
    continue_final_message: bool | None = None

    @field_validator("stop", mode="before")
    @classmethod
    def as_list(cls, stop: Any) -> Any:
        return [stop] if isinstance(stop, str) and stop else stop or []

    @field_validator("tools")
    @classmethod
    def only_functions(cls, tools: list[dict[str, Any]] | None) -> list[dict[str, Any]] | None:
        for tool in tools or ():
            function = tool.get("function")
            if not (isinstance(function, dict) and isinstance(function.get("name"), str)):
                raise ValueError(
                    'each tool needs "type": "function" and a "function" with a "name"'
                )
            parameters = function["parameters"] = function.get("parameters") or {"type": "object"}
            is_object = isinstance(parameters, dict)
            if not (is_object and isinstance(parameters.setdefault("properties", {}), dict)):
                raise ValueError(f"the parameters of {function['name']} must be a JSON schema")
        return tools

    @property
    def token_limit(self) -> int | None:
        return self.max_completion_tokens or self.max_tokens

    @property
    def has_prefill(self) -> bool:
        """Whether the policy should continue the last message instead of starting a new one."""
        return bool(self.continue_final_message or self.messages[-1].prefix)

    @property
    def forces_call(self) -> bool:
        """Whether the reply must call a tool."""
        choice: Any = self.tool_choice
        if isinstance(choice, dict) and isinstance(choice.get("allowed_tools"), dict):
            choice = choice["allowed_tools"].get("mode")
        return bool(self.tools) and choice not in (None, "auto", "none")

    def options_text(self) -> str:
        """Returns, as JSON, the parameters that affect the reply but are not in the prompt."""
        names = type(self).model_fields.keys() - {"messages", "tools", "response_format"}
        options = self.model_dump(include=names) | {"continue_final_message": self.has_prefill}
        return json.dumps(options, sort_keys=True)

    def not_applied(self, template_arguments: Collection[str]) -> dict[str, Any]:
        """Returns the parameters that rlzoo ignores although other servers would apply them.

        Parameters that constrain the reply's format are not included:
        `rlzoo.environments.agents.reply_format` handles them.

        Args:
            template_arguments: the names of the arguments that the chat template reads.
        """
        parameters = {
            name: value
            for name, value in (self.model_extra or {}).items()
            if name not in WITHOUT_EFFECT and value not in (None, NEUTRAL_VALUES.get(name))
        }
        if self.has_prefill:
            parameters.pop("add_generation_prompt", None)
        for name, value in (self.chat_template_kwargs or {}).items():
            if name not in template_arguments:
                parameters[f"chat_template_kwargs.{name}"] = value
        if not self.tools and self.tool_choice not in (None, "auto", "none"):
            parameters["tool_choice"] = self.tool_choice
        return parameters


class RewardRequest(ApiRequest):
    """The body of `POST /v1/rewards`, which is rlzoo's extension of OpenAI's API."""

    model_config = ConfigDict(extra="forbid")

    id: str | None = None  # the id of a chat completion; None means the latest one
    reward: Annotated[float, Field(allow_inf_nan=False)] | None = None
    state: str | None = None


# The following code builds the HTTP replies in OpenAI's format.


class Choice(NamedTuple):
    message: Message  # the reply, as a message in OpenAI's format
    finish_reason: Literal["stop", "length", "tool_calls"]
    num_tokens: int


def completion_reply(
    request: ChatRequest, completion_id: str, choices: Sequence[Choice], prompt_tokens: int
) -> HttpReply:
    """Builds the HTTP reply with a chat completion, or with the events of its stream.

    The timestamp `created` is always 0. So a run is reproducible even if the agent puts a whole
    reply into its next prompt.
    """
    model = (request.model_extra or {}).get("model") or MODEL
    header = {"id": completion_id, "created": 0, "model": model}
    completion_tokens = sum(choice.num_tokens for choice in choices)
    usage = {
        "prompt_tokens": prompt_tokens,
        "completion_tokens": completion_tokens,
        "total_tokens": prompt_tokens + completion_tokens,
    }
    if request.stream:
        with_usage = (request.stream_options or {}).get("include_usage")
        return stream_reply(header, choices, usage if with_usage else None)
    items = [
        {"index": i, "message": message, "finish_reason": finish_reason, "logprobs": None}
        for i, (message, finish_reason, _) in enumerate(choices)
    ]
    return json_reply(header | {"object": "chat.completion", "choices": items, "usage": usage})


def stream_reply(
    header: dict[str, Any], choices: Sequence[Choice], usage: dict[str, int] | None
) -> HttpReply:
    """Builds a reply of server-sent events.

    Each choice has one event with its whole message, and one with its finish reason.
    """
    chunks: list[dict[str, Any]] = []
    for i, (message, finish_reason, _) in enumerate(choices):
        delta = dict(message)
        if calls := message.get("tool_calls"):
            delta["tool_calls"] = [call | {"index": k} for k, call in enumerate(calls)]
        chunks.append({"choices": [{"index": i, "delta": delta, "finish_reason": None}]})
        chunks.append({"choices": [{"index": i, "delta": {}, "finish_reason": finish_reason}]})
    if usage is not None:
        chunks.append({"choices": [], "usage": usage})
    events = [json.dumps(header | {"object": "chat.completion.chunk"} | chunk) for chunk in chunks]
    body = "".join(f"data: {event}\n\n" for event in [*events, "[DONE]"])
    return HttpReply(200, body.encode(), "text/event-stream")


def models_reply() -> HttpReply:
    model = {"id": MODEL, "object": "model", "created": 0, "owned_by": "rlzoo"}
    return json_reply({"object": "list", "data": [model]})
