"""Questions rendered to the tokens that a policy reads, the same in training and evaluation."""

from __future__ import annotations

import contextlib
import dataclasses
import datetime
import json
import logging
import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Annotated, Any, Literal, Protocol

import numpy as np
from tqdm import tqdm

from rlzoo.data.chat_templates import (
    EXAMPLE,
    PLAIN_TEXT,
    TEMPLATE_ERRORS,
    has_effect,
    read_switch,
    template_variables,
    tokenize,
    tokenize_plain,
    tokenizer_name,
    with_date,
)
from rlzoo.data.files import LARGE, cached_arrays
from rlzoo.data.lazy import CHUNK, Array, LazyPrompts, as_lazy, digest, index_prompts
from rlzoo.data.long_rows import (
    LeadingTokens,
    PromptTooLong,
    apply_on_too_long,
    at_least,
    leading_tokens,
    naming_row,
)
from rlzoo.data.messages import (
    THOUGHT_KEYS,
    Message,
    Render,
    further_keys,
    missing_part,
    parse_arguments,
    reads_key,
    text_arguments,
)
from rlzoo.declarations import Effect
from rlzoo.errors import UserError
from rlzoo.types import Prompt
from rlzoo.types.images import SMALLER_IMAGES, vision
from rlzoo.utils.introspection import checked
from rlzoo.utils.values import AtLeast1, plain_value, unescape
from rlzoo.utils.warn_once import WarnOnce

if TYPE_CHECKING:  # the verifier's workers import prompts, but need no transformers
    from transformers import PreTrainedTokenizerBase

log = logging.getLogger(__name__)

RESERVED = {  # names that a chat template reads and data.template.arguments cannot set
    "messages",
    "add_generation_prompt",
    "tools",
    "documents",
    "raise_exception",
    "strftime_now",
    "namespace",
    "range",
    "dict",
    "joiner",
    "cycler",
}
DEFAULT_DATE = "2024-07-26"  # the one in Llama 3's own template
PLACEHOLDER = re.compile(r"(?<![\w}^])\{ ?(\w+) ?\}")  # no argument in LaTeX, as in \boxed{answer}
ANY_LENGTH = 2**31  # tokens
NUM_PROBED = 64  # prompts by which the tokens of the template are counted
BOUNDARY_TOKENS = 8  # that a question may have more of when the template is around it


@checked
class PromptTemplate:
    """A system turn and a user turn, rendered with the tokenizer's own chat template.

    Without a chat template, as base models have none, the prompt is plain text. A prompt that is a
    chat (`Prompt.turns`) is rendered without additions.

    Args:
        system: text of the system turn; None leaves it out (a chat template may add its own).
        user_suffix, user_prefix: text right after and right before the question, with spaces.
        only_with_answer: whether these three are left out of prompts that have neither a reference
            answer nor a solution.
        arguments: of the chat template, such as `enable_thinking: false`; `chat_template` is the
            name of one of several templates.
        chats_alone: whether a question that is no chat is an error.
        apply_chat_template: whether to use the tokenizer's chat template; False: the prompt is
            plain text, and a chat is an error.
        date: today's date for a chat template that asks for it, as YYYY-MM-DD; None: 2024-07-26.
            The actual date would change the prompts of a run that is resumed another day.
        max_image_pixels: a larger image is scaled down, for trainer and engines; None leaves that
            to the model's processor.
    """

    max_image_pixels: int | None = None

    def __init__(
        self,
        system: str | None = None,
        user_suffix: str = "",
        user_prefix: str = "",
        arguments: Mapping[str, Any] | None = None,
        date: str | None = None,
        chats_alone: bool = False,
        only_with_answer: bool = False,
        apply_chat_template: bool = True,
        max_image_pixels: Annotated[AtLeast1 | None, Effect.SCORES] = None,
    ) -> None:
        self.system = system and unescape(system)
        self.user_suffix = unescape(user_suffix)
        self.user_prefix = unescape(user_prefix)
        self.apply_chat_template = apply_chat_template
        self.max_image_pixels = max_image_pixels
        self.chats_alone = chats_alone
        self.only_with_answer = only_with_answer
        self.arguments = dict(arguments or {})
        for name, value in self.arguments.items():
            with suppress(TypeError):  # a chat template may take functions and objects
                self.arguments[name] = plain_value(value, lossless=True)
        self.date = date
        try:
            datetime.date.fromisoformat(date or DEFAULT_DATE)
        except (TypeError, ValueError):
            raise UserError(
                f"data.template.date must be null or a date as YYYY-MM-DD, got {date!r}."
            ) from None
        self._checked: PreTrainedTokenizerBase | None = None
        self.warn_once = WarnOnce(log)
        self._seen_keys = set[str]()  # of messages
        self.add_tools([])
        self.has_environment = False

    def add_tools(
        self,
        schemas: list[dict[str, Any]],
        instructions: str = "",
        observe: Callable[[Prompt], str | None] | None = None,
    ) -> None:
        """Adds the tools of an environment to the prompts.

        Args:
            schemas: of the tools that the chat template describes.
            instructions: before the first message, if the chat template describes none.
            observe: returns the `Prompt.observation` of a prompt.
        """
        self.tool_schemas = schemas
        self.tool_instructions = instructions
        self.observe = observe
        self.has_environment = True

    def of_source(self, source: str | None) -> PromptTemplate:
        """The template for the prompts of a source."""
        return self

    def turns(self, prompt: Prompt) -> list[dict[str, str]]:
        if self.only_with_answer and not (prompt.answer or prompt.solution):
            return [{"role": "user", "content": prompt.question}]
        system = [] if self.system is None else [{"role": "system", "content": self.system}]
        content = f"{self.user_prefix}{prompt.question}{self.user_suffix}"
        return [*system, {"role": "user", "content": content}]

    def encode(
        self,
        prompts: Sequence[Prompt],
        tokenizer: PreTrainedTokenizerBase,
        max_prompt_tokens: int,
        on_too_long: Literal["error", "drop", "keep"] = "error",
    ) -> list[Prompt]:
        """The prompts with their `token_ids`, up to the start of the assistant's turn.

        Args:
            tokenizer: needs an EOS token.
            on_too_long: `error` stops at a prompt over the limit, `drop` leaves it out and logs it.
                `keep` returns it for the caller to leave out; of a huge one, only its first tokens.

        Raises:
            UserError: the tokenizer cannot render the prompts, or none is within the limit.
        """
        if prompts and tokenizer is not self._checked:
            from rlzoo.models.loading import check_tokenizer  # takes seconds

            check_tokenizer(tokenizer, tokenizer_name(tokenizer))
            self.check_rendering(prompts, tokenizer)
            self._checked = tokenizer
        options = self.options(tokenizer)
        encoded: list[Prompt] = []
        too_long: list[Prompt] = []
        for start in range(0, len(prompts), CHUNK):
            chunk = prompts[start : start + CHUNK]
            for prompt in self.with_tokens(chunk, tokenizer, options, max_prompt_tokens):
                is_kept = len(prompt.token_ids) <= max_prompt_tokens or on_too_long == "keep"
                (encoded if is_kept else too_long).append(prompt)
            too_long = sorted(too_long, key=length_order)[-1:]  # Only the longest is reported.
            if too_long and on_too_long == "error":
                break
        if too_long:
            longest = too_long[0]
            hint = self.length_hint(longest, tokenizer)
            if on_too_long == "error":
                raise too_long_error(longest, max_prompt_tokens, hint)
            report = (
                f"{len(prompts) - len(encoded):,} of {len(prompts):,} prompts are over"
                f" datamodule.max_prompt_tokens={max_prompt_tokens}; the longest, {longest.id!r},"
                f" has {at_least(longest.token_ids)}{len(longest.token_ids)} tokens"
            )
            if not encoded:
                message = f"No prompt is left: {report}. Raise the limit.{hint}"
                raise PromptTooLong(message, longest)
            log.warning(f"Prompts dropped: {report}.{hint if longest.images else ''}")
        return encoded

    def with_tokens(
        self,
        prompts: Sequence[Prompt],
        tokenizer: PreTrainedTokenizerBase,
        options: Mapping[str, Any],
        max_prompt_tokens: int,
    ) -> Iterator[Prompt]:
        """Renders and tokenizes prompts. A huge one over the limit gets its `LeadingTokens`."""
        if self.observe is not None:
            prompts = [with_observation(prompt, self.observe(prompt)) for prompt in prompts]
        texts = [self.render(prompt, tokenizer, options) for prompt in prompts]
        leading = [leading_tokens(text, tokenizer, max_prompt_tokens) for text in texts]
        whole = ["" if ids else text for text, ids in zip(texts, leading, strict=True)]
        to_ids = tokenize_plain if options.get("chat_template") == PLAIN_TEXT else tokenize
        for prompt, text, first_ids, ids in zip(
            prompts, texts, leading, to_ids(whole, tokenizer), strict=True
        ):
            if first_ids:
                yield dataclasses.replace(prompt, token_ids=first_ids)
                continue
            opens_think = text.rstrip().endswith("<think>")
            image_prompt = self.image_prompt(prompt, tokenizer, options)
            images = image_prompt and image_prompt.encoded(text, len(ids))
            yield dataclasses.replace(
                prompt, token_ids=tuple(ids), opens_think=opens_think, images=images
            )

    def image_prompt(
        self, prompt: Prompt, tokenizer: PreTrainedTokenizerBase, options: Mapping[str, Any]
    ) -> Any:
        """The `rlzoo.data.vision.processor.ImagePrompt` that renders a prompt; None for text."""
        if prompt.images is None:
            return None
        if self.has_environment:
            raise UserError(
                f"Prompt {prompt.id!r} has images, which are not supported with tools=, agent= or"
                " environment=. Train on single responses, or on the text alone:"
                " data.image_column=null."
            )
        return vision("processor").ImagePrompt(prompt, tokenizer, self.max_image_pixels, options)

    def length_hint(self, prompt: Prompt, tokenizer: PreTrainedTokenizerBase) -> str:
        """What shortens a prompt that is too long, if it has images or describes tools."""
        if prompt.images is not None:
            return f" {SMALLER_IMAGES}"
        description = self.tool_instructions or "".join(map(json.dumps, self.tool_schemas))
        if not description:
            return ""
        (ids,) = tokenize([description], tokenizer)
        return (
            f" About {len(ids)} tokens of each prompt describe the tools: shorten their docstrings,"
            " or leave them out with environment.describe=false if the policy knows them."
        )

    def options(self, tokenizer: PreTrainedTokenizerBase) -> dict[str, Any]:
        """The arguments of the chat template besides the turns.

        Raises:
            UserError: there are several templates and none is chosen, or an argument has no effect.
        """
        options = dict(self.arguments)
        name = tokenizer_name(tokenizer)
        source = self.apply_chat_template and tokenizer.chat_template
        if not source:
            source = options["chat_template"] = PLAIN_TEXT
        arguments = {*self.arguments}
        if isinstance(source, dict):
            choice = options.get("chat_template", "default")
            if choice not in source:
                raise UserError(
                    f"The tokenizer of {name} has several chat templates, {sorted(source)}, but no"
                    f' {choice!r}. Set "data.template.arguments={{chat_template: NAME}}".'
                )
            source = source[choice]
            arguments = arguments - {"chat_template"}
        variables = template_variables(source)
        available = variables - RESERVED - set(tokenizer.special_tokens_map)
        if unknown := sorted(arguments - available):
            raise UserError(
                f"data.template.arguments.{unknown[0]} is no argument of the chat template of"
                f" {name}. Its arguments: {', '.join(sorted(available)) or 'none'}."
            )
        if self.tool_schemas:
            options["tools"] = self.tool_schemas
        if "strftime_now" in variables:
            date = datetime.datetime.fromisoformat(self.date or DEFAULT_DATE)
            chosen = tokenizer.get_chat_template(options.get("chat_template"), options.get("tools"))
            options["chat_template"] = with_date(chosen, date)
        for argument in sorted(arguments):
            options[argument] = read_switch(argument, tokenizer, options)
        return options

    def render(
        self,
        prompt: Prompt,
        tokenizer: PreTrainedTokenizerBase,
        options: Mapping[str, Any],
        add_generation_prompt: bool = True,
    ) -> str:
        """The prompt as text with special tokens.

        Raises:
            UserError: the chat template fails, or leaves a turn out.
        """
        messages = self.messages(prompt)
        return self.render_chat(messages, prompt, tokenizer, options, add_generation_prompt)

    def messages(self, prompt: Prompt) -> list[Message]:
        """The chat of a prompt, with all that the template and the environment add to it."""
        if self.chats_alone and prompt.turns is None:
            raise UserError(
                f"Prompt {prompt.id!r} is no chat, and data.template.chats_alone=true. Set"
                " data.question_column to a column with chats, or choose another data/template."
            )
        if prompt.turns and not self.apply_chat_template:
            raise UserError(
                f"Prompt {prompt.id!r} is a chat, which needs a chat template. Choose another"
                " data/template, such as plain."
            )
        turns = list(prompt.turns or self.turns(prompt))
        if self.tool_instructions:
            first = next(i for i, turn in enumerate(turns) if turn["role"] == "user")
            content = self.tool_instructions + turns[first]["content"]
            turns[first] = turns[first] | {"content": content}
        if prompt.observation:
            turns[-1] = turns[-1] | {"content": turns[-1]["content"] + prompt.observation}
        return turns

    def render_chat(
        self,
        messages: list[Message],
        prompt: Prompt,
        tokenizer: PreTrainedTokenizerBase,
        options: Mapping[str, Any],
        add_generation_prompt: bool,
    ) -> str:
        """Messages that begin with those of a prompt as text, with the arguments of its row.

        Raises:
            UserError: the chat template fails, or leaves out a part of the messages or of the row.
        """
        options = self.options_for(prompt, tokenizer, options)
        options |= {"add_generation_prompt": add_generation_prompt, "tokenize": False}
        image_prompt = self.image_prompt(prompt, tokenizer, options)

        def apply(chat: list[Message]) -> str:
            chat = chat if image_prompt is None else image_prompt.messages(chat)
            return str(tokenizer.apply_chat_template(chat, **options))

        try:
            messages = self.adapt_calls(messages, apply)
            text = apply(messages)
            part = missing_part(messages, text, apply)
            if part is None:
                self.warn_of_unread_keys(messages, tokenizer, options, apply)
        except TEMPLATE_ERRORS as error:
            fix = ""
            if any(message.get("tool_calls") for message in messages):
                fix = " It may not support tool_calls, or need their arguments as JSON text."
            elif prompt.turns is None and self.system is not None:
                fix = " If it allows no system turn, set data.template.system=null."
            raise UserError(
                f"The tokenizer's chat template fails for prompt {prompt.id!r}: {error}.{fix}"
            ) from error
        if part is not None:
            raise missing_part_error(part, prompt, tokenizer)
        return text if image_prompt is None else str(image_prompt.expand(text, messages))

    def adapt_calls(self, messages: list[Message], apply: Render) -> list[Message]:
        """Messages with objects as the arguments of their calls, if they have JSON text that the
        chat template would refuse, drop, or quote a second time."""
        arguments = text_arguments(messages)
        if not arguments:
            return messages
        with suppress(*TEMPLATE_ERRORS):
            text = apply(messages)
            if all(value in text and f'"{value}"' not in text for value in arguments):
                return messages
        self.warn_once(
            "The arguments of tool_calls are JSON text, and the chat template needs objects. They"
            " are parsed for it."
        )
        return [*map(parse_arguments, messages)]

    def warn_of_unread_keys(
        self,
        messages: list[Message],
        tokenizer: PreTrainedTokenizerBase,
        options: Mapping[str, Any],
        apply: Render,
    ) -> None:
        """Names each key of messages that has no effect, once."""
        for key in sorted({key for x in messages for key in further_keys(x)} - self._seen_keys):
            self._seen_keys.add(key)
            source = tokenizer.get_chat_template(options.get("chat_template"), options.get("tools"))
            if not reads_key(key, messages, source, apply):
                log.warning(
                    f"Messages have the key {key!r}, which the chat template of"
                    f" {tokenizer_name(tokenizer)} does not read, so it has no effect. If it is to"
                    ' keep a turn out of supervised training, write "weight": 0.'
                )

    def options_for(
        self, prompt: Prompt, tokenizer: PreTrainedTokenizerBase, options: Mapping[str, Any]
    ) -> dict[str, Any]:
        """The result of `options`, in which the arguments of a prompt's row replace the run's.

        Raises:
            UserError: the chat template does not read one of them.
        """
        arguments = dict(prompt.template_arguments)
        if self.has_environment and arguments.pop("tools", None):
            self.warn_once("Prompts have the tools of the environment, not those of the data.")
        options = {**options, **arguments}
        if not arguments:
            return options
        source = tokenizer.get_chat_template(options.get("chat_template"), options.get("tools"))
        available = template_variables(source) - (RESERVED - {"tools", "documents"})
        for name in sorted(arguments.keys() - available):
            if options.pop(name) in ("", [], {}):
                continue
            origin = "tools" if name == "tools" else f"chat_template_kwargs.{name}"
            setting = "tools_column" if name == "tools" else "template_arguments_column"
            raise UserError(
                f"Prompt {prompt.id!r} has {origin}, which the chat template of"
                f" {tokenizer_name(tokenizer)} does not read. Use a tokenizer= whose template does,"
                f" or leave the column out: data.{setting}=null."
            )
        return options

    def check_rendering(
        self, prompts: Sequence[Prompt], tokenizer: PreTrainedTokenizerBase
    ) -> None:
        """Warns if the chat template has probably a fault, or if additions are not used."""
        if (self.system is not None or self.user_prefix or self.user_suffix) and any(
            prompt.turns for prompt in prompts
        ):
            log.warning(
                "Prompts that are chats are used unchanged: data.template.system, user_prefix and"
                " user_suffix are not added to them."
            )
        self.warn_of_placeholders(prompts[0])
        options = self.options(tokenizer)
        text = self.render(prompts[0], tokenizer, options)
        if not self.apply_chat_template:
            return
        closed = self.render(prompts[0], tokenizer, options, add_generation_prompt=False)
        name = tokenizer_name(tokenizer)
        eos = tokenizer.eos_token
        bos = tokenizer.bos_token
        if text == closed and text.rstrip().endswith(eos):
            log.warning(
                f"The chat template of {name} opens no assistant turn: prompts end with {eos!r}. If"
                " the model has a header for it, add it to chat_template.jinja."
            )
        if bos and bos != eos and text.lstrip().removeprefix(bos).lstrip().startswith(bos):
            log.warning(f"The chat template of {name} begins prompts with two {bos!r}.")
        turns = list(prompts[0].turns or self.turns(prompts[0]))
        for key, value in self.arguments.items():
            if key == "chat_template" or has_effect(key, turns, tokenizer, options):
                continue
            others = {other: options[other] for other in options if other != key}
            with contextlib.suppress(UserError):  # the argument is required
                if text == self.render(prompts[0], tokenizer, others):
                    log.warning(
                        f"data.template.arguments.{key}={value!r} has no effect on the prompts. See"
                        f" which values the chat template of {name} knows."
                    )
        self.check_end(prompts[0], tokenizer, options)

    def warn_of_placeholders(self, prompt: Prompt) -> None:
        """Warns if a text of the template names the question or a column in braces."""
        for setting in ("system", "user_prefix", "user_suffix"):
            for name in PLACEHOLDER.findall(getattr(self, setting) or ""):
                if name == "question" or name in prompt.row:
                    log.warning(
                        f"data.template.{setting} has {{{name}}}, which the policy reads as it is:"
                        " the template has no placeholders. The question stands between user_prefix"
                        " and user_suffix, and data.question_column=[A,B] joins several columns."
                    )

    def check_end(
        self, prompt: Prompt, tokenizer: PreTrainedTokenizerBase, options: Mapping[str, Any]
    ) -> None:
        """Warns if the chat template ends an answer with a token that does not end a response."""
        from rlzoo.models.loading import limits_of
        from rlzoo.models.tokenizer import generation_eos_ids

        turns = [*(prompt.turns or self.turns(prompt)), {"role": "assistant", "content": EXAMPLE}]
        tokens = []  # that follow the answer, at the end of a chat and before the next message
        for more in ([], [{"role": "user", "content": "Why?"}]):
            chat = dataclasses.replace(prompt, turns=(*turns, *more))
            with contextlib.suppress(UserError):  # it allows no such chat
                text = self.render(chat, tokenizer, options, add_generation_prompt=False)
                _, answer, rest = text.rpartition(EXAMPLE)
                (ids,) = tokenize([rest.strip() if answer else ""], tokenizer)
                tokens += ids[:1]
        eos = tokenizer.eos_token_id
        limits = limits_of(tokenizer)
        ends = {*generation_eos_ids(limits.path)} if limits.vocabulary else set[int]()
        if eos not in ends:  # the files contradict each other
            ends = {eos}
        if tokens and ends.isdisjoint(tokens):
            log.warning(
                f"The chat template of {tokenizer_name(tokenizer)} ends an answer with"
                f" {tokenizer.decode(tokens[:1])!r}, but the tokenizer's eos_token is"
                f" {tokenizer.eos_token!r}. If responses never end, correct eos_token in"
                " tokenizer_config.json or eos_token_id in generation_config.json."
            )


class PromptSource(Protocol):
    """What `data=` chooses: where prompts come from, and how they are rendered."""

    template: PromptTemplate

    def load(self, split: str) -> Sequence[Prompt]:
        """The prompts of "train", "val" or "test", not yet rendered; may be `LazyPrompts`."""


def has_answers(prompts: Sequence[Prompt]) -> bool:
    """Whether the first prompts have questions, not chats, with a reference answer or solution."""
    return any(p.turns is None and (p.answer or p.solution) for p in prompts[:NUM_PROBED])


def with_observation(prompt: Prompt, observation: str | None) -> Prompt:
    """Raises a UserError if the policy would read nothing of a row."""
    if not (prompt.question or observation):
        raise UserError(
            f"Prompt {prompt.id!r} has no question, and reset of the environment returns no text."
            f" Columns: {sorted(prompt.row)}. Set data.question_column, or return the task."
        )
    return dataclasses.replace(prompt, observation=observation)


def missing_part_error(part: str, prompt: Prompt, tokenizer: PreTrainedTokenizerBase) -> UserError:
    fix = "Use another model's tokenizer, or correct its chat_template.jinja."
    if part == "the system turn" and prompt.turns is None:
        fix = "Set data.template.system=null and use data.template.user_prefix."
    elif part in ("tool_calls", "the tool turn"):
        fix += (
            " With a template that has no tools, environment= uses a format of text. To teach it,"
            ' write a call into the content as <tool_call>{"name": NAME, "arguments":'
            " {...}}</tool_call>, and its result as a user's message between <tool_response> and"
            " </tool_response>, each on a line of its own."
        )
    elif part == "function_call":
        fix = "Write the call as tool_calls."
    elif part in THOUGHT_KEYS:
        fix = (
            f"If it reads thoughts under another key ({', '.join(THOUGHT_KEYS)}), use that one."
            " Else write them into the content, between <think> and </think>, or remove them."
        )
    return UserError(
        f"The chat template of {tokenizer_name(tokenizer)} leaves out {part} of prompt"
        f" {prompt.id!r} ({prompt.question[:60]!r}). {fix}"
    )


def length_order(prompt: Prompt) -> tuple[bool, int, str]:
    return isinstance(prompt.token_ids, LeadingTokens), len(prompt.token_ids), prompt.id


def too_long_error(prompt: Prompt, max_prompt_tokens: int, hint: str) -> UserError:
    return PromptTooLong(
        f"Prompt {prompt.id!r} has {at_least(prompt.token_ids)}{len(prompt.token_ids)} tokens, over"
        f" datamodule.max_prompt_tokens={max_prompt_tokens}. Raise the limit, or drop longer"
        f" prompts with datamodule.on_too_long=drop.{hint}",
        prompt,
    )


def encode_split(
    source: PromptSource,
    split: str,
    tokenizer: PreTrainedTokenizerBase,
    max_prompt_tokens: int,
    on_too_long: Literal["error", "drop"],
) -> LazyPrompts:
    """The prompts of a split with their tokens. Lazy ones may be over the limit of length."""
    apply_on_too_long(source, on_too_long)
    prompts = source.load(split)
    template = source.template
    with naming_row(source):
        if split == "train" and isinstance(prompts, LazyPrompts):
            return encode_lazily(prompts, template, tokenizer, max_prompt_tokens, on_too_long)
        encoded = as_lazy(template.encode(prompts, tokenizer, max_prompt_tokens, on_too_long))
    if len(encoded) < len(prompts):
        encoded.hashes_as_loaded = index_prompts(prompts)
    return encoded


def count_added_tokens(prompts: Sequence[Prompt], tokenizer: PreTrainedTokenizerBase) -> int:
    """Returns the most tokens that the template has added to one of some encoded prompts."""
    whole = [prompt for prompt in prompts if not isinstance(prompt.token_ids, LeadingTokens)]
    if not whole:
        return ANY_LENGTH  # Then all prompts are measured.
    questions = tokenize([prompt.question for prompt in whole], tokenizer)
    return max(len(p.token_ids) - len(ids) for p, ids in zip(whole, questions, strict=True))


def encode_lazily(
    prompts: LazyPrompts,
    template: PromptTemplate,
    tokenizer: PreTrainedTokenizerBase,
    max_prompt_tokens: int,
    on_too_long: Literal["error", "drop"],
) -> LazyPrompts:
    """The prompts with their tokens, rendered on access.

    Args:
        on_too_long: `error` measures all prompts that may be too long now; with `drop` the caller
            drops them on access.
    """

    def create(indices: Array) -> list[Prompt]:
        return template.encode([*prompts.create(indices)], tokenizer, max_prompt_tokens, "keep")

    first = create(np.arange(min(NUM_PROBED, len(prompts))))
    added = count_added_tokens(first, tokenizer)
    max_tokens = prompts.hashes.max_tokens + added + BOUNDARY_TOKENS  # a token has a byte or more
    candidates = np.flatnonzero(max_tokens > max_prompt_tokens)

    def measure() -> dict[str, Array]:
        lengths = list[int]()
        hide = None if len(candidates) >= LARGE else True
        for start in tqdm(range(0, len(candidates), CHUNK), "Measuring prompts", disable=hide):
            lengths += [len(p.token_ids) for p in create(candidates[start : start + CHUNK])]
        return {"lengths": np.array(lengths, np.int64)}

    if len(candidates) and on_too_long == "error":
        token_ids = [prompt.token_ids for prompt in first]
        key = (
            "lengths",
            token_ids,
            digest(prompts.hashes.questions[candidates]),
            template.max_image_pixels,
            max_prompt_tokens,
        )
        max_tokens[candidates] = cached_arrays(key, len(candidates), measure)["lengths"]
        longest = int(max_tokens.argmax())
        if max_tokens[longest] > max_prompt_tokens:
            (prompt,) = create(np.array([longest]))
            raise too_long_error(prompt, max_prompt_tokens, template.length_hint(prompt, tokenizer))
    hashes = prompts.hashes._replace(max_tokens=max_tokens)
    return LazyPrompts(hashes, create, prompts.sources, prompts.has_images)
