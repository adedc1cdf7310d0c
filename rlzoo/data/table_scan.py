"""Validates and hashes all rows of a table before training uses them."""

import logging
import os
import re
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from fractions import Fraction
from functools import partial
from typing import NamedTuple

import numpy as np
import pyarrow
import pyarrow.json
import xxhash
from tqdm import tqdm

from rlzoo.data.cell_text import to_text
from rlzoo.data.chats import (
    read_question,
)
from rlzoo.data.columns import quoted, unused_columns
from rlzoo.data.files import LARGE, cached_arrays
from rlzoo.data.formats import JSON, json_buffer
from rlzoo.data.image_columns import image_columns
from rlzoo.data.inspection import unused_keys, warn_of_unused_keys
from rlzoo.data.lazy import (
    CHUNK,
    Array,
    PromptIndex,
    first_occurrences,
    index_prompts,
)
from rlzoo.data.odd_answers import AnswerKinds
from rlzoo.data.rows import RowReader, parse_answer_cell
from rlzoo.data.saved_rows import REPEAT
from rlzoo.data.tables import (
    InvalidRow,
    LongRow,
    RawRow,
    Table,
    is_converted,
    parse,
)
from rlzoo.errors import UserError
from rlzoo.rewards.math.spelling import number, with_units
from rlzoo.rewards.math.values import tight
from rlzoo.types import Prompt, get_cell
from rlzoo.types.images import vision
from rlzoo.types.prompts import row_key, text_hash, text_key
from rlzoo.utils.input_limits import TEXT

log = logging.getLogger(__name__)
# A warning names at most this many rows with odd reference answers.
MAX_NAMED = 10


class TableScan(NamedTuple):
    """The valid rows of a table, without duplicates, and the hashes of their prompts."""

    rows: Array  # [P] row indices in the table
    prompts: PromptIndex  # [P]
    has_images: bool = False


def scan(
    table: Table, reader: RowReader, on_bad_row: str, drops_long_rows: bool = False
) -> TableScan:
    """Validates and hashes all rows, and logs the columns used and the rows left out.

    The result for a large table is cached on disk.

    Args:
        drops_long_rows: whether a row over a size limit is left out, regardless of `on_bad_row`.

    Raises:
        UserError: no row is valid, or some row is invalid and `on_bad_row` is "error".
    """
    path = table.name
    contents = ("rows", "odd_answers", "caseless_texts", PromptIndex._fields)
    key: object = (*contents, table.stamp, len(table), reader)
    is_fresh = False

    def scan_now() -> dict[str, Array]:
        nonlocal is_fresh
        is_fresh = True
        return scan_table(table, reader)

    # A cached validation result is stale if the table's image files have changed since it was
    # saved. Retry with a new cache key until the result matches the current files.
    while True:
        arrays = cached_arrays(key, len(table), scan_now)
        image_paths = arrays.pop("image_paths").tobytes()
        stamp = stamp_of_files(image_paths)
        # A download that has stopped an earlier run is tried again.
        has_stopped = reader.fetch_images and on_bad_row == "error" and bool(arrays["problems"][1])
        if stamp == arrays.pop("image_stamp") and (is_fresh or not has_stopped):
            break
        key = key, stamp
    has_images = bool(arrays.pop("has_images"))
    warn_of_unused_keys(arrays.pop("unused_keys").tolist(), path)
    rows = arrays.pop("rows")
    skipped, first_error, repeated = arrays.pop("problems").tolist()
    dropped = check_long_rows(arrays.pop("long_rows"), drops_long_rows or on_bad_row == "skip")
    if first_error and on_bad_row == "error":
        raise invalid_row_error(first_error)
    if not len(rows):
        raise UserError(f"{path} has no usable rows. {skipped or dropped}".rstrip())
    if dropped:
        log.warning(f"{path}: {dropped}.")
    if first_error:
        log.warning(f"{path}: {skipped}.")
    if repeated:
        log.info(f"{path}: {repeated}.")
    warn_of_odd_answers(table, reader, arrays.pop("odd_answers"), len(rows))
    has_answers = not reader.is_supervised and all(x.answer for x in reader.layout.variants)
    if has_answers and (count := (arrays["answers"] == np.uint64(text_hash(""))).sum()):
        log.warning(
            f"{path}: {count:,} of {len(rows):,} prompts have no reference answer. They are kept, "
            "since some rewards don't need one."
        )
    noun = "prompt" if len(rows) == 1 else "prompts"
    log.info(f"{path}: {len(rows):,} {noun}; {reader.layout.description()}.")
    return TableScan(rows, PromptIndex(**arrays), has_images)


def warn_of_odd_answers(table: Table, reader: RowReader, odd_rows: Array, num_rows: int) -> None:
    """Names the first rows whose reference answers are probably accidents."""
    if not len(odd_rows):
        return
    named = odd_rows[:MAX_NAMED].tolist()
    examples = "; ".join(
        f"{table.location(index)}: {reader.prompt(row).answer!r}"
        for index, row in zip(named, table.rows(named), strict=True)
    )
    log.warning(
        f"{len(odd_rows):,} of {num_rows:,} reference answers look suspicious: they are "
        "placeholders for a missing answer, or are non-numeric while the others are numbers. "
        "Check them, and fix or remove those rows. "
        f"{'First: ' if len(odd_rows) > MAX_NAMED else ''}{examples}."
    )


def invalid_row_error(problem: str) -> UserError:
    fix = "Fix the row, or skip invalid rows with data.on_bad_row=skip."
    if re.search(r"\(data\.answer_column\)( is null| is empty|\. Columns)", problem):
        fix += " If some tasks don't need reference answers, set data.answer_column=optional."
    elif "data.image_folder" in problem:
        fix += " If the policy needs no images, set data.image_column=null."
    return UserError(f"{problem}. {fix}")


def check_long_rows(long_rows: Array, are_dropped: bool) -> str:
    """Raises a UserError for oversized rows, unless `are_dropped` allows dropping them.

    Returns a log message about the dropped rows, or "" if there are none.
    """
    if not len(long_rows):
        return ""
    if not are_dropped:
        raise UserError(
            f"{long_rows[0]}. Remove the row, or skip such rows with data.on_bad_row=skip or, in "
            "training, with datamodule.on_too_long=drop."
        )
    return f"{len(long_rows):,} rows dropped for being too long. First: {long_rows[0]}"


def stamp_of_files(paths: bytes) -> str:
    """Hashes the size and modification time of files, to detect changed or new ones.

    Each path in `paths` ends in a null byte.
    """
    stamp = xxhash.xxh3_64()
    for path in paths.split(b"\0")[:-1]:
        with suppress(OSError):
            stat = os.stat(path)
            stamp.update(b"%s %d %d" % (path, stat.st_size, stat.st_mtime_ns))
    return stamp.hexdigest()


class ScanFindings:
    """Collects the valid rows of a table and the problems of the others, batch by batch."""

    def __init__(self) -> None:
        self.valid = [np.zeros(0, int)]
        self.parts = [index_prompts([])]
        # In supervised training, hashes of the solutions distinguish rows with the same question.
        self.solutions: list[int] = []
        self.errors: list[tuple[int, str]] = []  # (row, message)
        self.long_rows: list[str] = []
        self.image_paths: list[str] = []
        self.has_images = False
        self.keys = set[tuple[str, str]]()
        self.kinds = AnswerKinds()

    def add_valid(self, rows: Array, index: PromptIndex) -> None:
        self.valid.append(rows)
        self.parts.append(index)

    def read_batch(
        self, table: Table, reader: RowReader, batch: pyarrow.RecordBatch, start: int
    ) -> None:
        """Validates and hashes a batch row by row. `start` is its first row in the table."""
        prompts: dict[int, Prompt] = {}
        for i, row in enumerate(parse(batch), start):
            try:
                if row is not None:  # None is an empty line.
                    prompts[i] = checked_prompt(reader, row, self.image_paths)
                if isinstance(row, dict):
                    self.keys.update(unused_keys(row, reader.layout.columns_of(row)))
            except LongRow as problem:
                self.long_rows.append(f"{table.location(i)}: {problem}")
            except InvalidRow as problem:
                self.errors.append((i, str(problem)))
                # Record the paths of invalid images, so that fixing one of these files invalidates
                # the cached validation result.
                self.image_paths += getattr(problem, "paths", ())
        self.kinds.add(prompt.answer for prompt in prompts.values())
        self.has_images |= any(prompt.images for prompt in prompts.values())
        self.add_valid(np.array([*prompts], int), index_prompts([*prompts.values()]))
        if reader.is_supervised:
            self.solutions += map(solution_hash, prompts.values())


def scan_table(table: Table, reader: RowReader) -> dict[str, Array]:
    """Validates and hashes all rows of a table, and returns arrays that can be cached.

    Besides the fields of a `TableScan`, the result has:

    - `problems`: three messages, about the number of invalid rows, the first invalid row, and the
      number of rows that repeat an earlier one.
    - `image_paths`: the image files that the results depend on.
    - `image_stamp`: the `stamp_of_files` of those files.
    - `unused_keys`: the ignored keys in the cells of all rows.
    - `long_rows`: a message for each row over a size limit.
    - `odd_answers`: the rows whose reference answers are probably accidents.
    """
    found = ScanFindings()
    # Show a progress bar only for large tables. With `disable=None`, tqdm also requires a terminal.
    hide = None if len(table) >= LARGE else True
    batches = zip(table.starts.tolist(), table.batches, strict=False)
    # With two threads, one can parse JSON in Arrow while the other holds the GIL.
    pool = ThreadPoolExecutor(2)
    indexed = pool.map(partial(index_columns, reader, found.kinds), table.batches)
    for start, batch in tqdm(batches, "Reading rows", disable=hide):
        # Release the memory-mapped pages of the row batches that were already read.
        table.free_memory()
        if index := next(indexed):
            found.add_valid(np.arange(start, start + len(batch)), index)
        else:
            found.read_batch(table, reader, batch, start)
    rows = np.concatenate(found.valid)
    index = PromptIndex(*map(np.concatenate, zip(*found.parts, strict=True)))
    added = np.array(found.solutions or 0, np.uint64)
    first, is_equal = find_repeats(table, reader, rows, index, added)
    is_new = first == np.arange(len(rows))
    # These rows are invalid: they repeat an id, or repeat a question with a different answer.
    repeats = np.flatnonzero(~is_new & ~is_equal)
    conflicts = (index.questions[repeats] == index.questions[first[repeats]]).sum()
    skipped = describe_skipped(len(found.errors) + len(repeats), conflicts)
    if len(repeats):
        repeat = int(rows[repeats[0]])
        original = int(rows[first[repeats[0]]])
        found.errors.append((repeat, describe_repeat(table, reader, repeat, original)))
    error = (
        f"{table.location(min(found.errors)[0])}: {min(found.errors)[1]}" if found.errors else ""
    )
    equal = f"{is_equal.sum():,} duplicate rows dropped (same question and answer as another row)"
    problems = [
        f"{skipped}. First: {error}" if found.errors else "",
        error,
        equal if is_equal.any() else "",
    ]
    paths = b"".join(os.fsencode(path) + b"\0" for path in found.image_paths)
    is_odd = found.kinds.odd_mask(index.answers, may_be_labels=not reader.searches_answers)
    return index.at(is_new)._asdict() | {
        "rows": rows[is_new],
        "odd_answers": rows[is_new & is_odd],
        "problems": np.array(problems),
        "long_rows": np.array(found.long_rows, str),
        "has_images": np.array(found.has_images),
        "unused_keys": np.array(sorted(found.keys), str),
        "image_paths": np.frombuffer(paths, np.uint8),
        "image_stamp": np.array(stamp_of_files(paths)),
    }


def describe_skipped(num_rows: int, num_conflicts: int) -> str:
    text = f"{num_rows:,} rows skipped"
    if num_conflicts:
        text += f", {num_conflicts:,} of them with a different answer to the same question"
    return text


def checked_prompt(reader: RowReader, row: RawRow, image_paths: list[str]) -> Prompt:
    """Converts a row to a prompt, test-decodes its images, and adds them to `image_paths`."""
    prompt = reader.prompt(row)
    if prompt.images is not None:
        image_paths += [file.path for file in prompt.images.files]
        vision("rows").check_images(prompt)
    return prompt


def solution_hash(prompt: Prompt) -> int:
    """Hashes an SFT example's solution, reasoning and tool calls, to tell examples apart."""
    extended = [turn for turn in prompt.turns or () if turn.keys() != {"role", "content"}]
    return text_hash(str([prompt.solution, prompt.completion, extended]))


def find_repeats(
    table: Table, reader: RowReader, rows: Array, index: PromptIndex, added: Array
) -> tuple[Array, Array]:
    """Finds the prompts that repeat the question or the id of an earlier prompt.

    Returns two [P] arrays: the index of the first prompt with the same question or id, and whether
    a row merely duplicates an earlier question and answer. If an environment reads the rows, the
    second is always False, since a duplicate may be meant as another episode.

    Args:
        rows: [P] the prompts' row indices in the table.
        added: [P] or a scalar; further hashes that distinguish prompts with the same question.
    """
    same_question, same_id = (first_occurrences(x ^ added) for x in (index.questions, index.ids))
    is_repeat = (same_question < np.arange(len(rows))) & (not reader.needs_row)
    is_equal = is_repeat & (index.answers == index.answers[same_question])
    others = np.flatnonzero(is_repeat & ~is_equal)
    # A mixture of data sets may repeat a question thousands of times. Compare each distinct answer
    # with the question's first answer only once.
    answers = index.answers[others] ^ same_question[others].astype(np.uint64)
    first = others[first_occurrences(answers)]
    distinct = np.unique(first)
    for chunk in np.split(distinct, range(CHUNK, len(distinct), CHUNK)):
        pairs = rows[np.concatenate([chunk, same_question[chunk]])].tolist()
        values = [answer_value(reader.prompt(row).answer) for row in table.rows(pairs)]
        is_equal[chunk] = [a == b for a, b in zip(values, values[len(chunk) :], strict=False)]
    is_equal[others] = is_equal[first]
    return np.minimum(same_question, same_id), is_equal


def answer_value(answer: str) -> Fraction | str:
    """Normalizes an answer to a number or a canonical string, so that equal answers match."""
    # Remove parentheses around single numbers, as in ((3)/(40)).
    text = re.sub(r"(?<![\w)])\(([0-9.]+)\)", r"\1", tight(with_units(answer)))
    if re.fullmatch(r"[-+]?[0-9]{1,3}(,[0-9]{3})+(\.[0-9]+)?", text):
        text = text.replace(",", "")
    value = number(text)
    # Ignore the case of words (Yes and yes), but not of symbols (AB and ab).
    is_word = re.fullmatch("[A-Z]?[a-z]+", text)
    return value if value is not None else text.lower() if is_word else text


def index_columns(
    reader: RowReader, kinds: AnswerKinds, batch: pyarrow.RecordBatch
) -> PromptIndex | None:
    """Hashes the rows of a batch as `index_prompts` would, but faster: it creates no prompts.

    The batch's reference answers are added to `kinds`.

    Returns:
        None if this shortcut does not apply: a row is invalid, or has more than a plain question
        and an answer.
    """
    columns, *others = reader.layout.variants
    question = columns.chat
    answer = columns.answer
    more = (others, columns.id, columns.tolerance, columns.options, columns.system, columns.is_raw)
    needs_row = reader.needs_row or reader.is_supervised or REPEAT in batch.schema.names
    has_arguments = columns.tools or columns.template_arguments or columns.image
    if answer is None or any(more) or has_arguments or needs_row or len(columns.question) != 1:
        return None
    if reader.has_declared_lists:
        return None
    try:
        rows = batch
        if JSON in batch.schema.names:
            lines = json_buffer(batch)
            schema = pyarrow.schema(dict.fromkeys((question, answer), pyarrow.string()))
            rows = pyarrow.json.read_json(
                pyarrow.BufferReader(lines),
                pyarrow.json.ReadOptions(block_size=len(lines) + 1),
                pyarrow.json.ParseOptions(schema, unexpected_field_behavior="ignore"),
            )
        if len(rows) != len(batch) or any(is_converted(rows.field(x)) for x in (question, answer)):
            return None
        if any(map(may_be_too_long, (rows[question], rows[answer]))):
            return None
        answers = rows[answer].to_pylist()
        parsed = {value: parse_answer_cell(value, columns.answer_format) for value in set(answers)}
        answer_hashes = {value: text_hash(text) for value, text in parsed.items()}
        cells = rows[question].to_pylist()
        questions = [cell.strip() if type(cell) is str else to_text(cell) for cell in cells]
        # A question may be a chat that is serialized as a string, which needs the full row reader.
        if any(text[0] == "[" and read_question(text)[0] for text in questions):
            return None
        texts = [*map(str.encode, questions)]
    except (LookupError, TypeError, ValueError):
        # This also catches InvalidRow and ArrowInvalid, which are ValueErrors.
        return None
    kinds.add(parsed.values())
    keys = np.array([*map(row_key, texts)], np.uint64)
    hashes = np.array([answer_hashes[value] for value in answers], np.uint64)
    text_keys = np.array([*map(text_key, questions)], np.uint64)
    return PromptIndex(keys, keys, hashes, np.array([*map(len, texts)]), text_keys)


def may_be_too_long(cells: pyarrow.Array) -> bool:
    """Returns whether any cell of a column may exceed the size limit for text."""
    if cells.nbytes <= TEXT.size:
        return False
    return any(len(cell) > TEXT.size for cell in cells.to_pylist() if isinstance(cell, str | bytes))


def describe_repeat(table: Table, reader: RowReader, row: int, original: int) -> str:
    """Returns the error message for a row that repeats the id or question of an earlier row."""
    rows = [cells for cells in table.rows([row, original]) if isinstance(cells, dict)]
    repeat, first = map(reader.prompt, rows)
    subject = "" if repeat.id == first.id else "the question of "
    message = f"repeats {subject}prompt {first.id!r} of {table.location(original)}"
    if repeat.row_key == first.row_key and repeat.answer != first.answer:
        message += (
            f", with a different answer ({repeat.answer!r:.200} here, {first.answer!r:.200} there)"
        )
    if reader.needs_row:
        message += (
            ". To run several episodes of the same question, add a column that differs between "
            "them, such as a seed"
        )
    unused = unused_columns(reader.layout.variants, rows)
    images = image_columns(unused, rows, reader.image_folders)
    if names := [x for x in images if get_cell(rows[0], x) != get_cell(rows[1], x)]:
        message += (
            f". They differ only in the images in {quoted(names)}. To pass these to a "
            f"vision-language model, set data.image_column=[{','.join(names)}]"
        )
    return message
