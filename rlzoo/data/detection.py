"""Detects which columns of a table hold the question, the answer and the other fields.

This happens when the table is opened. Columns that the settings name are kept, and each `auto` is
replaced by a detected column.
"""

import logging
import re
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from functools import partial
from numbers import Number
from typing import Any, NamedTuple

import numpy as np
import pyarrow
import pyarrow.compute

from rlzoo.data.answers import (
    ANY,
    ANY_OF,
    SOLUTION_FORMATS,
    bare_answer,
    cell_format,
    detect_format,
    format_evidence,
    has_work,
    is_single_list,
)
from rlzoo.data.cell_text import filled_columns, is_copied, is_filled
from rlzoo.data.chats import (
    CHATS,
    REQUEST_CHAT,
    REQUEST_TOOLS,
    detect_chat,
    has_request,
    is_chat,
    read_objects,
    read_question,
)
from rlzoo.data.columns import (
    AUTO,
    OPTIONAL,
    PARTS,
    RECORDED,
    REQUIRED,
    SOLUTIONS,
    TEMPLATE_ARGUMENTS,
    TOOLS,
    Columns,
    Layout,
    missing_column,
    unused_columns,
)
from rlzoo.data.files import cached_arrays
from rlzoo.data.formats import ANSWERS, CHOICE_ANSWERS, JSON, PROMPT, QUESTIONS
from rlzoo.data.image_columns import (
    IMAGES,
    check_image_columns,
    choose_images,
    image_columns,
    usual_image_column,
    warn_of_unused_images,
)
from rlzoo.data.inspection import (
    is_complete,
    warn_of_damage,
    warn_of_unlisted_options,
    warn_of_unused_options,
    warn_of_unused_parts,
)
from rlzoo.data.lazy import SYSTEMS
from rlzoo.data.option_index import with_index_format
from rlzoo.data.options import (
    CHOICE_FORMATS,
    MIN_MATCHES,
    OPTION_LISTS,
    WRONG_OPTION,
    count_matches,
    detect_choice_format,
    detect_options,
    has_options,
    read_marks,
)
from rlzoo.data.tables import (
    NUM_SAMPLED,
    InvalidRow,
    Row,
    Table,
    column_names,
    dict_rows,
    first_rows,
    has_column,
    parse,
)
from rlzoo.errors import UserError
from rlzoo.types import get_cell
from rlzoo.utils.input_limits import load_json

log = logging.getLogger(__name__)

# Matches column names such as generated_solution and r1_solution_1.
OTHER_SOLUTION = re.compile(r"(?!has|is)\w+_solution(_1)?")
TOLERANCES = ("tolerance", "error")
# Columns that match these patterns are searched for in the whole table, not only in its first rows.
# In a mixture of data sets, they may be filled only in later rows.
LATER = (
    *PARTS,
    *SYSTEMS,
    TOOLS,
    TEMPLATE_ARGUMENTS,
    *IMAGES,
    *OPTION_LISTS,
    WRONG_OPTION.pattern,
    *(rf"(?:(?:option|choice|answer)[ _]?|op)?{x}" for x in "abcdefghij0123456789"),
)


class Proposal(NamedTuple):
    """The result of column detection for a group of rows.

    Image columns with unusual names are added later.
    """

    columns: Columns
    # The following fields are used to inspect a file's rows and warn of problems. They are set only
    # in the first `Proposal` of each file.
    name: str = ""  # the file's name, for messages
    settings: Columns | None = None  # the column settings that apply to the file
    # A sample of the file: its first rows, plus later rows in which additional columns are filled
    # (see `later_questions`).
    rows: Sequence[Row] = ()
    num_first: int = 0


def detect_layout(
    table: Table,
    settings: Columns,
    is_first: bool,
    image_folders: Sequence[str] = (),
    has_episodes: bool = False,
    index_format: str | None = None,
) -> Layout:
    """Detects the layout of a table, and warns of unused columns that look like prompt content.

    Args:
        settings: the configured columns, which refer to the first training file. If another file
            lacks the question, answer or options column, that column is detected. Any other column
            that it lacks is left out.
        is_first: whether this is the table that the settings refer to, usually the training data.
        image_folders: the folders against which relative image paths are resolved.
        has_episodes: whether the rows go to an agent or an environment, and so need no question.
        index_format: how the answers of another split number their options, if they do.

    Raises:
        UserError: no column fits a field, or several columns with different contents do.
    """
    rows = first_rows(table)
    if has_episodes and settings.question == (AUTO,) and not has_questions(table, rows):
        settings = settings._replace(question=(), options=())
    proposals = propose_columns(table, settings, is_first, index_format)
    variants = [proposal.columns for proposal in proposals]
    if settings.image == ANY:
        variants, rows = choose_images(table, variants, rows, image_folders)
    elif is_first:
        check_image_columns(table, variants, rows)
    for proposal, columns in zip(proposals, variants, strict=True):
        inspect_rows(proposal._replace(columns=columns))
    rows += [row for proposal in proposals for row in proposal.rows[proposal.num_first :]]
    unused = unused_columns(variants, rows)
    layout = Layout((*variants,), unused, image_columns(unused, rows, image_folders))
    if settings.image in (AUTO, ANY) and not has_episodes:
        warn_of_unused_images(layout, rows, table.name)
    return layout


def has_questions(table: Table, rows: Sequence[Row]) -> bool:
    """Returns whether a table has a recognizable question column or came from `rlzoo curate`."""
    is_curated = any(RECORDED in batch.schema.names for batch in table.batches)
    return is_curated or bool(filled_columns([*QUESTIONS, *CHATS], rows))


def propose_columns(
    table: Table, settings: Columns, is_first: bool, index_format: str | None
) -> list[Proposal]:
    """Detects a table's columns; returns one result per group of rows with its own columns."""
    proposals = [Proposal(columns) for columns in recorded_columns(table, settings)]
    ends = [*(file.start for file in table.files[1:]), len(table)]
    for file, end in zip(table.files, ends, strict=False):
        known = [proposal.columns for proposal in proposals]
        sampled = range(len(table))[file.start : file.start + NUM_SAMPLED]
        rows = dict_rows(table, sampled)
        file_rows = dict_rows(table, sampled[: end - file.start]) if len(ends) > 1 else []
        # The sample of a short file goes on into the next files, unless they are of another kind.
        is_mixed = file_rows and main_columns(file_rows) != main_columns(rows)
        if is_mixed:
            sampled = sampled[: end - file.start]
            rows = [*file_rows]
        if not rows or any(columns.record and columns.fit(rows[0]) for columns in known):
            continue
        earlier = next((columns for columns in known if columns.fit(rows[0])), None)
        if earlier and not misses_answers(earlier, settings, file_rows):
            variant = in_format_of_file(earlier, settings, file_rows)
            proposals += [] if variant in known else [Proposal(variant)]
            continue
        name = file.name if known else table.name
        chosen = settings
        if known or not is_first:
            chosen = available_columns(settings, rows, name)
        num_first = len(rows)
        rows += later_questions(table, LATER, chosen, rows, sampled)
        if missing := missing_names(chosen, rows):
            rows += later_questions(table, [*map(re.escape, missing)], chosen, rows, sampled)
        if chosen.answer in (AUTO, OPTIONAL):
            rows[num_first:] = without_other_answers(rows[num_first:], file_rows)
        columns = resolve_columns(chosen, rows, name, file_rows)
        columns = with_index_format(columns, chosen, table, rows, name, index_format)
        # A row is read by the first columns that fit it.
        position = known.index(earlier) if earlier else len(known)
        proposals.insert(position, Proposal(columns, name, chosen, rows, num_first))
        chosen = chosen._replace(options=(AUTO,), answer_format=undetected_format(settings))
        others = [*columns_of_other_rows(columns, chosen, rows, name)]
        if columns.options and not others:
            spread = range(file.start, end, 1 + (end - file.start) // NUM_SAMPLED)
            others += columns_of_other_rows(columns, chosen, dict_rows(table, spread), name)
        proposals += map(Proposal, others)
    if proposals and len(ends) > 1 and settings.solution == REQUIRED:
        known = [proposal.columns for proposal in proposals]
        proposals += map(Proposal, other_solutions(table, ends, Layout((*known,))))
    return proposals or [Proposal(NO_COLUMNS)]


def other_solutions(table: Table, ends: Sequence[int], layout: Layout) -> list[Columns]:
    """Returns further columns for the files that have their solutions under another name."""
    variants = []
    for file, end in zip(table.files, ends, strict=True):
        rows = dict_rows(table, range(file.start, end)[:NUM_SAMPLED])
        names = filled_columns(SOLUTIONS, rows)
        for columns in dict.fromkeys(map(layout.columns_of, rows)):
            if names and not columns.record and not any(map(columns.has_solution, rows)):
                variants.append(columns._replace(solution=names[0]))
    return [columns for columns in dict.fromkeys(variants) if columns not in layout.variants]


def main_columns(rows: Sequence[Row]) -> list[str]:
    """Returns the usual question and answer columns that `rows` fill."""
    return filled_columns([*QUESTIONS, *CHATS, *ANSWERS, "solution"], rows)


def without_other_answers(rows: Sequence[Row], file_rows: Sequence[Row]) -> list[Row]:
    """Leaves out the rows that keep their answers in another column than a file does."""
    usual = [*ANSWERS, "solution"]
    own = filled_columns(usual, file_rows)
    filled = ((row, filled_columns(usual, [row])) for row in rows)
    return [row for row, names in filled if not own or not names or own[0] in names]


def misses_answers(columns: Columns, settings: Columns, rows: Sequence[Row]) -> bool:
    """Returns whether `rows` have an answer column that is preferred to that of `columns`."""
    is_detected = settings.answer in (AUTO, OPTIONAL)
    preferred = {"solution": ANSWERS, "answer": ("final_answer",)}
    names = preferred.get(str(columns.answer).lower(), ())
    return is_detected and bool(filled_columns(names, rows))


def missing_names(settings: Columns, rows: Sequence[Row]) -> list[str]:
    """Lists the top-level columns that the settings ask for and `rows` lack, in lower case.

    Later rows may have them, if the table mixes several tasks.
    """
    lacks_answers = not filled_columns([*CHOICE_ANSWERS, "solution"], rows)
    names = [x for _, x in settings.names() if x not in (AUTO, OPTIONAL, REQUIRED, ANY)]
    names = [name for name in names if not any(has_column(row, name) for row in rows)]
    is_optional = settings.answer == OPTIONAL and settings.solution in (AUTO, None)
    if lacks_answers and (settings.answer == AUTO or is_optional):
        names += [*ANSWERS, "solution"]
    for setting, usual in ((settings.solution, SOLUTIONS[:1]), (settings.tolerance, TOLERANCES)):
        if setting == AUTO and not filled_columns(usual, rows):
            names += usual
    return sorted({name.partition(".")[0].lower() for name in names})


def inspect_rows(proposal: Proposal) -> None:
    """Warns of damaged text, and of prompt content that the chosen columns leave out."""
    columns, name, settings, rows, num_first = proposal
    if settings is None:
        return
    warn_of_damage(rows[:num_first], columns, name)
    if AUTO in settings.question:
        warn_of_unused_parts(rows, columns, settings, name)
    if columns.options:
        warn_of_unlisted_options(rows, columns, name)
    elif columns.answer is None and settings.options == (AUTO,):
        warn_of_unused_options(rows, columns, name)


def recorded_columns(table: Table, settings: Columns) -> list[Columns]:
    """Returns the column choices that `rlzoo curate` saved in a table.

    They are used instead of column detection.

    Detection could reach a different result on the rows that curation kept, and does not know the
    curation's settings. A record is ignored if the settings name a different question or answer
    column.
    """
    batches = (batch for batch in table.batches if RECORDED in batch.schema.names)
    records = dict.fromkeys(x for batch in batches for x in batch[RECORDED].unique().to_pylist())
    result = []
    for record in filter(None, records):
        recorded = read_record(record, table.name)
        is_question = settings.question in ((AUTO,), recorded.question)
        if not is_question or settings.answer not in (AUTO, OPTIONAL, None, recorded.answer):
            continue
        fields = {
            name: getattr(recorded, name)
            for name, value in settings._asdict().items()
            if value in (AUTO, (AUTO,), OPTIONAL) or (name in ("id", "tolerance") and not value)
        }
        if settings.answer_format == ANY and recorded.answer_format != ANY_OF:
            fields["answer_format"] = recorded.answer_format
        # If the user names the question column, the prompt template is applied to it.
        is_detected = settings.question == (AUTO,)
        is_prompt = recorded.is_prompt and is_detected and not settings.is_raw
        columns = settings._replace(**fields, is_prompt=is_prompt, record=record)
        sampled = range(len(table))[:NUM_SAMPLED]
        rows = dict_rows(table, sampled)
        # `rlzoo curate` saves column names with each row, but not the name of the image column,
        # because it only copies images and does not read them. So detect the image column here.
        if settings.image in (AUTO, ANY):
            later = later_questions(table, IMAGES, columns, rows, sampled)
            columns = columns._replace(image=usual_image_column([*rows, *later]))
        if columns.solution == REQUIRED:
            solution = recorded.solution or detect_solution(columns, rows, table.name)
            columns = columns._replace(solution=solution)
        result.append(columns)
    return result


def read_record(record: str, table: str) -> Columns:
    try:
        fields: dict[str, Any] = dict.fromkeys(("answer", "solution", "id"))
        fields |= {k: tuple(x) if type(x) is list else x for k, x in load_json(record).items()}
        return Columns(**fields)
    except (ValueError, TypeError, AttributeError) as error:
        raise UserError(
            f"{table}: column {RECORDED!r} has {record!r:.80}, which was not written by rlzoo "
            "curate. Remove the column, so that the question and answer columns are detected "
            "automatically."
        ) from error


def later_questions(
    table: Table, patterns: Sequence[str], settings: Columns, rows: Sequence[Row], sampled: range
) -> list[Row]:
    """Samples later rows of a table, to find columns that are empty in its first rows.

    Returns those `later_rows` whose question is in the same column as in the sampled rows.
    """

    def find() -> dict[str, Any]:
        return {"rows": np.array(later_rows(table, patterns), int)}

    indices = cached_arrays(("later", table.stamp, patterns), len(table), find)["rows"].tolist()
    names: Sequence[str] = settings.question
    if AUTO in names:
        names = filled_columns(QUESTIONS, rows) or filled_columns(CHATS, rows)
    later = dict_rows(table, [i for i in indices if i not in sampled])
    return [row for row in later if any(is_filled(get_cell(row, name)) for name in names)]


def in_format_of_file(columns: Columns, settings: Columns, rows: Sequence[Row]) -> Columns:
    """Adapts the answer format in `columns` to a further file of the same table.

    The format changes if that file writes its answers differently. `rows` are rows of that file.
    """
    is_detected = settings.answer_format in (AUTO, ANY)
    if not is_detected or columns.answer is None or columns.answer_format == ANY:
        return columns
    if columns.options:
        # Only letters and indices can be told apart in every single row.
        other = {"letter": "index", "index": "letter"}.get(columns.answer_format)
        if other and rows:
            count = partial(count_matches, rows, columns.options, columns.answer)
            if not count(columns.answer_format) and count(other) == len(rows):
                return columns._replace(answer_format=other)
        return columns
    cells = format_evidence([get_cell(row, columns.answer) for row in rows])
    formats = {cell_format(cell) for cell in cells if cell is not None}
    if cells and all(map(is_single_list, cells)):
        formats = {ANY_OF}
    if len(formats) != 1 or formats == {columns.answer_format}:
        return columns
    answer_format = detect_format(cells, columns.answer, settings.answer_format == ANY)
    columns = columns._replace(answer_format=answer_format)
    if settings.solution == AUTO:
        solution = detect_solution(columns._replace(solution=AUTO), rows, "")
        columns = columns._replace(solution=solution)
    return columns


def columns_of_other_rows(
    columns: Columns, settings: Columns, rows: Sequence[Row], name: str
) -> Iterator[Columns]:
    """Repeats column detection for rows that keep their answer options in other columns.

    Yields each further set of columns. If there are only a few such rows, they count as invalid and
    get no columns.
    """
    while True:
        without_options = columns._replace(options=())
        others = [row for row in rows if without_options.fit(row) and not columns.fit(row)]
        if len(others) <= (1 - MIN_MATCHES) * len(rows):
            return
        rows = others
        columns = resolve_columns(settings, rows, name)
        yield columns


def resolve_columns(
    settings: Columns, rows: Sequence[Row], name: str, file_rows: Sequence[Row] = ()
) -> Columns:
    """Returns the configured columns, with each `auto` replaced by a detected column.

    Args:
        rows: a sample of the table's rows.
        name: the name of the table or file, for messages.
        file_rows: the rows of a single file, from which the answer format is detected. If it is
            empty, `rows` are used.

    Raises:
        UserError: no column fits a field, or several columns with different contents do.
    """
    columns = resolve_question(settings, rows, name)
    columns = resolve_answer_of_file(columns, rows, name, file_rows)
    if columns.answer_format in (AUTO, ANY):
        cells = [get_cell(row, columns.answer or "") for row in file_rows or rows]
        cells = format_evidence(cells)
        is_supervised = settings.answer == OPTIONAL and settings.solution != AUTO
        accepts_any = columns.answer_format == ANY or is_supervised
        answer_format = detect_format(cells, f"{name}, column {columns.answer!r}", accepts_any)
        columns = columns._replace(answer_format=answer_format)
    if columns.answer_format in CHOICE_FORMATS and not columns.options:
        raise UserError(
            f"data.answer_format={columns.answer_format} is for multiple choice, but no column has"
            " options. Set data.options_column."
        )
    if columns.solution in (AUTO, REQUIRED):
        columns = columns._replace(solution=detect_solution(columns, rows, name))
    # Most rows have no tolerance, so the column is accepted even if the first rows leave it empty.
    if columns.tolerance == AUTO:
        tolerance = next((name for name in TOLERANCES if name in column_names(rows)), None)
        columns = columns._replace(tolerance=tolerance)
    if columns.system == AUTO:
        columns = columns._replace(system=detect_system(columns, rows))
    if columns.tools == AUTO:
        columns = columns._replace(tools=detect_tools(columns, rows))
    if columns.template_arguments == AUTO:
        names = [] if columns.is_raw else filled_columns([TEMPLATE_ARGUMENTS], rows)
        columns = columns._replace(template_arguments=next(iter(names), None))
    # Only the usual names of an image column are tried here. With `image_column=any`,
    # `choose_images` later searches the other columns.
    if columns.image in (AUTO, ANY):
        columns = columns._replace(image=usual_image_column(rows))
    check_columns(columns, settings, rows, name)
    return columns


def check_columns(columns: Columns, settings: Columns, rows: Sequence[Row], name: str) -> None:
    """Raises a UserError if a required column in `columns` appears in none of the rows."""
    for field, column in columns.names():
        # Detected option columns may have a gap, such as A, B and D without C.
        is_optional = field == "options" and AUTO in settings.options
        # `check_image_columns` checks the image columns, since it also looks at later rows.
        is_optional |= field == "image"
        if not is_optional and not any(has_column(row, column) for row in rows):
            raise UserError(f"{name} {missing_column(column, f'{field}_column', rows)}")


def resolve_question(settings: Columns, rows: Sequence[Row], name: str) -> Columns:
    """Detects the question columns.

    If a chat ends with an assistant message, that message may be used as the solution.
    """
    if settings.question != (AUTO,):
        return settings
    # A request is the whole prompt, while a question beside it may be only a part.
    if not settings.is_raw and any(map(has_request, rows)):
        return settings._replace(question=(REQUEST_CHAT,))
    chat = None if filled_columns(QUESTIONS, rows) else detect_chat(rows)
    if chat is not None:
        column, last_message = chat
        if last_message and settings.solution in (AUTO, REQUIRED):
            return settings._replace(question=(column,), solution=last_message)
        return settings._replace(question=(column,))
    column, is_prompt = detect_question(rows, name)
    if settings.is_raw:
        return settings._replace(question=(column,))
    question = (column,) if is_prompt else join_parts(column, rows)
    return settings._replace(question=question, is_prompt=is_prompt)


def resolve_answer_of_file(
    columns: Columns, rows: Sequence[Row], name: str, file_rows: Sequence[Row]
) -> Columns:
    """Detects the answers from `rows`, or else from one file's multiple-choice rows."""
    try:
        return resolve_answer(columns, rows, name)
    except UserError:
        if not detect_options(file_rows):
            raise
        # The other files may name the correct option in another way.
        return resolve_answer(columns, file_rows, name)


def resolve_answer(settings: Columns, rows: Sequence[Row], name: str) -> Columns:
    """Detects the answer column and, for multiple choice, the option columns and format."""
    answer = settings.answer
    answer_format = settings.answer_format
    options = settings.options
    if options == (AUTO,):
        options = detect_options(rows) if answer_format in (AUTO, ANY, *CHOICE_FORMATS) else ()
    if answer in (AUTO, OPTIONAL):
        answer = detect_answer(rows, name, options)
    if answer is None:
        if settings.answer == AUTO:
            raise undetected("answer", rows, name)
        options = () if settings.options == (AUTO,) else options
        answer_format = "plain"
    elif options and WRONG_OPTION.fullmatch(options[0]):
        # The option columns hold only wrong answers, and the answer column holds the correct
        # option. A complete prompt does not show the shuffled letters, so its answer is the text.
        if all(is_complete(row, settings) for row in rows):
            options = ()
        else:
            options = (answer, *options)
            answer_format = "first_option"
    elif options and answer_format in (AUTO, ANY):
        choices = [row for row in rows if any(has_options(get_cell(row, x)) for x in options)]
        are_named = settings.options != (AUTO,)
        choice_format = detect_choice_format(options, answer, choices, name, are_named)
        options = options if choice_format else ()
        answer_format = choice_format or answer_format
    return settings._replace(answer=answer, answer_format=answer_format, options=options)


# Placeholder columns for a table that has no valid rows.
NO_COLUMNS = Columns(("question",), "answer", "plain", None, None)


def available_columns(settings: Columns, rows: Sequence[Row], name: str) -> Columns:
    """Returns the column settings, resetting each missing column to `auto` or None.

    A column is missing if none of `rows` has it.
    """
    defaults: dict[str, Any] = {"question": (AUTO,), "answer": AUTO, "options": (AUTO,)}
    missing: dict[str, Any] = {
        field: defaults.get(field)
        for field, column in settings.names()
        if column not in (AUTO, OPTIONAL, REQUIRED)
        and not any(has_column(row, column) for row in rows)
    }
    if settings.image == ANY or any(has_column(row, x) for row in rows for x in settings.images):
        missing.pop("image", None)
    if missing:
        keys = ", ".join(sorted(f"data.{field}_column" for field in missing))
        log.warning(
            f"{name} doesn't have the column set in {keys}. Detecting its columns automatically "
            "instead."
        )
    if "answer" in missing:
        missing["answer_format"] = undetected_format(settings)
    return settings._replace(**missing)


def undetected_format(settings: Columns) -> str:
    return ANY if settings.answer_format == ANY else AUTO


# Functions that each detect one column, such as the question or the answer


def later_rows(table: Table, patterns: Sequence[str]) -> list[int]:
    """Returns row indices to sample: 200 rows, starting at each column's first filled cell.

    Only columns whose names match `patterns` are considered. A mixture of data sets may have
    options, or a context, only after thousands of other rows.
    """
    names = set[str]()
    indices = set[int]()
    for start, batch in zip(table.starts.tolist(), table.batches, strict=False):
        # Release the memory-mapped pages of the previous batch.
        table.free_memory()
        missing = "|".join(x for x in patterns if not any(re.fullmatch(x, name) for name in names))
        for i, row in rows_with(batch, missing):
            cells = row if isinstance(row, dict) else {}
            new = {name.lower() for name, cell in cells.items() if is_filled(cell)} - names
            if any(re.fullmatch(missing, name) for name in new):
                indices |= {*range(start + i, min(start + i + NUM_SAMPLED, len(table)))}
            names |= new
    return sorted(indices)


def rows_with(batch: pyarrow.RecordBatch, names: str) -> Iterable[tuple[int, Any]]:
    """Finds rows that may have a value in certain columns, and returns (index, cells) pairs.

    `names` is a regex for the names of those columns.
    """
    if JSON not in batch.schema.names:
        columns = [name for name in batch.schema.names if re.fullmatch(names, name.lower())]
        return enumerate(parse(batch.select(columns)) if columns else ())
    # Search the raw JSON text, which is fast but also matches nested keys. The pattern lists both
    # cases of each letter, since a case-insensitive search takes ten times as long.
    names = re.sub("[a-z]", lambda letter: f"[{letter[0]}{letter[0].upper()}]", names)
    filled = r"""(?:[^\s"\[{n]|"[^"]|\[\s*[^\]\s]|\{\s*[^}\s])"""
    mask = pyarrow.compute.match_substring_regex(batch[JSON], rf'"(?:{names})"\s*:\s*{filled}')
    matches = pyarrow.compute.indices_nonzero(mask).to_pylist()
    return zip(matches, parse(batch.filter(mask)), strict=True)


def detect_question(rows: Sequence[Row], table: str) -> tuple[str, bool]:
    """Returns the question column, and whether it holds complete prompts.

    No instructions are added to a complete prompt.

    A column named `prompt` is what TRL and verl train on, whatever other columns there are. A
    plain-text `prompt` counts as complete if it differs from the bare question in another column.
    Among other candidates, the question is the column whose text all others contain, unless that
    text is the same in every row while the others vary.
    """

    def text(cell: Any) -> str:
        try:
            return " ".join(read_question(cell)[1].split())
        except InvalidRow:
            return ""

    names = [x for x in filled_columns(QUESTIONS, rows) if type(get_cell(rows[0], x)) is not dict]
    # In Alpaca's format, `input` is only a part of the question. `join_parts` adds it.
    if {"instruction", "input"} <= {name.lower() for name in names}:
        names = [name for name in names if name.lower() != "input"]
    if not names:
        raise undetected("question", rows, table)
    prompt = next((name for name in names if name.lower() == PROMPT), "")
    if any(is_chat(get_cell(row, prompt)) for row in rows):
        return prompt, True
    if len(names) == 1:
        return names[0], False
    texts = {name: [text(get_cell(row, name)) for row in rows] for name in names}

    def is_contained(name: str) -> bool:
        pairs = (pair for x in names for pair in zip(texts[name], texts[x], strict=True))
        return all(text in other for text, other in pairs)

    varying = [name for name in names if len({*texts[name]}) > 1]
    candidates = varying or names
    bare = next(filter(is_contained, candidates), "")
    if bare and texts[bare] == texts.get(prompt, texts[bare]):
        return bare, False
    # A `prompt` column that is the same in every row holds only instructions, not the question.
    is_constant = len({*texts.get(prompt, ())}) < min(2, len(rows))
    if prompt and not is_constant:
        return prompt, all(texts[name] != texts[prompt] for name in names if name != prompt)
    other = next(other for other in names if texts[other] != texts[names[0]])
    raise ambiguous("question", names[0], other, table)


def join_parts(question: str, rows: Sequence[Row]) -> tuple[str, ...]:
    """Lists the columns whose texts are joined to form the full question, in reading order.

    A context goes before the question; Alpaca's `input` and starter code go after it. Nothing is
    joined to a chat, and a column is skipped if the question already contains its text.
    """
    cells = (get_cell(row, question) for row in rows)
    if any(is_chat(x) for x in cells):
        return (question,)
    names = filled_columns(PARTS if question.lower() == "instruction" else PARTS[:-1], rows)

    def is_new(name: str) -> bool:
        has_numbers = any(
            isinstance(row.get(name), Number) and is_filled(row[name]) for row in rows
        )
        is_input = name.lower() == "input"
        return (is_input and has_numbers) or not is_copied(name, (question,), rows)

    names = [question, *filter(is_new, names)]
    return tuple(sorted(names, key=lambda name: (name.lower() in PARTS[-2:], name == question)))


def detect_system(columns: Columns, rows: Sequence[Row]) -> str | None:
    """Detects the column with system prompts, or returns None.

    A column that already has another use is skipped. Raw text prompts get no system prompt.
    """
    used = {column for _, column in columns.names()}
    for name in filled_columns(SYSTEMS, rows):
        is_text = any(isinstance(get_cell(row, name), str) for row in rows)
        if is_text and name not in used and not columns.is_raw:
            return name
    return None


def detect_tools(columns: Columns, rows: Sequence[Row]) -> str | None:
    """Detects the column with tool schemas, unless the chats already contain the schemas."""
    is_request = columns.chat == REQUEST_CHAT
    if not is_request and not any(is_chat(get_cell(row, columns.chat)) for row in rows):
        return None
    names = [REQUEST_TOOLS, TOOLS] if is_request else [TOOLS]
    for name in filled_columns(names, rows):
        for row in rows:
            with suppress(InvalidRow):
                tools = read_objects(get_cell(row, name), TOOLS)
                turns = get_cell(row, columns.chat)
                # Check only the first message for a copy of the tool schemas, since later messages
                # contain tool calls.
                first = turns[:1] if isinstance(turns, list) else turns
                if not is_copied(name, ["first"], [{name: tools, "first": first}]):
                    return name
    return None


def detect_answer(rows: Sequence[Row], table: str, options: Sequence[str]) -> str | None:
    """Detects the column with the reference answer, or returns None.

    If several columns hold the same answers, the first is chosen.
    """
    names = filled_columns(CHOICE_ANSWERS if options else ANSWERS, rows)
    if not names and any(read_marks(get_cell(row, name)) for row in rows for name in options):
        return options[0]
    names = names or filled_columns(("solution",), rows)
    if not names:
        return None
    final = [name for name in names if name.lower() == "final_answer"]
    # Prefer `final_answer`: in data that has it, `answer` may hold a full response.
    if final:
        return final[0]
    answers = {name: [bare_answer(get_cell(row, name)) for row in rows] for name in names}
    if others := [name for name in names if answers[name] != answers[names[0]]]:
        # Prefer a nested column such as `reward_model.ground_truth`, which verl's reward functions
        # get.
        if nested := [name for name in names if "." in name]:
            return nested[0]
        raise ambiguous("answer", names[0], others[0], table)
    return names[0]


def detect_solution(columns: Columns, rows: Sequence[Row], table: str) -> str | None:
    """Detects the column with worked solutions, which may be the answer column, or returns None."""
    is_required = columns.solution == REQUIRED
    others = [x for x in map(str.lower, column_names(rows)) if OTHER_SOLUTION.fullmatch(x)]
    for name in filled_columns([*SOLUTIONS, *others] if is_required else SOLUTIONS[:1], rows):
        if name != columns.answer:
            return name
    if not is_required:
        return columns.answer if has_worked_answers(columns, rows) else None
    if columns.answer is None or columns.answer_format in CHOICE_FORMATS:
        raise undetected("solution", rows, table)
    return columns.answer


def has_worked_answers(columns: Columns, rows: Sequence[Row]) -> bool:
    """Returns whether the answer column holds worked solutions, and not just final answers."""
    if columns.answer is None or columns.answer_format != "plain":
        return columns.answer_format in SOLUTION_FORMATS
    return all(has_work(get_cell(row, columns.answer)) for row in rows)


def undetected(field: str, rows: Sequence[Row], table: str) -> UserError:
    fix = f"Set data.{field}_column"
    if field == "answer":
        fix += " (null if the data has no answers)"
    return UserError(
        f"{table}: found no {field} column with values. Columns: {sorted(column_names(rows))}."
        f" {fix}."
    )


def ambiguous(field: str, first: str, second: str, table: str) -> UserError:
    # Do not suggest `query`, since in SQL data that column may hold the solution.
    names = [name for name in (first, second) if name.lower() != "query"]
    return UserError(
        f"{table}: columns {first!r} and {second!r} could both be the {field}, but their values "
        f"differ. Set {' or '.join(f'data.{field}_column={name}' for name in names)}."
    )
