"""A prompt, and the keys by which prompts are compared.

Equal `Prompt.input_key`s mean that the model reads the same input, and equal `Prompt.row_key`s that
two prompts are the same row of the data. Equal `Prompt.text_key`s mean that they ask the same
question. Always compare these keys, and not tokens or questions.
"""

from array import array
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from fractions import Fraction
from typing import Any, NamedTuple

import xxhash

from rlzoo.types.cells import parse_literal
from rlzoo.types.images import Images

# A prompt's data row (`Prompt.row`) stores the numeric tolerance and the accepted answers under
# these keys. The row is saved with the rollouts.
TOLERANCE = "answer_tolerance"
ACCEPTED = "any_of_answers"
SPACES = bytes(32 if byte in b"\t\n\r\x0b\x0c" else byte for byte in range(256))
# This translation table turns every byte but the digits into a space.
ONLY_DIGITS = bytes(byte if byte in b"0123456789" else 32 for byte in range(256))


def get_cell(row: Mapping[str, Any], name: str, default: Any = None) -> Any:
    """Returns the value of a column, which may be nested.

    Dots lead into objects and lists, unless a column has that very name; `:-1` takes all but the
    last item of a list. A list may be stored as text, as a chat in a CSV file is.

    Returns:
        The value; `default` if the row has no such column, and None if the path passes through a
        null.
    """
    if name in row:
        return row[name]
    value: Any = row
    for part in name.split("."):
        if value is None:
            return None
        try:
            if isinstance(value, str) and value.lstrip().startswith("["):
                value = parse_literal(value)
            is_list = isinstance(value, list)
            value = (
                value[:-1] if is_list and part == ":-1" else value[int(part) if is_list else part]
            )
        except LookupError, TypeError, ValueError:
            return default
    return value


def to_bytes(text: str) -> bytes:
    return text.encode("utf-8", "surrogatepass")


def normalize_spaces(text: str | bytes) -> bytes:
    """Returns a text as UTF-8, stripped and with each run of white space reduced to one space."""
    text = (to_bytes(text) if isinstance(text, str) else text).translate(SPACES)
    # This loop is three times as fast as split and join.
    while b"  " in text:
        text = text.replace(b"  ", b" ")
    return text.strip()


def text_hash(text: str) -> int:
    """Returns a 64-bit hash that is the same on every machine."""
    return int(xxhash.xxh3_64_intdigest(to_bytes(text)))


def row_key(question: str | bytes, row_hash: int = 0, media_hash: str = "") -> int:
    """Computes the hash `Prompt.row_key` from a raw data row, without building a `Prompt`."""
    key: int = xxhash.xxh3_64_intdigest(normalize_spaces(question)) ^ row_hash
    return key ^ text_hash(f"media {media_hash}") if media_hash else key


def text_key(question: str, media_hash: str = "") -> int:
    """Hashes a question without its case and spacing, for `Prompt.text_key`.

    The numbers are also hashed one by one, so that "1 23" and "12 3" stay different.
    """
    characters = to_bytes("".join(question.casefold().split()))
    numbers = to_bytes(question).translate(ONLY_DIGITS).split()
    return row_key(b" ".join([characters, *numbers]), media_hash=media_hash)


class InputKey(NamedTuple):
    """Everything that the model reads of a prompt: its tokens and a hash of its images."""

    token_ids: tuple[int, ...]
    media_hash: str = ""  # hash of the prompt's images; empty for text

    def to_bytes(self) -> bytes:
        """Returns the key as bytes for hashing. Checkpoints store hashes of these bytes."""
        tokens = array("q", [len(self.token_ids), *self.token_ids])
        return tokens.tobytes() + to_bytes(self.media_hash)


@dataclass(frozen=True)
class Prompt:
    """One question with its reference answer.

    Attributes:
        id: the same across runs, splits, filters and shuffles; budgets are keyed by it.
        question: text of the user message, before any chat template.
        answer: reference answer as text, without a box.
        solution: worked solution, if the data has one (`algo=sft` trains on it).
        row: the whole row of the dataset, with columns such as level and subject, for rewards and
            tables. A nested column is a dict. An embedded image is only a short reference here, but
            reward functions get a copy of the row with the image itself.
        token_ids: the rendered prompt; empty until a template has encoded it.
        opens_think: whether the rendered prompt opens a thought, as with `<think>`, so that the
            response starts inside it and has no opening tag. When an episode is scored, this refers
            to its last message.
        turns: the full chat as messages with role and content, if the data has one. `question` is
            then the chat's text, and no prompt template is applied.
        is_text: whether the data has the chat as plain text, so that reward functions get strings
            and not messages.
        observation: text that an environment adds to the question, if any.
        row_hash: tells apart prompts with the same question. It is a hash of the whole row if an
            environment reads the row or repeated rows count separately. Otherwise it is a hash of
            the row's system prompt and chat template arguments, or 0 without them. A chat's system
            message is part of `question` instead.
        ground_truth: the reference answer if it is an object or a list; `answer` is its JSON.
        grader: the class that scores answers to a generated task, such as
            `rlzoo.data.tasks.grading.TaskPool`; None: the reward compares them with `answer`.
        source: the name of its dataset, if the data has several.
        completion: the solution as messages, if it has more than `solution` can hold: reasoning,
            tool calls or several turns.
        template_arguments: what the row passes to the chat template, such as `tools`.
        media_hash: a hexadecimal hash of model input that the tokens do not determine, such as the
            pixels behind an image's placeholders; empty for text.
        images: the prompt's images, if any; `rlzoo.data.vision.with_images` sets them and
            `media_hash`.
        thought_end: the marker that ends the opened thought, if the chat template has an unusual
            one.
    """

    id: str
    question: str
    answer: str
    solution: str | None = None
    row: Mapping[str, Any] = field(default_factory=dict)
    token_ids: tuple[int, ...] = ()
    opens_think: bool = False
    turns: tuple[dict[str, Any], ...] | None = None
    observation: str | None = None
    row_hash: int = 0
    grader: type[Any] | None = None
    is_text: bool = False
    ground_truth: Any = None
    source: str | None = None
    completion: tuple[dict[str, Any], ...] | None = None
    template_arguments: Mapping[str, Any] = field(default_factory=dict)
    media_hash: str = ""
    images: Images | None = None
    thought_end: str | None = None

    @property
    def input_key(self) -> InputKey:
        """A key that is equal for two prompts if the model reads the same input.

        A computation on one of them can then be reused for the other. The prompt must be encoded.
        """
        return InputKey(self.token_ids, self.media_hash)

    @property
    def row_key(self) -> int:
        """A 64-bit hash that identifies the prompt's row in the data.

        It does not depend on the template. It depends on the id, the reference answer and the
        spacing of the question only if `row_hash` covers the whole row. Default ids, the detection
        of duplicates and of overlap between splits, and the data fingerprint of a resume all use
        it.
        """
        return row_key(self.question, self.row_hash, self.media_hash)

    @property
    def text_key(self) -> int:
        """A 64-bit hash of the question and its images, to find test questions in training data.

        Unlike `row_key`, it ignores case, a system prompt, tools and other columns.
        """
        return text_key(self.bare_question, self.media_hash)

    @property
    def bare_question(self) -> str:
        """The question without its system message."""
        question = self.question
        if self.turns and not self.is_text and self.turns[0].get("role") in ("system", "developer"):
            # Remove the system message from the start of `question`. In `question`, each chat
            # message has a role prefix such as "user: ", unless the chat has only one message.
            system = f"{self.turns[0]['role']}: {str(self.turns[0].get('content')).strip()}\n\n"
            question = question.removeprefix(system)
            if len(self.turns) == 2:
                question = question.removeprefix("user: ")
        return question

    @property
    def full_question(self) -> str:
        """The question, followed by any observation that the environment has added."""
        return self.question + (self.observation or "")

    @property
    def reference(self) -> Any:
        """The reference answer in the dataset's original form, which is a text or an object."""
        return self.answer if self.ground_truth is None else self.ground_truth

    @property
    def accepted_answers(self) -> Sequence[str]:
        """All answers that count as correct; `answer` is the first."""
        return self.row.get(ACCEPTED) or (self.answer,)

    @property
    def tolerance(self) -> Fraction:
        """The largest difference from the reference answer that still counts as correct."""
        return Fraction(self.row.get(TOLERANCE) or 0)
