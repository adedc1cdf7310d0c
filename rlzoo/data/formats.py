"""Detects the format of a data file, and reads its rows as Arrow batches.

Each row of a JSON file is stored as JSON text, in one string cell. Other JSON readers change values
in a column of mixed types: pi loses its last digits, and dates become timestamps.
"""

import csv
import io
import json
import re
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from itertools import chain, islice, pairwise
from operator import itemgetter
from pathlib import Path
from typing import IO, Any, NamedTuple
from zipfile import ZipFile

import fsspec
import numpy as np
import pyarrow
import pyarrow.compute
import pyarrow.csv
import pyarrow.feather
import pyarrow.parquet

from rlzoo.data.json_text import MARKING, array_elements, line_blocks
from rlzoo.errors import UserError
from rlzoo.utils.input_limits import DOCUMENT, ROW, TEXT, OverLimit

COMPRESSED = {  # magic bytes -> fsspec's name of the compression
    b"\x1f\x8b": "gzip",
    b"BZh": "bz2",
    b"\xfd7zXZ\0": "xz",
    b"\x28\xb5\x2f\xfd": "zstd",
    b"PK\x03\x04": "zip",
}
# File types that are not tables. Maps a regex for a file's first bytes to the text of the error
# message: what the file is, and what to do.
NO_TABLES = {
    rb"%PDF": "a PDF document. Copy its table into a CSV file",
    rb"\s*<(?:!doctype|html|table|\?xml)": "a web page or XML. Download the data, or convert it",
    rb"version https://git-lfs": "a Git LFS pointer. Download the file with git lfs pull",
    rb"\xd0\xcf\x11\xe0": "an old Excel sheet. Save it as CSV in UTF-8",
    rb"SQLite format|<stata|(?:RDX.\n)?X\n\0|\x93NUMPY|\x80[\2-\5]": (
        "a database or a Python, R or Stata data file. Save its table as CSV or Parquet"
    ),
    rb".{257}ustar": "a tar archive. Unpack it with tar xf",
}
# Arrow reads a CSV file in blocks of this many bytes. It cannot read a row that is longer than a
# block.
CSV_BLOCK = 2**24
# The header line of a CSV file may have at most this many characters of column names.
MAX_HEADER = 2**20
# A Parquet file is read in batches of at most this many rows.
BATCH_ROWS = 4096
# Batches have fewer rows if they would exceed this many bytes, as with embedded images.
BATCH_BYTES = 2**25
# JSON and text files are read in blocks of this many characters.
BLOCK = 2**22
# A text file is read into a table with a single column of this name, with one prompt per line.
PROMPT = "prompt"
# A JSON file is read into a table with a single column of this name. Each cell holds one unparsed
# line.
JSON = "\0json"
QUESTIONS = "problem question query prompt input instruction question_stem question.stem".split()
ANSWERS = (
    "answer",
    "final_answer",
    "expected_answer",
    "reference_answer",
    "ground_truth",
    "gt",
    "gold",
    "target",
    "reward_model.ground_truth",  # verl's format
    "reward_spec.ground_truth",  # SkyRL's format
)
CHOICE_ANSWERS = (
    *ANSWERS,
    "answerkey",
    "answer_key",
    "correct_answer",
    "correct answer",
    "correct_option",
    "correct",
    "label",
    "cop",
)
NAMES = {*QUESTIONS, *CHOICE_ANSWERS, "solution"}


class Content(NamedTuple):
    """The format, encoding and compression of a file, as detected from its bytes."""

    kind: str  # "jsonl", "csv", "parquet", "arrow", or "text" with a prompt on each line
    encoding: str  # the text encoding, such as "utf-8"
    packing: str | None  # fsspec's name of the compression; None if uncompressed


def open_file(path: Path, packing: str | None) -> IO[bytes]:
    """Opens a file for binary reading, and decompresses it if `packing` is set."""
    if packing is None:
        return path.open("rb")
    # `fsspec.open` would read the name as a URL or a pattern.
    file = fsspec.core.OpenFile(fsspec.filesystem("file"), str(path), "rb", compression=packing)
    return file.open()  # type: ignore[no-any-return]


def detect_content(path: Path, expected: str = "auto") -> Content:
    """Detects the format, encoding and compression of a file from its first bytes.

    Args:
        expected: the value of `data.file_format`.

    Raises:
        UserError: the format is not the expected one, or holds no table.
    """
    with path.open("rb") as file:
        head = file.read(512)
    if not head:
        raise UserError(f"{path} is empty.")
    packing = next((name for magic, name in COMPRESSED.items() if head.startswith(magic)), None)
    if packing:
        if packing == "zip" and len(names := ZipFile(path).namelist()) != 1:
            raise UserError(
                f"{path} is an Excel sheet or a zip archive of {len(names)} files. Save the sheet"
                " as CSV in UTF-8, or unpack the archive."
            )
        with open_file(path, packing) as unpacked:
            head = unpacked.read(512)
    encoding = json.detect_encoding(head)
    kind = detect_kind(path, head, encoding)
    if expected not in ("auto", kind):
        # `data.file_format` may override the detected format only among JSON, CSV and plain text,
        # since any text file could be in any of these formats.
        if not {expected, kind} <= {"jsonl", "csv", "text"}:
            raise UserError(
                f"{path} is {kind}, but data.file_format={expected}. Set data.file_format=auto."
            )
        kind = expected
    return Content(kind, encoding, packing)


def detect_kind(path: Path, head: bytes, encoding: str) -> str:
    """Returns the format, such as "csv", of a file whose content begins with `head`."""
    for pattern, description in NO_TABLES.items():
        if re.match(pattern, head, re.IGNORECASE | re.DOTALL):
            raise UserError(f"{path} is {description}.")
    if head.startswith(b"PAR1"):
        return "parquet"
    if head.startswith((b"ARROW1", b"FEA1", b"\xff\xff\xff\xff")):
        return "arrow"
    start = head.decode(encoding, errors="ignore").lstrip()
    is_text = ".txt" in map(str.lower, path.suffixes)
    # A prompt may begin with a bracket too, as in [INST].
    is_prompt = is_text and re.match(r"[\[{]\w", start)
    if (JSON_START.match(start) and not is_prompt) or not start:
        return "jsonl"
    return "text" if is_text and not is_table(start) else "csv"


def is_table(text: str) -> bool:
    """Returns whether the first lines of a .txt file look like CSV.

    They do if the header is no sentence, and either has a usual name of a question column or as
    many separators as every other line.
    """
    lines = [line for line in text.splitlines()[:20] if line.strip()]
    separator, names, _ = find_header(lines)
    # Skip the last line, which may be cut off.
    counts = {line.count(separator) for line in lines[:-1]}
    is_even = len(names) > 1 and len(lines) > 2 and len(counts) == 1
    if len({name.lower() for name in names} & NAMES) > 1:
        return True
    is_sentence = any(" " in name and name.endswith((".", "?", "!")) for name in names[-1:])
    return not is_sentence and (is_even or any(name.lower() in QUESTIONS for name in names))


@contextmanager
def read_batches(path: Path, content: Content) -> Iterator[pyarrow.RecordBatchReader]:
    """Opens a file as a stream of Arrow batches.

    Reading raises an OverLimit at a row that is too large even to skip.
    """
    if content.kind == "csv":
        yield read_csv(path, content).to_reader()
        return
    with open_file(path, content.packing) as file:
        yield open_batches(file, content)


def open_batches(file: IO[bytes], content: Content) -> pyarrow.RecordBatchReader:
    if content.kind == "parquet":
        # Without `buffer_size`, Arrow would load a whole row group into memory.
        table = pyarrow.parquet.ParquetFile(file, buffer_size=2**20)
        groups = map(table.metadata.row_group, range(table.num_row_groups))
        size = max(1, sum(group.total_byte_size for group in groups))
        num_rows = max(1, min(BATCH_ROWS, BATCH_BYTES * table.metadata.num_rows // size))
        batches = table.iter_batches(num_rows)
        return pyarrow.RecordBatchReader.from_batches(table.schema_arrow, batches)
    if content.kind == "arrow":
        if file.read(4) == b"\xff" * 4:
            file.seek(0)
            return pyarrow.ipc.open_stream(file)
        return pyarrow.feather.read_table(file).to_reader()
    text = io.TextIOWrapper(file, content.encoding)
    blocks = iter(partial(text.read, BLOCK), "")
    if content.kind == "text":
        schema = pyarrow.schema({PROMPT: pyarrow.string()})
        return pyarrow.RecordBatchReader.from_batches(schema, map(text_batch, line_blocks(blocks)))
    return pyarrow.RecordBatchReader.from_batches(JSON_SCHEMA, map(json_batch, json_lines(blocks)))


def text_column(texts: Sequence[str | None]) -> pyarrow.Array:
    # A builder avoids `pyarrow.array`, which would import pandas.
    builder = pyarrow.lib.StringBuilder()
    builder.append_values(texts)
    return builder.finish()


def text_batch(block: bytes) -> pyarrow.RecordBatch:
    """Converts a block of text to a batch with one prompt per line. Blank lines become null."""
    lines = block.decode().removesuffix("\n").split("\n")
    return pyarrow.record_batch([text_column([x if x.strip() else None for x in lines])], [PROMPT])


# Functions that read JSON files

JSON_SCHEMA = pyarrow.schema({JSON: pyarrow.string()})
# Matches the opening bracket of JSON, which may follow comment lines or a Markdown code fence.
JSON_START = re.compile(r"(?:\s*(?://|#|```).*\n)*\s*[\[{]")
FILLED = re.compile(rb"\S")


def json_batch(block: bytes) -> pyarrow.RecordBatch:
    """Converts a block of JSON lines to a batch with one cell per line, including the newline."""
    ends = np.flatnonzero(np.frombuffer(block, np.uint8)[:-1] == ord("\n")) + 1
    offsets = np.concatenate([[0], ends, [len(block)]]).astype(np.int32)
    buffers = [None, pyarrow.py_buffer(offsets), pyarrow.py_buffer(block)]
    lines = pyarrow.Array.from_buffers(pyarrow.string(), len(offsets) - 1, buffers)
    return pyarrow.record_batch([lines], JSON_SCHEMA)


def json_buffer(batch: pyarrow.RecordBatch) -> pyarrow.Buffer:
    """Returns the JSON lines of a batch as one buffer.

    The buffer is cut at the batch's end, since Arrow may have padded it with later lines.
    """
    _, offsets, lines = batch[JSON].buffers()
    return lines[: int(np.frombuffer(offsets, np.int32, len(batch) + 1)[-1])]


def json_lines(texts: Iterator[str]) -> Iterator[bytes]:
    """Converts a JSON file of any layout to blocks of JSON Lines, with one row per line."""
    head = next(texts, "")
    start = JSON_START.match(head)
    if start and start[0].endswith("["):
        return joined_lines(array_elements(chain(filter(None, [head[start.end() :]]), texts)))
    blocks = line_blocks(chain([head], texts))
    first_blocks = [*islice(blocks, 2)]
    if has_object_lines(first_blocks):
        return chain(first_blocks, blocks)
    return joined_lines(document_rows(read_document(chain(first_blocks, blocks))))


def has_object_lines(blocks: Sequence[bytes]) -> bool:
    """Returns whether a file has several lines and the first line is a JSON object."""
    first = FILLED.search(blocks[0]) if blocks else None
    if first is None or first[0] != b"{":
        return False
    end = blocks[0].find(b"\n", first.start()) + 1
    has_more = FILLED.search(blocks[0], end) or any(map(FILLED.search, blocks[1:]))
    return bool(end and has_more) and blocks[0][:end].rstrip().endswith(b"}")


def joined_lines(rows: Iterable[str]) -> Iterator[bytes]:
    """Joins rows into blocks of about BLOCK characters, with one row per line."""
    lines = []
    size = 0
    for row in rows:
        lines.append(row.encode())
        size += len(row)
        if size >= BLOCK:
            yield b"\n".join([*lines, b""])
            lines = []
            size = 0
    if lines:
        yield b"\n".join([*lines, b""])


def read_document(blocks: Iterable[bytes]) -> str:
    """Reads a whole JSON file into memory, for files that are neither an array nor JSON Lines."""
    content = bytearray()
    for block in blocks:
        if excess := DOCUMENT.excess(size=len(content) + len(block)):
            raise OverLimit(
                f"from line 1: {excess.description}, and the file is not in JSON Lines format"
            )
        content += block
    return content.decode()


def document_rows(text: str) -> Iterable[str]:
    """Splits a JSON document into rows, each as its original text on a single line.

    The document holds either a sequence of multi-line objects, or a single object, which is one row
    or a whole table.

    Raises:
        ValueError: a closing bracket has no opening one, or the object contains several tables.
    """
    if start := JSON_START.match(text):
        text = text[start.end() - 1 :].rstrip("` \r\n\t")
        blocks = (text[i : i + BLOCK] for i in range(0, len(text), BLOCK))
        with suppress(json.JSONDecodeError):
            rows = [*array_elements(chain(blocks, ["]"]))]
            return (table_lines(text) if len(rows) == 1 else []) or rows
    # The text is not valid JSON as a whole. Treat each line as a row; some will be invalid.
    return text.removesuffix("\n").split("\n")


def table_lines(text: str) -> list[str]:
    """Returns the rows of a JSON object that holds a table, as one JSON line each.

    The result is empty if the object is not a table, or is nested too deeply to parse.
    """
    try:
        # First check whether the JSON holds a table at all. This parse is faster, because it does
        # not convert numbers.
        if not table_rows(json.loads(text, parse_int=len, parse_float=len)):
            return []
        texts = [*map(json.dumps, table_rows(MARKING.decode(text)))]
    except RecursionError:
        return []
    return [re.sub(r'"\\u0000(.*?)"', r"\1", text) for text in texts]


def table_rows(table: dict[str, Any]) -> list[dict[str, Any]]:
    """Converts a table that is stored as one JSON object, as pandas writes it, to a list of rows.

    Returns [] if the object is not a table.
    """

    def has_question(row: Any) -> bool:
        names = {name.lower() for name in row} if isinstance(row, dict) else set()
        # `input` counts only beside an answer, since the test cases of coding tasks have it too.
        if names.isdisjoint(ANSWERS):
            names.discard("input")
        return not names.isdisjoint((*QUESTIONS, "messages", "conversations"))

    # pandas' orient="split", with or without its index
    is_split = table.keys() >= {"columns", "data"} and not has_question(table)
    if is_split and isinstance(table["data"], list) and all(type(x) is list for x in table["data"]):
        return [dict(zip(table["columns"], row, strict=True)) for row in table["data"]]
    lists = {name: cells for name, cells in table.items() if isinstance(cells, list) and cells}
    tables = [name for name, rows in lists.items() if has_question(rows[0])]
    # The rows are a list under one key, as in {"data": [{...}, ...]} and pandas' orient="table".
    if tables and not has_question(table):
        if len(tables) > 1:
            raise ValueError(
                f"it contains several tables ({', '.join(tables)}); save each one as a separate "
                "file"
            )
        return lists[tables[0]]
    if all(map(has_question, table.values())):  # pandas' orient="index"
        return [*table.values()]
    # Handle a table stored by column: {"question": {"0": ...}} or {"question": [...]}. A value that
    # is a list of dicts is a chat, and does not count as a column.
    columns = [dict(enumerate(c)) if isinstance(c, list) else c for c in table.values()]
    labels = [*columns[0]] if isinstance(columns[0], dict) else []
    is_table = (has_question(table) and len(labels) > 1) or all(str(x).isdigit() for x in labels)
    is_chat = any(isinstance(cells[0], dict) for cells in lists.values())
    is_even = all(isinstance(c, dict) and [*c] == labels for c in columns)
    if is_chat or not is_table or not is_even:
        return []
    return [{name: cells[x] for name, cells in zip(table, columns, strict=True)} for x in labels]


# Functions that read CSV files

# Matches a thousands separator: a dot or a space, including no-break and thin spaces.
_THOUSANDS = r"[.\s\x{a0}\x{2009}\x{202f}]"
# Matches a number with an optional decimal comma, such as 1.209.600,50.
_COMMA_NUMBER = rf"^[+-]?([0-9]{{1,3}}({_THOUSANDS}[0-9]{{3}})+|[0-9]+)(,[0-9]+)?$"
# Matches a number such as 1,5 or 1.209.600, which shows that its column uses decimal commas. It
# does not match 1,209, whose comma could be a thousands separator.
_DECIMAL_COMMA = r",([0-9]{1,2}|[0-9]{4,})$|\.[0-9]{3}(\.|,)"
# Matches numbers such as "0,125", "1209,500" and "1 209,500". The digits before the comma show that
# it is a decimal comma, not a thousands separator.
_NO_FIRST_GROUP = r"^[+-]?0[0-9]*,|[0-9]{4},|[^0-9+-][0-9]{3},"


def read_csv(path: Path, content: Content) -> pyarrow.Table:
    """Reads a CSV file into a table of strings, with null for empty cells.

    Unnamed columns are dropped. They come from the index that pandas writes, or from the trailing
    separator that some spreadsheets add to each line.
    """
    with open_file(path, content.packing) as file:
        separator, names, num_lines = find_header(first_lines(file, content))
    if len(names) > TEXT.values or sum(map(len, names)) > MAX_HEADER:
        raise OverLimit(f"line {num_lines}: is too long to be a header row")
    names = [name or f"unnamed {i}" for i, name in enumerate(names)]
    try:
        with open_file(path, content.packing) as file:
            table = read_short_rows(file, content, separator, names, num_lines)
    except pyarrow.ArrowInvalid as error:
        # Arrow has no exception class for a row longer than a block; its message says "straddles".
        if "straddl" not in str(error):
            raise
        with open_file(path, content.packing) as file:
            table = read_long_rows(file, content, separator, names, num_lines)
    table = table.select([i for i, name in enumerate(names) if name != f"unnamed {i}"])
    return convert_commas(table) if separator == ";" else table


def first_lines(file: IO[bytes], content: Content) -> list[str]:
    """Reads the first lines of a CSV file, to detect its layout. The last line may be cut off."""
    start = io.TextIOWrapper(file, content.encoding, newline="")
    lines: list[str] = []
    room = CSV_BLOCK
    while room and len(lines) < 100 and (line := start.readline(room)):
        lines.append(line)
        room -= len(line)
    return lines


def read_short_rows(
    file: IO[bytes], content: Content, separator: str, names: list[str], num_skipped: int
) -> pyarrow.Table:
    """Reads a CSV file with Arrow, which is fast but fails on a row longer than CSV_BLOCK."""
    return pyarrow.csv.read_csv(
        file,
        pyarrow.csv.ReadOptions(
            column_names=names,
            skip_rows=num_skipped,
            block_size=CSV_BLOCK,
            encoding=content.encoding,
        ),
        pyarrow.csv.ParseOptions(
            delimiter=separator,
            newlines_in_values=True,
            invalid_row_handler=lambda row: "error" if row.text.strip("` ") else "skip",
        ),
        pyarrow.csv.ConvertOptions(
            column_types=dict.fromkeys(names, pyarrow.string()),
            strings_can_be_null=True,
            null_values=[""],
        ),
    )


def read_long_rows(
    file: IO[bytes], content: Content, separator: str, names: list[str], num_skipped: int
) -> pyarrow.Table:
    """Reads a CSV file with Python's csv module, which handles rows too long for Arrow.

    A row over the size limit raises an error that gives its number.
    """
    text = io.TextIOWrapper(file, content.encoding, newline="")
    rows: list[list[str]] = []
    size = 0  # characters of the current row read so far

    def lines() -> Iterator[str]:
        nonlocal size
        for line in islice(iter(partial(text.readline, ROW.size + 1), ""), num_skipped, None):
            size += len(line)
            is_unquoted = size == len(line) and '"' not in line
            if excess := ROW.excess(values=line.count(separator) * is_unquoted, size=size):
                raise OverLimit.at(f"row {len(rows) + 1}", excess)
            yield line

    try:
        for row in csv.reader(lines(), delimiter=separator, strict=True):
            size = 0
            if len(row) == len(names):
                rows.append(row)
            elif len(row) > 1 or "".join(row).strip("` "):
                raise csv.Error(f"expected {len(names)} columns, got {len(row)}")
    except csv.Error as error:
        raise ValueError(f"row {len(rows) + 1}: {error}") from error
    cells = ([row[i] or None for row in rows] for i in range(len(names)))
    return pyarrow.table([pyarrow.array(column, pyarrow.string()) for column in cells], names=names)


csv.field_size_limit(ROW.size)


def find_header(lines: Sequence[str]) -> tuple[str, list[str], int]:
    """Returns a CSV file's separator, its column names, and the number of lines before the data.

    Title lines above the header are skipped. A line is a title if only its first cell is filled, or
    if a later line contains two of the usual column names.
    """
    results = []
    for separator in ",\t;|":
        reader = csv.reader(lines, delimiter=separator)
        stripped = (([cell.strip() for cell in row], reader.line_num) for row in reader)
        rows = [(row, line) for row, line in stripped if any(row) and row[0][:4] != "sep="]
        known = [len({cell.lower() for cell in row} & NAMES) for row, _ in rows]
        index = [i for i, count in enumerate(known) if count > 1 or (count and i == 0)]
        for i, ((row, _), (below, _)) in enumerate(pairwise(rows)):
            index += [i] * (any(row[1:]) and len(row) <= len(below))
        (names, line), (below, next_line) = [*rows[[*index, 0][0] :], ([], 1), ([], 1)][:2]
        # Skip the line of dashes below the header of a Markdown table.
        if below and {*"".join(below)} <= {*"-: "}:
            line = next_line
        elif not any(below[len(names) :]):
            # The data rows may end with a trailing separator that the header lacks.
            names = names + [""] * (len(below) - len(names))
        elif len(below) == len(names) + 1 and separator == "\t":
            # R writes a first column of row numbers, and gives it no name in the header.
            names = ["", *names]
        num_known = len({name.lower() for name in names} & NAMES)
        results.append(((num_known, len(names) > 1, -line), separator, names, line))
    return max(results, key=itemgetter(0))[1:]


def convert_commas(table: pyarrow.Table) -> pyarrow.Table:
    """Rewrites 1.209.600,50 as 1209600.50 in columns of numbers with decimal commas."""
    decimal_comma = f"{_DECIMAL_COMMA}|{_NO_FIRST_GROUP}"
    for i, name in enumerate(table.column_names):
        # Trim the cells, since a space may follow each separator.
        column = pyarrow.compute.utf8_trim_whitespace(table[i])
        numbers = column.drop_null()
        is_number = pyarrow.compute.match_substring_regex(numbers, _COMMA_NUMBER)
        has_comma = pyarrow.compute.match_substring_regex(numbers, decimal_comma)
        if pyarrow.compute.all(is_number).as_py() and pyarrow.compute.any(has_comma).as_py():
            digits = pyarrow.compute.replace_substring_regex(column, _THOUSANDS, "")
            table = table.set_column(i, name, pyarrow.compute.replace_substring(digits, ",", "."))
    return table
