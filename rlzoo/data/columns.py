"""The layout of a table: the columns that hold question, answer, solution and images.

`rlzoo.data.detection` determines the layout when a table is opened. Row readers only apply it.
"""

import difflib
import json
from collections.abc import Iterable, Iterator, Sequence
from typing import NamedTuple

from rlzoo.data.answers import ANY_OF, cell_format, is_single_list
from rlzoo.data.formats import CHOICE_ANSWERS
from rlzoo.data.options import count_matches, has_options
from rlzoo.data.saved_rows import REPEAT
from rlzoo.data.tables import InvalidRow, Row, column_names
from rlzoo.types import get_cell

AUTO = "auto"
# With `answer_column=optional`, the answer column is detected, but data without answers is accepted
# too.
OPTIONAL = "optional"
# With `solution_column=required` (for SFT), the solution column is detected, with the answer column
# as the fallback. The fallback raises an error if the answer column is missing or holds
# multiple-choice answers.
REQUIRED = "required"
# The usual names of a column with worked solutions. Names other than "solution" are used only if
# the run requires solutions.
SOLUTIONS = ("solution", "completion", "response", "output")
CONTEXTS = ("body", "context", "passage", "article", "premise", "story", "paragraph")
# Names of columns with optional question text, which may be empty in a row. `join_parts` can join
# them to a detected question column: `CONTEXTS` go before the question, `starter_code` and Alpaca's
# `input` after it.
PARTS = (*CONTEXTS, "starter_code", "input")
# The columns `tools` and `chat_template_kwargs` are passed to the chat template. TRL uses the same
# names.
TOOLS = "tools"
TEMPLATE_ARGUMENTS = "chat_template_kwargs"
# `rlzoo curate` adds this column to the files that it writes. Each cell is JSON that says which
# columns hold the row's question, answer and other fields.
RECORDED = "rlzoo_columns"
# The log line that describes a table's columns lists at most this many unused columns.
MAX_NAMED = 12


class Columns(NamedTuple):
    """The names of the columns that a prompt is built from.

    Dots in a name index into nested dicts and lists, as in `messages.0.content`.
    """

    # The columns whose texts are joined to form the question. The optional columns, such as a
    # reading passage, may be empty in a row (see `PARTS`). The tuple is empty if an environment
    # supplies the question.
    question: tuple[str, ...]
    answer: str | None  # None if the data has no reference answers
    # How the answer cells are written, such as "boxed": a key of ANSWER_FORMATS or one of
    # CHOICE_FORMATS.
    answer_format: str
    solution: str | None
    id: str | None
    tolerance: str | None = None
    options: tuple[str, ...] = ()  # the columns with multiple-choice options
    # Whether the question is already a complete prompt, so that no instructions are added to it.
    is_prompt: bool = False
    # True if no chat template is applied. The question then keeps its surrounding white space.
    is_raw: bool = False
    system: str | None = None  # the column with the system prompt
    tools: str | None = None  # the column with tool schemas
    template_arguments: str | None = None
    # The image columns. Each cell holds an image or a list of images.
    image: str | tuple[str, ...] | None = None
    # The JSON string of column names that `rlzoo curate` saved with each row, in the column
    # `RECORDED`; None for other files. If it is set, this `Columns` applies only to rows with
    # exactly this string.
    record: str | None = None

    @property
    def chat(self) -> str:
        """The name of the column that may hold a chat: the last question column.

        It is "" if there are no question columns.
        """
        return self.question[-1] if self.question else ""

    @property
    def images(self) -> tuple[str, ...]:
        return (self.image,) if isinstance(self.image, str) else self.image or ()

    def to_record(self) -> str:
        """Serializes these column names as JSON, which `rlzoo curate` saves in each row.

        `is_raw` is left out, since it belongs to a run and not to the data.
        """
        fields = self._asdict()
        del fields["is_raw"], fields["record"]
        return json.dumps({name: value for name, value in fields.items() if value})

    def names(self) -> Iterator[tuple[str, str]]:
        """Yields (field name, column name) for each column that is set."""
        for field in self._fields:
            if field in ("answer_format", "is_prompt", "is_raw", "record"):
                continue
            value = getattr(self, field) or ()
            yield from ((field, name) for name in ((value,) if isinstance(value, str) else value))

    def fit(self, row: Row) -> bool:
        """Returns whether these columns match a row: it has a question, options and an answer.

        Options and an answer are required only if their columns are set.
        """
        if self.record is not None:
            return bool(row.get(RECORDED) == self.record)
        names = [name for name in self.question if not self.is_part(name)]
        options = [get_cell(row, name) for name in self.options if name != self.answer]
        has_text = all(get_cell(row, name) is not None for name in (*names, self.answer) if name)
        return has_text and (not options or any(map(has_options, options)))

    def has_solution(self, row: Row) -> bool:
        """Returns whether a row has a solution in another column than that of its answer."""
        return self.solution != self.answer and get_cell(row, self.solution or "") is not None

    def is_part(self, name: str) -> bool:
        """Returns whether column `name` is optional question text, such as a passage."""
        return len(self.question) > 1 and name.lower() in PARTS

    def description(self) -> str:
        names = " and ".join(map(repr, self.question))
        text = f"question from {names}" if names else "no questions"
        if self.system:
            text += f", system prompt from {self.system!r}"
        if self.image:
            text += f", images from {quoted(self.images)}"
        for name in filter(None, (self.tools, self.template_arguments)):
            text += f", {name!r} for the chat template"
        if self.options:
            text += f", options from {quoted(self.options)}"
        source = f"answer from {self.answer!r} ({self.answer_format})"
        if self.answer_format == ANY_OF:
            source += ", any answer in a list is accepted"
        text += f", {source if self.answer else 'no reference answers'}"
        text += f", solutions from {self.solution!r}" if self.solution else ""
        text += f", ids from {self.id!r}" if self.id else ""
        text += f", tolerances from {self.tolerance!r}" if self.tolerance else ""
        return f"{text}, prompts used unchanged" if self.is_prompt else text


class Layout(NamedTuple):
    """Describes which columns are read from the rows of a table.

    Attributes:
        variants: the alternative sets of columns. There is only one, unless the table joins data
            sets that differ in their column names, their answer formats, or in having
            multiple-choice options.
        unused: the columns that no variant reads. Reward functions still get them.
        unused_images: the unused columns that hold images.
    """

    variants: tuple[Columns, ...]
    unused: tuple[str, ...] = ()
    unused_images: tuple[str, ...] = ()

    def columns_of(self, row: Row) -> Columns:
        """Returns the columns to read from a row, since rows of one table may differ.

        The result is one of `variants`.
        """
        if len(self.variants) == 1:
            return self.variants[0]
        columns = self._by_answer(row)
        if columns.solution is None or columns.has_solution(row):
            return columns
        alike = (x for x in self.variants if x._replace(solution=columns.solution) == columns)
        filled = (x for x in alike if get_cell(row, x.solution or "") is not None)
        return max(filled, key=lambda x: x.has_solution(row), default=columns)

    def _by_answer(self, row: Row) -> Columns:
        """Returns the first variant that fits a row and the format of its answer."""
        fitting = [columns for columns in self.variants if columns.fit(row)] or self.variants[:1]
        first = fitting[0]
        if len(fitting) == 1 or first.answer is None or first.record:
            return first
        if first.options:
            answer = first.answer
            alike = (x for x in fitting if (x.options, x.answer) == (first.options, answer))
            matching = (
                x for x in alike if count_matches([row], x.options, answer, x.answer_format)
            )
            return next(matching, first)
        cell = get_cell(row, first.answer)
        is_list = is_single_list(cell) and any(x.answer_format == ANY_OF for x in fitting)
        wanted = first.question, first.answer, ANY_OF if is_list else cell_format(cell)
        same = (x for x in fitting if (x.question, x.answer, x.answer_format) == wanted)
        return next(same, first)

    def description(self) -> str:
        """Returns one line that says what each column is used for, and which are unused."""
        text = "; or ".join(columns.description() for columns in self.variants)
        if self.unused:
            text += f"; not used for prompts: {quoted(self.unused[:MAX_NAMED])}"
        if len(self.unused) > MAX_NAMED:
            text += f" and {len(self.unused) - MAX_NAMED} more"
        return text


def unused_columns(variants: Sequence[Columns], rows: Sequence[Row]) -> tuple[str, ...]:
    """Returns the table's columns that are not used to build any prompt.

    For a dict column that is only partly read, the result lists its unread fields.
    """
    used = {RECORDED, REPEAT, *(name for columns in variants for _, name in columns.names())}
    nested = column_names(rows)
    names = []
    for name in dict.fromkeys(name for row in rows for name in row if name not in used):
        is_partly_used = any(x.startswith(f"{name}.") for x in used)
        names += [x for x in nested if x.startswith(f"{name}.")] if is_partly_used else [name]
    return tuple(name for name in names if not any(f"{x}.".startswith(f"{name}.") for x in used))


def quoted(names: Iterable[str]) -> str:
    return ", ".join(map(repr, names))


def missing_column(name: str, key: str, rows: Sequence[Row]) -> InvalidRow:
    """Builds the error for a missing column. `data.{key}` is the setting that names the column."""
    columns = sorted(column_names(rows))
    solutions = {*CHOICE_ANSWERS, *SOLUTIONS, "query"} if key == "question_column" else {}
    questions = [column for column in columns if column.lower() not in solutions]
    match = difflib.get_close_matches(name, questions, n=1, cutoff=0.5)
    hint = f". Did you mean {match[0]!r}?" if match else ""
    return InvalidRow(f"has no column {name!r} (data.{key}). Columns: {columns}{hint}")
