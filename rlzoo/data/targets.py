"""Finds which tokens of a solution get a loss, in `algo=sft` (docs/sft.md) and in RL.

These tokens are called the target. For each assistant turn, the chat up to and including that turn
is rendered with the chat template. The target runs from the end of the generation prompt to the
token that ends the turn. Several turns share one sequence as long as the template only appends to
its earlier text.
"""

import re
from bisect import bisect_right
from collections.abc import Callable, Sequence
from itertools import pairwise
from os.path import commonprefix
from typing import Literal, NamedTuple

import torch
from transformers import PreTrainedTokenizerBase

from rlzoo.data.chat_templates import PLAIN_TEXT, tokenize, tokenize_plain, tokenizer_name
from rlzoo.data.long_rows import LeadingTokens, leading_tokens
from rlzoo.data.messages import LOSS_KEYS, MARKER, Message, without_spaces
from rlzoo.data.rendered_prompts import rendered_text
from rlzoo.data.templates import ANY_LENGTH, PromptTemplate
from rlzoo.errors import UserError
from rlzoo.models.loading import limits_of
from rlzoo.models.tokenizer import eos_token_ids
from rlzoo.types import BatchRow, Prompt

AssistantTurns = Literal["last", "all"]
EndOfTurn = Literal["template", "eos_token"]


class TrainedText(NamedTuple):
    """A rendered chat, and the spans of its text on which the loss is computed.

    The chat ends with such a span.
    """

    text: str
    # The (start, stop) character offsets of each span that gets a loss.
    targets: list[tuple[int, int]]


class TargetEncoder:
    """Tokenizes prompts together with their solutions; see `SFTDataModule` for the settings.

    With `end_of_turn="stop_token"`, a turn ends with the template's token if the model stops at
    that token, and otherwise with `eos_token`.
    """

    def __init__(
        self,
        template: PromptTemplate,
        tokenizer: PreTrainedTokenizerBase,
        assistant_turns: AssistantTurns,
        end_of_turn: EndOfTurn | Literal["stop_token"],
        loss_keys: Sequence[str] = LOSS_KEYS,
        max_prompt_tokens: int = ANY_LENGTH,
        max_response_tokens: int = ANY_LENGTH,
    ) -> None:
        self.template = template
        self.tokenizer = tokenizer
        self.assistant_turns = assistant_turns
        self.end_of_turn = end_of_turn
        self.loss_keys = loss_keys
        self.max_prompt_tokens = max_prompt_tokens
        self.max_response_tokens = max_response_tokens
        self.warn: Callable[[str], object] = template.warn_once
        self.options = template.options(tokenizer)
        self.is_plain = self.options.get("chat_template") == PLAIN_TEXT
        self.name = f"The chat template of {tokenizer_name(tokenizer)}"
        self.eos = str(tokenizer.eos_token)
        limits = limits_of(tokenizer)
        end_ids = eos_token_ids(limits.path, tokenizer) if limits.vocabulary else []
        ends = {self.eos, *(str(tokenizer.decode([token])) for token in end_ids)}
        self.end_pattern = "|".join(re.escape(end) for end in sorted(ends) if end)
        added = tokenizer.added_tokens_decoder.values()
        self.special_tokens = [token.content for token in added if token.special]

    def encode(self, prompt: Prompt) -> list[BatchRow]:
        """Tokenizes an example into one or more training sequences.

        If a sequence has several trained turns, its `generated` mask marks their tokens.

        Raises:
            UserError: the chat template cannot express the example.
        """
        messages = self.template.messages(prompt)
        first = len(messages)
        # With `assistant_turns=all`, train on the assistant turns after the first user message. An
        # earlier assistant greeting answers nothing.
        if self.assistant_turns == "all":
            first = next((i for i, m in enumerate(messages) if m["role"] == "user"), first)
        messages += prompt.completion or [{"role": "assistant", "content": prompt.solution}]
        sequences: list[TrainedText] = []
        for i, message in enumerate(messages):
            if not self.is_trained(prompt, message, i >= first and message["role"] == "assistant"):
                continue
            context, target = self.split(prompt, messages[: i + 1])
            is_appended = sequences and context.startswith(sequences[-1].text)
            earlier = sequences.pop().targets if is_appended else []
            text = context + target
            sequences.append(TrainedText(text, [*earlier, (len(context), len(text))]))
        if not sequences:
            raise UserError(f"Prompt {prompt.id!r} has only answers with weight 0. Remove it.")
        return [self.leading_row(sequence) or self.to_row(sequence) for sequence in sequences]

    def is_trained(self, prompt: Prompt, message: Message, is_candidate: bool) -> bool:
        """Returns whether a chat message gets a loss. A key such as `weight: 0` excludes it.

        Warns if one of these keys asks for something that has no effect.

        Args:
            is_candidate: whether the message would get a loss if it had none of the `loss_keys`.
        """
        for key in sorted(message.keys() & {*LOSS_KEYS} - {*self.loss_keys}):
            self.warn(
                f"The message key {key!r} has no effect with "
                f"datamodule.loss_keys={list(self.loss_keys)}. A resumed run keeps its original "
                "keys. To change them, start a new run_dir with init_from=CHECKPOINT."
            )
        weights = {key: message[key] for key in self.loss_keys if key in message}
        for key, weight in weights.items():
            if not isinstance(weight, int | float):
                raise UserError(
                    f"Prompt {prompt.id!r} has a message with {key}={weight!r:.40}. Use 0 or "
                    "false to exclude a turn from the loss."
                )
            if weight and not is_candidate:
                self.warn(
                    f"Some messages with {key!r} are excluded from the loss. Only the last "
                    "assistant message is trained on, or all assistant messages with "
                    "datamodule.assistant_turns=all."
                )
            elif weight not in (0, 1):
                self.warn(
                    f"Some messages have a {key!r} other than 0 or 1. These values are treated as "
                    "1."
                )
        return is_candidate and all(weights.values())

    def render(self, prompt: Prompt, chat: list[Message], opens_turn: bool = False) -> str:
        """Renders a chat, with a generation prompt unless the assistant has the last turn.

        Args:
            opens_turn: whether a generation prompt also follows a turn of the assistant.
        """
        opens_turn = opens_turn or chat[-1]["role"] != "assistant"
        return self.template.render_chat(chat, prompt, self.tokenizer, self.options, opens_turn)

    # Finding the start of an assistant turn's target (the text that gets a loss)

    def split(self, prompt: Prompt, chat: list[Message]) -> tuple[str, str]:
        """Renders a chat, and returns (context, the last turn's text that gets a loss)."""
        content = chat[-1]["content"]
        opening = self.render(prompt, chat[:-1], opens_turn=True)
        text = self.render_whole(prompt, chat, opening)
        start = len(opening) if text.startswith(opening) else self.find_turn(prompt, chat, text)
        body, end = self.split_end(prompt, chat, text[start:])
        characters = without_spaces(body + end)
        if any(without_spaces(part) not in characters for part in re.split("</?think>", content)):
            raise UserError(
                f"{self.name} drops or changes the content {content!r:.60} of an answer to prompt "
                f"{prompt.id!r}. Some templates drop reasoning, or text that accompanies "
                "tool_calls. Remove this part, or use a tokenizer= whose template keeps it."
            )
        return text[:start], body + (self.eos if self.end_of_turn == "eos_token" else end)

    def render_whole(self, prompt: Prompt, chat: list[Message], opening: str) -> str:
        """Renders a chat with the chat template, or else as prompt plus verbatim answer.

        `opening` is the rendered prompt, and the answer is the chat's last message.

        Appending keeps reasoning that the template would drop. It also presents a plain-text
        question exactly as reinforcement learning will.
        """
        content = chat[-1]["content"]
        if opening == rendered_text(prompt, self.tokenizer, self.options):
            return self.append_answer(prompt, chat, opening, content)
        is_chat = prompt.completion or (prompt.turns and not prompt.is_text)
        try:
            text = self.render(prompt, chat)
        except UserError:
            # Rendering can fail because Mistral's template drops the system turn once an answer
            # follows. That is an error if the data row is a chat. If the row is only a question,
            # the answer is appended to the rendered prompt instead.
            if is_chat:
                raise
            text = ""
        if self.is_plain:
            return opening + continue_prompt(opening, content) + self.eos
        if loses_thoughts(opening, text, content):
            problem = "opens <think>, but does not put the solution's reasoning there"
        elif is_chat or text.startswith(opening) or (text and "</think>" in content):
            return text
        else:
            problem = "renders a question differently when it is followed by a solution"
        self.warn(
            f"{self.name} {problem}. These solutions are appended to the prompt unchanged for "
            "training."
        )
        return self.append_answer(prompt, chat if is_chat else chat[-2:], opening, content)

    def append_answer(self, prompt: Prompt, chat: list[Message], opening: str, content: str) -> str:
        """Appends an answer to a rendered prompt, and ends it as the template ends `chat`."""
        ending = self.render(prompt, with_marker(chat, -1)).rpartition(MARKER)[2]
        return opening + continue_prompt(opening, content) + ending

    def find_turn(self, prompt: Prompt, chat: list[Message], text: str) -> int:
        """Finds where the last turn's content begins in the rendered chat `text`.

        This is needed if `text` does not start with the rendered prompt.
        """
        marked = with_marker(chat, -2)
        opening = self.render(prompt, marked[:-1], opens_turn=True).rpartition(MARKER)[2]
        turn = self.render(prompt, marked).rpartition(MARKER)[2]
        if not text.endswith(turn):
            raise UserError(
                f"Can't find where the answer starts in prompt {prompt.id!r}. {self.name} must "
                "render messages one after another. Use a tokenizer= whose template does."
            )
        if turn.startswith(opening):
            difference = "it changes earlier messages"
        else:
            difference = f"a prompt ends in {opening[-40:]!r}"
        self.warn(
            f"{self.name} renders some full chats differently from their prompts: {difference}. "
            "Training uses the full chats. If the template has an option such as enable_thinking, "
            "set it in data.template.arguments to match the solutions."
        )
        # Two different tags, such as <think> and <answer>, have no part in common.
        header = re.sub(r"<[^<>]*$", "", commonprefix([opening, turn]))
        return len(text) - len(turn) + len(header)

    # Finding the end of an assistant turn's target (the text that gets a loss)

    def split_end(self, prompt: Prompt, chat: list[Message], turn: str) -> tuple[str, str]:
        """Splits a turn into its body and the token at which the policy should stop."""
        # If several end tokens follow each other (Phi-3), use the first, since generation stops
        # there.
        if ends := [*re.finditer(rf"({self.end_pattern})(?:\s*(?:{self.end_pattern}))*", turn)]:
            return turn[: ends[-1].start()], ends[-1][1]
        stripped = turn.rstrip()
        if header := self.next_header(prompt, chat, stripped):
            return stripped + header[1], header[2]
        token = max(filter(stripped.endswith, self.special_tokens), key=len, default="")
        if not token or chat[-1]["content"].rstrip().endswith(token):
            self.warn(
                f"{self.name} ends answers without a special token. Appending {self.eos!r} to "
                "each solution so that the policy learns to stop."
            )
            return stripped, self.eos
        if self.end_of_turn == "template":
            self.warn(
                f"{self.name} ends answers with {token!r}, which is not one of the model's stop "
                "tokens. Solutions will end with this token, and the saved policy will stop at "
                "it. LoRA may fail to teach it to a base model; set "
                f"datamodule.end_of_turn=eos_token to train on {self.eos!r} instead."
            )
        return stripped.removesuffix(token), token if self.end_of_turn == "template" else self.eos

    def next_header(self, prompt: Prompt, chat: list[Message], turn: str) -> re.Match[str] | None:
        """Finds a turn's stop token if the chat template starts the next message with it.

        GLM's template works this way.

        The groups of the match are the white space before the token, and the token.
        """
        role = "tool" if chat[-1].get("tool_calls") else "user"
        try:
            text = self.render(prompt, [*chat, {"role": role, "content": MARKER}])
        except UserError:
            # The template does not allow another message after this turn.
            return None
        last_line = turn.rpartition("\n")[2]
        ends = [*re.finditer(rf"(\s*)({self.end_pattern})", text.partition(MARKER)[0])]
        return next((end for end in ends[::-1] if text.endswith(last_line, 0, end.start())), None)

    # Tokenizing a rendered chat into a training sequence

    def leading_row(self, sequence: TrainedText) -> BatchRow | None:
        """Tokenizes only the start of a huge sequence, to see if it exceeds a token limit.

        Returns a stub row that shows which limit is exceeded, or None if the sequence may fit.
        """
        start = sequence.targets[0][0]
        if ids := leading_tokens(sequence.text[:start], self.tokenizer, self.max_prompt_tokens):
            return BatchRow(ids, torch.zeros(0, dtype=torch.long))
        if ids := leading_tokens(sequence.text[start:], self.tokenizer, self.max_response_tokens):
            return BatchRow(LeadingTokens(), torch.tensor(ids))
        return None

    def to_row(self, sequence: TrainedText) -> BatchRow:
        positions = [position for target in sequence.targets for position in target]
        token_ids, bounds = self.tokenize(sequence.text, positions)
        first = bounds[0]
        row = BatchRow(tuple(token_ids[:first]), torch.tensor(token_ids[first:]))
        if len(sequence.targets) == 1:
            return row
        is_target = torch.zeros(len(token_ids), dtype=torch.bool)
        for start, stop in zip(bounds[::2], bounds[1::2], strict=True):
            is_target[start:stop] = True
        return row._replace(generated=is_target[first:])

    def tokenize(self, text: str, positions: Sequence[int]) -> tuple[list[int], list[int]]:
        """Tokenizes a text, and converts character `positions` to token positions.

        Returns the tokens, and the number of whole tokens before each position.
        """
        # In plain text no special token separates prompt and solution. Tokenize them separately, so
        # that no token spans both.
        if self.is_plain:
            (token_ids,) = tokenize_plain([text[: positions[0]]], self.tokenizer)
            bounds = [len(token_ids)]
            for ids in tokenize([text[i:j] for i, j in pairwise(positions)], self.tokenizer):
                token_ids += ids
                bounds.append(len(token_ids))
            return token_ids, bounds
        # A slow tokenizer gives no character offsets, so compare the tokens of each prefix.
        if not self.tokenizer.is_fast:
            token_ids, *starts = tokenize([text, *(text[:i] for i in positions)], self.tokenizer)
            return token_ids, [len(commonprefix([token_ids, ids])) for ids in starts]
        encoding = self.tokenizer(text, add_special_tokens=False, return_offsets_mapping=True)
        # A special token may absorb the white space after it (Phi-3). Exclude that space from its
        # span.
        ends = [i + (len(text[i:j].rstrip()) or j - i) for i, j in encoding["offset_mapping"]]
        return encoding["input_ids"], [bisect_right(ends, position) for position in positions]


def with_marker(chat: list[Message], index: int) -> list[Message]:
    """Returns a copy of a chat with the dummy text `MARKER` as the content of message `index`."""
    marked = list(chat)
    marked[index] = chat[index] | {"content": MARKER}
    return marked


def loses_thoughts(opening: str, text: str, content: str) -> bool:
    """Returns whether the chat template drops or misplaces a solution's reasoning.

    This applies if the prompt ends in `<think>`, but the template does not put the reasoning there.

    DeepSeek-R1's template removes the reasoning, and Qwen3.8's puts an empty block before it.
    """
    opening = opening.rstrip()
    if not opening.endswith("<think>") or "</think>" not in content:
        return False
    return not text.startswith(opening) or "<think>" in text[len(opening) :]


def continue_prompt(opening: str, solution: str) -> str:
    """Adapts a solution's `<think>` tags to the end of the rendered prompt, `opening`.

    If the prompt ends in `<think>`, the solution loses its own `<think>`, and gets a `</think>` if
    it has none.
    """
    if not opening.rstrip().endswith("<think>"):
        return solution
    solution = solution.lstrip().removeprefix("<think>").lstrip("\n")
    return solution if "</think>" in solution else f"\n</think>\n\n{solution}"
