"""Converts questions to prompt tokens, in the same way in training and evaluation."""

from __future__ import annotations

import contextlib
import dataclasses
import datetime
import json
import logging
import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Annotated, Any, Literal, Protocol

import numpy as np
from tqdm import tqdm

from rlzoo.data.chat_templates import (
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
    called_functions,
    further_keys,
    missing_part,
    parse_arguments,
    reads_key,
    text_arguments,
    with_functions,
)
from rlzoo.data.rendered_prompts import is_user_message, rendered_text, report_rendered
from rlzoo.data.thoughts import ThoughtFormat, measure_thoughts
from rlzoo.declarations import Effect
from rlzoo.errors import UserError
from rlzoo.types import Prompt
from rlzoo.types.images import SMALLER_IMAGES, vision
from rlzoo.types.prompts import text_hash
from rlzoo.utils.introspection import checked
from rlzoo.utils.plain_values import plain_value, unescape
from rlzoo.utils.values import AtLeast1
from rlzoo.utils.warn_once import WarnOnce

# Not imported at run time, so that a process can import prompts without loading transformers.
if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase

log = logging.getLogger(__name__)

# transformers and Jinja supply these names to a chat template, so `data.template.arguments` cannot
# set them.
RESERVED = {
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
# This is the default date in Llama 3's chat template.
DEFAULT_DATE = "2024-07-26"
# Matches a placeholder such as {question}, but not a LaTeX argument, as in \boxed{answer}.
PLACEHOLDER = re.compile(r"(?<![\w}^])\{ ?(\w+) ?\}")
# A token limit so high that it never applies.
ANY_LENGTH = 2**31
# Lazy prompts are judged by a sample: this many with a reference answer, and as many without.
NUM_PROBED = 64
# A safety margin for length estimates: a question may take up to this many more tokens inside the
# template than on its own.
BOUNDARY_TOKENS = 8


@checked
class PromptTemplate:
    """Builds a system turn and a user turn, and renders them with the tokenizer's chat template.

    If the tokenizer has no chat template, as with base models, the prompt is plain text. A prompt
    that is already a chat (`Prompt.turns`) gets no system text, prefix or suffix. A question that
    is already in the chat template's format is used unchanged.

    Args:
        system: text of the system turn; None leaves it out (a chat template may add its own).
        user_suffix, user_prefix: text directly after and directly before the question. Include any
            spaces that should separate them.
        only_with_answer: whether to omit `system`, `user_prefix` and `user_suffix` from prompts
            that have neither a reference answer nor a solution.
        arguments: extra arguments for the chat template, such as `enable_thinking: false`. If the
            tokenizer has several templates, `chat_template` selects one by name.
        chats_alone: whether to accept only chats, so that a plain-text question is an error.
        apply_chat_template: whether to use the tokenizer's chat template; False: the prompt is
            plain text, and a chat is an error unless it is a single user message.
        date: the date, as YYYY-MM-DD, for a chat template that asks for today's date; None uses
            2024-07-26. The actual date would change the prompts of a run that is resumed on another
            day.
        max_image_pixels: images with more pixels are scaled down, for both the trainer and the
            engines; None leaves scaling to the model's processor.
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
            # A chat template may take functions and objects, which cannot be converted and stay as
            # they are.
            with suppress(TypeError):
                self.arguments[name] = plain_value(value, lossless=True)
        self.date = date
        try:
            datetime.date.fromisoformat(date or DEFAULT_DATE)
        except TypeError, ValueError:
            raise UserError(
                f"data.template.date must be null or a date as YYYY-MM-DD, got {date!r}."
            ) from None
        self._checked: PreTrainedTokenizerBase | None = None
        self.warn_once = WarnOnce(log)
        self._seen_keys = set[str]()  # message keys that `warn_of_unread_keys` has checked
        self.remove_tools()

    def remove_tools(self) -> None:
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
            schemas: the JSON schemas of the tools, which the chat template renders.
            instructions: text that describes the tools if the chat template cannot. It goes at the
                start of the first user message.
            observe: returns the text that the environment appends to a prompt
                (`Prompt.observation`).
        """
        self.tool_schemas = schemas
        self.tool_instructions = instructions
        self.observe = observe
        self.has_environment = True

    def of_source(self, source: str | None) -> PromptTemplate:
        """Returns the template for the prompts of the data set named `source`.

        Only a mixture of data sets has more than one template.
        """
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
        """Returns the prompts with `token_ids` set. The ids end where the response begins.

        Args:
            tokenizer: must have an EOS token.
            on_too_long: what to do with a prompt over the limit. `error` raises, and `drop` leaves
                it out and logs that. `keep` returns it for the caller to leave out; a huge prompt
                then has only its first tokens.

        Raises:
            UserError: the tokenizer cannot render the prompts, or none is within the limit.
        """
        if prompts and tokenizer is not self._checked:
            # Imported lazily, since the import takes seconds.
            from rlzoo.models.loading import check_tokenizer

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
            # Keep only the longest over-limit prompt, the one that is reported.
            too_long = sorted(too_long, key=length_order)[-1:]
            if too_long and on_too_long == "error":
                break
        if too_long:
            longest = too_long[0]
            hint = self.length_hint(longest, tokenizer)
            if on_too_long == "error":
                raise too_long_error(longest, max_prompt_tokens, hint)
            report = (
                f"{len(prompts) - len(encoded):,} of {len(prompts):,} prompts exceed "
                f"datamodule.max_prompt_tokens={max_prompt_tokens}; the longest, {longest.id!r}, "
                f"has {at_least(longest.token_ids)}{len(longest.token_ids)} tokens"
            )
            if not encoded:
                message = f"No prompts are left: {report}. Raise the limit.{hint}"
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
        """Renders and tokenizes prompts. A huge prompt over the limit is tokenized only in part.

        Its `token_ids` are then `LeadingTokens`.
        """
        if self.observe is not None:
            prompts = [with_observation(prompt, self.observe(prompt)) for prompt in prompts]
        texts = [self.render(prompt, tokenizer, options) for prompt in prompts]
        leading = [leading_tokens(text, tokenizer, max_prompt_tokens) for text in texts]
        whole = ["" if ids else text for text, ids in zip(texts, leading, strict=True)]
        to_ids = tokenize_plain if options.get("chat_template") == PLAIN_TEXT else tokenize
        # Rows may have their own arguments for the chat template, such as a switch for thinking.
        formats: dict[str, ThoughtFormat] = {}
        for prompt, text, first_ids, ids in zip(
            prompts, texts, leading, to_ids(whole, tokenizer), strict=True
        ):
            if first_ids:
                yield dataclasses.replace(prompt, token_ids=first_ids)
                continue
            key = repr({k: x for k, x in prompt.template_arguments.items() if k != "tools"})
            if key not in formats:
                formats[key] = measure_thoughts(
                    tokenizer, self.options_for(prompt, tokenizer, options)
                )
            image_prompt = self.image_prompt(prompt, tokenizer, options)
            images = image_prompt and image_prompt.encoded(text, len(ids))
            yield dataclasses.replace(
                prompt,
                token_ids=tuple(ids),
                opens_think=formats[key].is_open_after(text),
                thought_end=formats[key].own_closing or None,
                images=images,
            )

    def image_prompt(
        self, prompt: Prompt, tokenizer: PreTrainedTokenizerBase, options: Mapping[str, Any]
    ) -> Any:
        """Returns the object that renders a prompt with images, or None for a text prompt.

        It is a `rlzoo.data.vision.processor.ImagePrompt`.
        """
        if prompt.images is None:
            return None
        if self.has_environment:
            raise UserError(
                f"Prompt {prompt.id!r} has images, which are not supported with tools=, agent= or "
                "environment=. Use single-turn training, or train on the text alone with "
                "data.image_column=null."
            )
        return vision("processor").ImagePrompt(prompt, tokenizer, self.max_image_pixels, options)

    def length_hint(self, prompt: Prompt, tokenizer: PreTrainedTokenizerBase) -> str:
        """Returns advice on how to shorten a prompt that has images or tools.

        For other prompts it returns an empty string.
        """
        if prompt.images is not None:
            return f" {SMALLER_IMAGES}"
        description = self.tool_instructions or "".join(map(json.dumps, self.tool_schemas))
        if not description:
            return ""
        (ids,) = tokenize([description], tokenizer)
        return (
            f" About {len(ids)} tokens of each prompt describe the tools. Shorten their "
            "docstrings, or set environment.describe=false if the policy already knows the tools."
        )

    def options(self, tokenizer: PreTrainedTokenizerBase) -> dict[str, Any]:
        """Returns the keyword arguments for `apply_chat_template`, other than the messages.

        Raises:
            UserError: there are several templates and none is chosen, or an argument has no effect.
        """
        options = dict(self.arguments)
        name = tokenizer_name(tokenizer)
        source = self.apply_chat_template and tokenizer.chat_template
        if not source:
            source = options["chat_template"] = PLAIN_TEXT
        arguments = {*self.arguments}
        sources = [source]
        if isinstance(source, dict):
            choice = options.get("chat_template", "default")
            if choice not in source:
                raise UserError(
                    f"The tokenizer of {name} has several chat templates, {sorted(source)}, but no"
                    f' {choice!r}. Set "data.template.arguments={{chat_template: NAME}}".'
                )
            # Unless one is chosen, transformers renders a chat that has tools with `tool_use`.
            names = {choice, options.get("chat_template", "tool_use")}
            sources = [source[key] for key in names & source.keys()]
            arguments = arguments - {"chat_template"}
        variables = set[str]().union(*map(template_variables, sources))
        available = variables - RESERVED - set(tokenizer.special_tokens_map)
        if unknown := sorted(arguments - available):
            raise UserError(
                f"data.template.arguments.{unknown[0]} is not an argument of the chat template of "
                f"{name}. Available arguments: {', '.join(sorted(available)) or 'none'}."
            )
        if self.tool_schemas:
            options["tools"] = self.tool_schemas
        chosen = chosen_template(tokenizer, options)
        if "strftime_now" in template_variables(chosen):
            options["chat_template"] = self.dated_template(tokenizer, options.get("tools"))
        for argument in sorted(arguments):
            options[argument] = read_switch(argument, tokenizer, options)
        return options

    def dated_template(self, tokenizer: PreTrainedTokenizerBase, tools: Any) -> str:
        """Returns the tokenizer's template for a chat with these tools, with the date pinned."""
        chosen = tokenizer.get_chat_template(self.arguments.get("chat_template"), tools)
        return with_date(chosen, datetime.datetime.fromisoformat(self.date or DEFAULT_DATE))

    def render(
        self,
        prompt: Prompt,
        tokenizer: PreTrainedTokenizerBase,
        options: Mapping[str, Any],
        add_generation_prompt: bool = True,
    ) -> str:
        """Renders a prompt as text, including the chat template's special tokens.

        Raises:
            UserError: the chat template fails, or leaves a turn out.
        """
        messages = self.messages(prompt)
        return self.render_chat(messages, prompt, tokenizer, options, add_generation_prompt)

    def messages(self, prompt: Prompt) -> list[Message]:
        """Returns the chat messages of a prompt.

        They include any text that this template and the environment add.
        """
        if self.chats_alone and prompt.turns is None:
            raise UserError(
                f"Prompt {prompt.id!r} is not a chat, but data.template.chats_alone=true. Set "
                "data.question_column to a column with chats, or choose a different data/template."
            )
        if prompt.turns and not self.apply_chat_template and not is_user_message(prompt.turns):
            raise UserError(
                f"Prompt {prompt.id!r} is a chat, which needs a chat template. Choose a different "
                "data/template, such as plain."
            )
        turns = list(prompt.turns or self.turns(prompt))
        if self.tool_instructions:
            first = next((i for i, turn in enumerate(turns) if turn["role"] == "user"), 0)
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
        """Renders the messages of a chat with the chat template arguments of `prompt`.

        Raises:
            UserError: the chat template fails, or leaves out a part of the messages or of the row.
        """
        rendered = rendered_text(prompt, tokenizer, options)
        if rendered is not None and messages == self.messages(prompt):
            if self.tool_schemas or self.tool_instructions or prompt.observation:
                raise UserError(
                    f"Prompt {prompt.id!r} is already rendered with the chat template, so the "
                    "environment can't add its tools or text. Pass the bare questions, or set "
                    "environment.describe=false if the prompts describe the tools."
                )
            return rendered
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
                fix = (
                    " It may not support tool_calls, or may need their arguments as a JSON string."
                )
            elif prompt.turns is None and self.system is not None:
                fix = " If it doesn't support system messages, set data.template.system=null."
            raise UserError(
                f"The tokenizer's chat template fails for prompt {prompt.id!r}: {error}.{fix}"
            ) from error
        if part is not None:
            raise missing_part_error(part, prompt, tokenizer)
        return text if image_prompt is None else str(image_prompt.expand(text, messages))

    def adapt_calls(self, messages: list[Message], apply: Render) -> list[Message]:
        """Parses tool call arguments from JSON strings to dicts, if the chat template needs it."""
        if not text_arguments(messages):
            return messages
        messages = map_arguments(messages, str, lambda text: text or "{}")
        if takes_text_arguments(messages, apply):
            return messages
        self.warn_once(
            "The arguments in tool_calls are JSON strings, but the chat template expects objects. "
            "Parsing them automatically."
        )
        return [*map(parse_arguments, messages)]

    def warn_of_unread_keys(
        self,
        messages: list[Message],
        tokenizer: PreTrainedTokenizerBase,
        options: Mapping[str, Any],
        apply: Render,
    ) -> None:
        """Warns once about each message key that the chat template ignores."""
        for key in sorted({key for x in messages for key in further_keys(x)} - self._seen_keys):
            self._seen_keys.add(key)
            source = tokenizer.get_chat_template(options.get("chat_template"), options.get("tools"))
            if not reads_key(key, messages, source, apply):
                log.warning(
                    f"Messages have the key {key!r}, which the chat template of "
                    f"{tokenizer_name(tokenizer)} ignores. To exclude a turn from the SFT loss, "
                    'use "weight": 0.'
                )

    def options_for(
        self, prompt: Prompt, tokenizer: PreTrainedTokenizerBase, options: Mapping[str, Any]
    ) -> dict[str, Any]:
        """Merges a prompt's own chat template arguments into a copy of `options`.

        The prompt's arguments come from its data row, and take precedence.

        Raises:
            UserError: the chat template does not read one of the row's arguments.
        """
        arguments = dict(prompt.template_arguments)
        if self.has_environment and arguments.pop("tools", None):
            self.warn_once(
                "Prompts use the environment's tools. The tools listed in the data are ignored."
            )
        options = {**options, **arguments}
        if not arguments:
            return options
        has_several = self.apply_chat_template and isinstance(tokenizer.chat_template, dict)
        if has_several and "tools" in arguments:
            # The row's tools may select another of the tokenizer's templates.
            options["chat_template"] = self.dated_template(tokenizer, arguments["tools"])
        source = tokenizer.get_chat_template(options.get("chat_template"), options.get("tools"))
        available = template_variables(source) - (RESERVED - {"tools", "documents"})
        for name in sorted(arguments.keys() - available):
            if options.pop(name) in ("", [], {}):
                continue
            origin = "tools" if name == "tools" else f"chat_template_kwargs.{name}"
            setting = "tools_column" if name == "tools" else "template_arguments_column"
            raise UserError(
                f"Prompt {prompt.id!r} has {origin}, which the chat template of "
                f"{tokenizer_name(tokenizer)} ignores. Use a tokenizer= whose template supports "
                f"it, or drop the column with data.{setting}=null."
            )
        return options

    def check_rendering(
        self, prompts: Sequence[Prompt], tokenizer: PreTrainedTokenizerBase
    ) -> None:
        """Warns if the chat template looks faulty, or if a template setting has no effect."""
        if (self.system is not None or self.user_prefix or self.user_suffix) and any(
            prompt.turns for prompt in prompts
        ):
            log.warning(
                "Chat-format prompts are used unchanged: data.template.system, user_prefix and "
                "user_suffix are not added to them."
            )
        self.warn_of_placeholders(prompts[0])
        options = self.options(tokenizer)
        text = self.render(prompts[0], tokenizer, options)
        if not self.apply_chat_template:
            return
        report_rendered(prompts[:NUM_PROBED], tokenizer, options)
        closed = self.render(prompts[0], tokenizer, options, add_generation_prompt=False)
        name = tokenizer_name(tokenizer)
        eos = tokenizer.eos_token
        bos = tokenizer.bos_token
        if text == closed and text.rstrip().endswith(eos):
            log.warning(
                f"The chat template of {name} adds no generation prompt, so prompts end with "
                f"{eos!r}. If the model uses an assistant header, add it to chat_template.jinja."
            )
        if bos and bos != eos and text.lstrip().removeprefix(bos).lstrip().startswith(bos):
            log.warning(f"The chat template of {name} starts prompts with two {bos!r} tokens.")
        turns = list(prompts[0].turns or self.turns(prompts[0]))
        for key, value in self.arguments.items():
            if key == "chat_template" or has_effect(key, turns, tokenizer, options):
                continue
            others = {other: options[other] for other in options if other != key}
            # Render the prompt without this template argument, and warn if the text does not
            # change. If rendering fails, the chat template requires the argument, so no warning is
            # needed.
            with contextlib.suppress(UserError):
                if text == self.render(prompts[0], tokenizer, others):
                    log.warning(
                        f"data.template.arguments.{key}={value!r} has no effect on the prompts. "
                        f"Check which values the chat template of {name} supports."
                    )

    def warn_of_placeholders(self, prompt: Prompt) -> None:
        """Warns if the system text, prefix or suffix has a placeholder such as {question}.

        Placeholders are not filled in, so the policy would read them literally.
        """
        for setting in ("system", "user_prefix", "user_suffix"):
            for name in PLACEHOLDER.findall(getattr(self, setting) or ""):
                if name == "question" or name in prompt.row:
                    log.warning(
                        f"data.template.{setting} contains {{{name}}}, which the policy will see "
                        "literally because templates don't support placeholders. The question is "
                        "inserted between user_prefix and user_suffix. To combine several "
                        "columns, use data.question_column=[A,B]."
                    )


class PromptSource(Protocol):
    """The interface of a data set that `data=` selects: it loads prompts and has a template."""

    template: PromptTemplate

    def load(self, split: str) -> Sequence[Prompt]:
        """Returns the unrendered prompts of "train", "val" or "test", possibly as `LazyPrompts`."""


def has_answers(prompts: Sequence[Prompt]) -> bool:
    """Returns whether some plain-text (non-chat) question has an answer or a solution.

    Of lazy prompts, only a sample is checked.
    """
    if isinstance(prompts, LazyPrompts):
        prompts = [*prompts.create(sample_indices(prompts))]
    return any(p.turns is None and (p.answer or p.solution) for p in prompts)


def sample_indices(prompts: LazyPrompts) -> Array:
    """Chooses prompts with a reference answer and prompts without, regardless of their order."""
    order = np.argsort(prompts.hashes.questions)
    is_empty = prompts.hashes.answers[order] == np.uint64(text_hash(""))
    return np.union1d(order[is_empty][:NUM_PROBED], order[~is_empty][:NUM_PROBED])


def takes_text_arguments(messages: list[Message], apply: Render) -> bool:
    """Returns whether a chat template should get the arguments of tool calls as JSON strings.

    It should if it rejects dicts, or writes a dict just as it writes the dict's text.
    """

    def render(chat: list[Message]) -> str:
        with suppress(*TEMPLATE_ERRORS):
            return apply(chat)
        return ""

    parsed = [*map(parse_arguments, messages)]
    text = render(parsed)
    writers: list[Callable[[Any], str]] = [partial(json.dumps, ensure_ascii=False), str]
    return not text or any(text == render(map_arguments(parsed, dict, x)) for x in writers)


def map_arguments(
    messages: Sequence[Message], kind: type, convert: Callable[[Any], str]
) -> list[Message]:
    """Returns a copy of a chat in which the tool call arguments of type `kind` are converted."""

    def converted(function: dict[str, Any]) -> dict[str, Any]:
        value = function.get("arguments")
        return function | {"arguments": convert(value)} if isinstance(value, kind) else function

    return [with_functions(x, [*map(converted, called_functions(x))]) for x in messages]


def with_observation(prompt: Prompt, observation: str | None) -> Prompt:
    """Adds an environment's observation to a prompt.

    Raises a UserError if both the question and the observation are empty.
    """
    if not (prompt.question or observation):
        raise UserError(
            f"Prompt {prompt.id!r} has no question, and the environment's reset() returns no "
            f"text. Columns: {sorted(prompt.row)}. Set data.question_column, or return the task "
            "from reset()."
        )
    return dataclasses.replace(prompt, observation=observation)


def missing_part_error(part: str, prompt: Prompt, tokenizer: PreTrainedTokenizerBase) -> UserError:
    fix = "Use another model's tokenizer, or fix this model's chat_template.jinja."
    if part == "the system turn" and prompt.turns is None:
        fix = "Set data.template.system=null and use data.template.user_prefix."
    elif part in ("tool_calls", "the tool turn"):
        fix += (
            " If the template doesn't support tools, environment= uses a plain-text format. To "
            'train on that format, put each call in the content as <tool_call>{"name": NAME, '
            '"arguments": {...}}</tool_call>. Put its result in a user message between '
            "<tool_response> and </tool_response>, each on its own line."
        )
    elif part == "function_call":
        fix = "Put the call in tool_calls."
    elif part in THOUGHT_KEYS:
        fix = (
            f"If it reads reasoning from a different key ({', '.join(THOUGHT_KEYS)}), use that "
            "key. Otherwise put the reasoning in the content, between <think> and </think>, or "
            "remove it."
        )
    return UserError(
        f"The chat template of {tokenizer_name(tokenizer)} drops {part} of prompt {prompt.id!r} "
        f"({prompt.question[:60]!r}). {fix}"
    )


def length_order(prompt: Prompt) -> tuple[bool, int, str]:
    return isinstance(prompt.token_ids, LeadingTokens), len(prompt.token_ids), prompt.id


def too_long_error(prompt: Prompt, max_prompt_tokens: int, hint: str) -> UserError:
    return PromptTooLong(
        f"Prompt {prompt.id!r} has {at_least(prompt.token_ids)}{len(prompt.token_ids)} tokens, "
        f"which exceeds datamodule.max_prompt_tokens={max_prompt_tokens}. Raise the limit, or "
        f"drop longer prompts with datamodule.on_too_long=drop.{hint}",
        prompt,
    )


def encode_split(
    source: PromptSource,
    split: str,
    tokenizer: PreTrainedTokenizerBase,
    max_prompt_tokens: int,
    on_too_long: Literal["error", "drop"],
) -> LazyPrompts:
    """Loads and tokenizes the prompts of a split.

    A large training split is tokenized lazily, and may still contain prompts over the length limit.
    """
    apply_on_too_long(source, on_too_long)
    # Supervised training, which reads no answers, may have used the same object.
    if hasattr(source, "require"):
        source.require(solution=False)
    prompts = source.load(split)
    template = source.template
    with naming_row(source):
        if split == "train" and isinstance(prompts, LazyPrompts):
            return encode_lazily(prompts, source, tokenizer, max_prompt_tokens, on_too_long)
        encoded = as_lazy(template.encode(prompts, tokenizer, max_prompt_tokens, on_too_long))
    if len(encoded) < len(prompts):
        encoded.hashes_as_loaded = index_prompts(prompts)
    return encoded


def count_added_tokens(prompts: Sequence[Prompt], tokenizer: PreTrainedTokenizerBase) -> int:
    """Returns the largest number of tokens that the template added to any of these prompts."""
    whole = [prompt for prompt in prompts if not isinstance(prompt.token_ids, LeadingTokens)]
    if not whole:
        # No prompt was fully tokenized, so the number of added tokens is unknown. Returning a huge
        # number makes every prompt count as possibly too long.
        return ANY_LENGTH
    questions = tokenize([prompt.question for prompt in whole], tokenizer)
    return max(len(p.token_ids) - len(ids) for p, ids in zip(whole, questions, strict=True))


def encode_lazily(
    prompts: LazyPrompts,
    source: PromptSource,
    tokenizer: PreTrainedTokenizerBase,
    max_prompt_tokens: int,
    on_too_long: Literal["error", "drop"],
) -> LazyPrompts:
    """Returns prompts that are rendered and tokenized on access.

    Args:
        on_too_long: with `error`, all prompts that might be too long are measured immediately. With
            `drop`, the caller drops long prompts when it accesses them.
    """
    template = source.template

    def create(indices: Array) -> list[Prompt]:
        return template.encode([*prompts.create(indices)], tokenizer, max_prompt_tokens, "keep")

    sample = create(sample_indices(prompts))
    added = count_added_tokens(sample, tokenizer)
    # An environment's observation can have any length.
    if template.observe is not None and on_too_long == "error":
        added = ANY_LENGTH
    # An upper bound on each prompt's token count. It starts from the question's size in bytes,
    # since every token has at least one byte.
    max_tokens = prompts.hashes.max_tokens + added + BOUNDARY_TOKENS
    candidates = np.flatnonzero(max_tokens > max_prompt_tokens)

    def measure() -> dict[str, Array]:
        lengths = list[int]()
        hide = None if len(candidates) >= LARGE else True
        for start in tqdm(range(0, len(candidates), CHUNK), "Measuring prompts", disable=hide):
            lengths += [len(p.token_ids) for p in create(candidates[start : start + CHUNK])]
        return {"lengths": np.array(lengths, np.int64)}

    if len(candidates) and on_too_long == "error":
        token_ids = [prompt.token_ids for prompt in sample]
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


def chosen_template(tokenizer: PreTrainedTokenizerBase, options: Mapping[str, Any]) -> str:
    """Returns the chat template that `apply_chat_template` would render with these options."""
    try:
        return tokenizer.get_chat_template(options.get("chat_template"), options.get("tools"))
    except NotImplementedError as error:
        raise UserError(
            f"rlzoo needs a tokenizer with Jinja chat templates, which {type(tokenizer).__name__}"
            " does not support. For a Mistral model, load the tokenizer with"
            " AutoTokenizer.from_pretrained(NAME, mistral_format=False), or pass only its name."
        ) from error
