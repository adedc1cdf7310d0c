"""Validates and hashes all rows of a table before training uses them."""

import json
import logging
import os
import re
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from fractions import Fraction
from functools import partial
from typing import Any, NamedTuple

import numpy as np
import pyarrow
import xxhash
from tqdm import tqdm

from rlzoo.data.bad_rows import MAX_NAMED, BadRows, OnBadRow
from rlzoo.data.cell_text import to_text
from rlzoo.data.chats import REQUEST_CHAT, Turns, is_chat, is_plain_chat, read_question
from rlzoo.data.columns import quoted, unused_columns
from rlzoo.data.files import LARGE, cached_arrays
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
    is_within_limits,
    parse,
    read_cells,
)
from rlzoo.errors import UserError
from rlzoo.rewards.math.spelling import number, with_units
from rlzoo.rewards.math.values import tight
from rlzoo.types import Prompt, get_cell
from rlzoo.types.images import vision
from rlzoo.types.prompts import row_key, text_hash, text_key
from rlzoo.utils.input_limits import TEXT, find_excess

log = logging.getLogger(__name__)


class TableScan(NamedTuple):
    """The valid rows of a table, without duplicates, and the hashes of their prompts."""

    rows: Array  # [P] row indices in the table
    prompts: PromptIndex  # [P]
    has_images: bool = False
    has_skipped_rows: bool = False


def scan(
    table: Table, reader: RowReader, on_bad_row: OnBadRow, drops_long_rows: bool = False
) -> TableScan:
    """Validates and hashes all rows, and logs the columns used and the rows left out.

    The result for a large table is cached on disk.

    Args:
        drops_long_rows: whether a row over a size limit is left out, regardless of `on_bad_row`.

    Raises:
        UserError: no row is valid, or `on_bad_row` doesn't allow skipping the invalid rows.
    """
    path = table.name
    contents = ("rows", "bad_rows", "odd_answers", "caseless_texts", PromptIndex._fields)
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
        image_paths = arrays["image_paths"].tobytes()
        stamp = stamp_of_files(image_paths)
        bad_rows = read_bad_rows(arrays, drops_long_rows)
        # A download that has stopped an earlier run is tried again.
        has_stopped = reader.fetch_images and bad_rows.stop_run(on_bad_row)
        if stamp == arrays["image_stamp"] and (is_fresh or not has_stopped):
            break
        key = key, stamp
    warn_of_unused_keys(arrays["unused_keys"].tolist(), path)
    rows = arrays["rows"]
    dropped = describe_dropped(arrays["long_rows"]) if drops_long_rows else ""
    if bad_rows.stop_run(on_bad_row):
        raise bad_rows.error(on_bad_row)
    if not len(rows):
        raise UserError(f"{path} has no usable rows. {bad_rows.first or dropped}".rstrip())
    if dropped:
        log.warning(f"{path}: {dropped}.")
    if bad_rows.problems:
        bad_rows.warn(path)
    if count := int(arrays["num_duplicates"]):
        log.info(
            f"{path}: {count:,} duplicate rows dropped (same question and answer as another row)."
        )
    warn_of_odd_answers(table, reader, arrays["odd_answers"], len(rows))
    has_answers = not reader.is_supervised and all(x.answer for x in reader.layout.variants)
    if has_answers and (count := (arrays["answers"] == np.uint64(text_hash(""))).sum()):
        log.warning(
            f"{path}: {count:,} of {len(rows):,} prompts have no reference answer. They are kept, "
            "since some rewards don't need one."
        )
    noun = "prompt" if len(rows) == 1 else "prompts"
    log.info(f"{path}: {len(rows):,} {noun}; {reader.layout.description()}.")
    index = PromptIndex(*(arrays[name] for name in PromptIndex._fields))
    return TableScan(rows, index, bool(arrays["has_images"]), bool(bad_rows.problems))


def read_bad_rows(arrays: dict[str, Array], drops_long_rows: bool) -> BadRows:
    """Returns the invalid rows of a scan. They include the long rows, unless those are dropped."""
    long_rows = [] if drops_long_rows else arrays["long_rows"].tolist()
    problems = [*json.loads(arrays["bad_rows"].tobytes()), *long_rows]
    first = str(arrays["first_error"]) or "".join(long_rows[:1])
    return BadRows(
        problems, first, len(problems) + len(arrays["rows"]) + int(arrays["num_duplicates"])
    )


def describe_dropped(long_rows: Array) -> str:
    if not len(long_rows):
        return ""
    return f"{len(long_rows):,} rows dropped for being too long. First: {long_rows[0]}"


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
        self.errors: dict[int, str] = {}  # messages by row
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
                self.errors[i] = str(problem)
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

    - `bad_rows`: a JSON list with a short message for each invalid row.
    - `first_error`: a detailed message about the first of them.
    - `num_duplicates`: the number of rows with the same question and answer as an earlier one.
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
    first, is_equal, is_disputed = find_repeats(table, reader, rows, index, added)
    is_new = first == np.arange(len(rows))
    # These rows are invalid: they repeat an id, or repeat a question with a different answer.
    is_repeat = ~is_new & ~is_equal
    errors = dict.fromkeys(rows[is_repeat].tolist(), "repeats the id of an earlier row")
    # No copy of such a question is kept, since the first answer may be the wrong one.
    errors |= dict.fromkeys(rows[is_disputed].tolist(), "its question has conflicting answers")
    errors |= found.errors
    if is_repeat.any():
        repeat = int(rows[is_repeat][0])
        original = int(rows[first[is_repeat][0]])
        errors[repeat] = found.errors[repeat] = describe_repeat(table, reader, repeat, original)
    problems = {row: f"{table.location(row)}: {errors[row]}" for row in sorted(errors)}
    is_new &= ~is_disputed
    paths = b"".join(os.fsencode(path) + b"\0" for path in found.image_paths)
    is_odd = found.kinds.odd_mask(index.answers, may_be_labels=not reader.searches_answers)
    return index.at(is_new)._asdict() | {
        "rows": rows[is_new],
        "odd_answers": rows[is_new & is_odd],
        "bad_rows": np.frombuffer(json.dumps([*problems.values()]).encode(), np.uint8),
        "first_error": np.array(problems[min(found.errors)] if found.errors else ""),
        "num_duplicates": np.array((is_equal & ~is_disputed).sum()),
        "long_rows": np.array(found.long_rows, str),
        "has_images": np.array(found.has_images),
        "unused_keys": np.array(sorted(found.keys), str),
        "image_paths": np.frombuffer(paths, np.uint8),
        "image_stamp": np.array(stamp_of_files(paths)),
    }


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
) -> tuple[Array, Array, Array]:
    """Finds the prompts that repeat the question or the id of an earlier prompt.

    Returns three [P] arrays: the index of the first prompt with the same question or id, whether a
    row merely duplicates an earlier question and answer, and whether its question has conflicting
    answers. If an environment reads the rows, the second is always False, since a duplicate may be
    meant as another episode.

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
    is_disputed = np.isin(same_question, same_question[is_repeat & ~is_equal])
    return np.minimum(same_question, same_id), is_equal, is_disputed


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
        None if this shortcut does not apply: a row is invalid, or has more than an answer and a
        question that is a text or a plain chat.
    """
    if not has_only_questions_and_answers(reader) or REPEAT in batch.schema.names:
        return None
    if not is_within_limits(batch):
        return None
    columns = reader.layout.variants[0]
    cells, answer_cells = read_cells(batch, (columns.chat, columns.answer or ""))
    if has_long_cell(cells) or has_long_cell(answer_cells):
        return None
    try:
        answers = [parse_answer_cell(cell, columns.answer_format) for cell in answer_cells]
        questions = [*map(read_plain_question, cells)]
        texts = [text.encode() for _, text in questions]
    except LookupError, TypeError, ValueError:
        # This also catches InvalidRow, which is a ValueError.
        return None
    answer_hashes = {answer: text_hash(answer) for answer in answers}
    kinds.add(answer_hashes)
    keys = np.array([*map(row_key, texts)], np.uint64)
    hashes = np.array([answer_hashes[answer] for answer in answers], np.uint64)
    text_keys = np.array([question_key(turns, text) for turns, text in questions], np.uint64)
    return PromptIndex(keys, keys, hashes, np.array([*map(len, texts)]), text_keys)


def question_key(turns: Turns | None, text: str) -> int:
    """Returns `Prompt.text_key`, which leaves out the system message of a chat."""
    is_dialog = turns is not None and len(turns) > 1
    return Prompt("", text, "", turns=turns).text_key if is_dialog else text_key(text)


def has_only_questions_and_answers(reader: RowReader) -> bool:
    """Returns whether one question column and one answer column determine a prompt's hashes."""
    columns, *others = reader.layout.variants
    if others or reader.needs_row or reader.is_supervised or reader.has_declared_lists:
        return False
    if columns.answer is None or len(columns.question) != 1 or columns.chat == REQUEST_CHAT:
        return False
    more = (columns.id, columns.tolerance, columns.options, columns.system, columns.is_raw)
    return not any((*more, columns.tools, columns.template_arguments, columns.image))


def has_long_cell(cells: list[Any]) -> bool:
    """Returns whether any cell exceeds the limits for a text. Checking all at once is faster."""
    return bool(find_excess(cells, TEXT)) and any(find_excess(cell, TEXT) for cell in cells)


def read_plain_question(cell: Any) -> tuple[Turns | None, str]:
    """Like `read_question`, but raises a TypeError for a chat that may have images or calls."""
    if isinstance(cell, str) and not cell.lstrip().startswith("["):
        return None, to_text(cell)
    if is_chat(cell) and not is_plain_chat(cell):
        raise TypeError("The chat needs the full row reader.")
    return read_question(cell)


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
