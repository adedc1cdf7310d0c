"""Detects the format of a data file, and reads its rows as Arrow batches.

Each row of a JSON file is stored as JSON text, in one string cell. Other JSON readers change values
in a column of mixed types: pi loses its last digits, and dates become timestamps.
"""

import csv
import io
import json
import re
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from contextlib import contextmanager
from itertools import chain, compress, islice, pairwise
from operator import itemgetter
from pathlib import Path
from typing import IO, Any, NamedTuple
from zipfile import ZipFile

import fsspec
import numpy as np
import pyarrow
import pyarrow.feather
import pyarrow.json
import pyarrow.parquet

from rlzoo.data.decimal_commas import convert_commas
from rlzoo.errors import UserError
from rlzoo.utils.input_limits import LINE, ROW, OverLimit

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
# A Parquet file is read in batches of at most this many rows.
BATCH_ROWS = 4096
# Batches have fewer rows if they would exceed this many bytes, as with embedded images.
BATCH_BYTES = 2**25
# JSON, CSV and text files are read in blocks of about this many characters.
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
    # The column names that the settings ask for. They help to find the header of a CSV file.
    columns: tuple[str, ...] = ()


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
    if path.suffix.lower() in (".yaml", ".yml"):
        raise UserError(f"{path} is a YAML file. Save its rows as JSON, JSON Lines or CSV.")
    return "text" if is_text and not is_table(start) else "csv"


def is_table(text: str) -> bool:
    """Returns whether the first lines of a .txt file look like CSV.

    They do if the header is no sentence, and either has a usual name of a question column or as
    many separators as every other line.
    """
    lines = [line for line in text.splitlines()[:20] if line.strip()]
    separator, names, *_ = find_header(lines)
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
    head = text.read(BLOCK)
    if content.kind == "text":
        schema = pyarrow.schema({PROMPT: pyarrow.string()})
        batches = map(text_batch, line_blocks(head, text))
        return pyarrow.RecordBatchReader.from_batches(schema, batches)
    blocks, unit = json_lines(head, text)
    schema = JSON_SCHEMA.with_metadata({UNIT: unit})
    return pyarrow.RecordBatchReader.from_batches(schema, map(json_batch, blocks))


def line_blocks(head: str, text: IO[str]) -> Iterator[bytes]:
    """Yields a file's text in UTF-8 blocks of whole lines. `head` has been read from it already.

    Raises:
        OverLimit: a line is too long even to skip.
    """
    num_lines = 0
    while head:
        num_lines += head.count("\n")
        rest = text.readline(LINE.size + 1)
        if excess := LINE.excess(size=len(rest)):
            raise OverLimit.at(f"line {num_lines + 1}", excess)
        yield (head + rest).encode()
        num_lines += 1
        head = text.read(BLOCK)


def in_blocks[T](rows: Iterable[T], size_of: Callable[[T], int]) -> Iterator[list[T]]:
    """Groups rows into lists of about BLOCK characters."""
    block = []
    size = 0
    for row in rows:
        block.append(row)
        size += size_of(row)
        if size >= BLOCK:
            yield block
            block = []
            size = 0
    if block:
        yield block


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
# Matches the commas and white space between two JSON values.
GAP = re.compile(r"[\s,]*")
# This decoder keeps each number as its original text, prefixed by a null character.
MARKING = json.JSONDecoder(
    parse_float="\0{}".format, parse_int="\0{}".format, parse_constant="\0{}".format
)
# This key of a schema's metadata holds the word for a row in messages: "line" or "row".
UNIT = b"rlzoo_unit"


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


def json_columns(batch: pyarrow.RecordBatch, names: Iterable[str]) -> pyarrow.Table:
    """Quickly parses only the given columns of a batch of JSON lines.

    Raises:
        ArrowInvalid: a line is invalid, or one of these cells is not a string.
    """
    lines = json_buffer(batch)
    schema = pyarrow.schema(dict.fromkeys(names, pyarrow.string()))
    return pyarrow.json.read_json(
        pyarrow.BufferReader(lines),
        pyarrow.json.ReadOptions(block_size=len(lines) + 1),
        pyarrow.json.ParseOptions(schema, unexpected_field_behavior="ignore"),
    )


def json_lines(head: str, text: IO[str]) -> tuple[Iterator[bytes], str]:
    """Converts a JSON file to blocks of JSON Lines. Any other layout has to fit in memory.

    Returns the blocks, and the word for a row in messages: "line" or "row".
    """
    start = JSON_START.match(head)
    if start and start[0].endswith("["):
        return joined_lines(array_rows(head + text.read(), start.end())), "row"
    blocks = line_blocks(head, text)
    first_blocks = [*islice(blocks, 2)]
    if not start or has_object_lines(first_blocks):
        return chain(first_blocks, blocks), "line"
    content = b"".join(chain(first_blocks, blocks)).decode()
    try:
        rows = object_rows(content, start.end() - 1)
    except json.JSONDecodeError:
        # Unless the objects span several lines, the file is JSON Lines with some invalid rows.
        if content.startswith("\n", start.end()):
            raise
        return joined_lines(content.removesuffix("\n").split("\n")), "line"
    return joined_lines(rows), "line" if rows == [content.strip()] else "row"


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
    return ("\n".join([*block, ""]).encode() for block in in_blocks(rows, len))


def array_rows(text: str, start: int) -> Iterator[str]:
    """Returns the rows of a JSON array whose first element begins at `start`."""
    end = len(text.rstrip("` \n\t")) - 1
    if text[end] != "]":
        raise ValueError("the JSON array is unclosed or followed by extra text")
    return json_values(text, start, end)


def object_rows(text: str, start: int) -> list[str]:
    """Returns the rows of a sequence of JSON objects. A single object may hold a whole table."""
    rows = [*json_values(text, start, len(text.rstrip("` \n\t")))]
    return (table_lines(rows[0]) if len(rows) == 1 else []) or rows


def json_values(text: str, position: int, end: int) -> Iterator[str]:
    """Yields the original text of each JSON value in `text[position:end]`, on a single line."""
    number = 1
    while (start := GAP.match(text, position).end()) < end:  # type: ignore[union-attr]
        try:
            _, position = MARKING.raw_decode(text, start)
        except RecursionError:
            raise OverLimit.at(f"row {number}", ROW.too_deep()) from None
        yield text[start:position].replace("\n", " ")
        number += 1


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

csv.field_size_limit(ROW.size)


def read_csv(path: Path, content: Content) -> pyarrow.Table:
    """Reads a CSV file into a table of strings, with null for empty cells.

    Unnamed columns are dropped. They come from the index that pandas writes, or from the trailing
    separator that some spreadsheets add to each line.
    """
    with open_file(path, content.packing) as file:
        text = io.TextIOWrapper(file, content.encoding, newline="")
        lines = iter(lambda: text.readline(LINE.size), "")
        head = [*islice(lines, 100)]
        header = find_header(head, content.columns)
        schema = pyarrow.schema([(name, pyarrow.string()) for name in header.names if name])
        batches = []
        rows = csv_rows(path, chain(head, lines), header)
        for block in in_blocks(rows, lambda row: sum(map(len, row))):
            columns = compress(zip(*block, strict=True), header.names)
            arrays = [text_column([cell or None for cell in cells]) for cells in columns]
            batches.append(pyarrow.record_batch(arrays, schema))
    table = pyarrow.Table.from_batches(batches, schema)
    # Programs that write decimal commas don't use commas as separators.
    return table if header.separator == "," else convert_commas(table, header.separator, path)


class Header(NamedTuple):
    """The layout of a CSV file, as detected from its first lines."""

    separator: str
    names: list[str]  # the column names; "" for an unnamed column
    num_lines: int  # the number of lines before the data
    has_spaces: bool  # whether a space follows each separator


def csv_rows(path: Path, lines: Iterable[str], header: Header) -> Iterator[list[str]]:
    """Yields the rows below the header. A repeated header, as in joined files, is an empty row.

    Arrow's reader is not used, since it reads all rows after an unclosed quote as one cell.
    """
    separator, names, num_lines, has_spaces = header
    reader = csv.reader(lines, delimiter=separator, skipinitialspace=has_spaces, strict=True)
    known = {*names}
    line = 1
    try:
        for row in reader:
            is_blank = len(row) != len(names) and len(row) < 2 and not "".join(row).strip("` ")
            if reader.line_num <= num_lines or is_blank:
                pass
            elif len(row) != len(names):
                raise csv.Error(f"the header has {len(names)} cells, but this row has {len(row)}")
            elif row[-1].strip() in known and is_header(row, names, f"{path}, line {line}"):
                yield [""] * len(names)
            else:
                yield row
            line = reader.line_num + 1
    except csv.Error as error:
        raise UserError(
            f"{path}, line {line}: {error}. Enclose a cell in double quotes if it contains "
            f"{separator!r} or a quote. Double each quote inside it, and put no space outside the "
            "quotes."
        ) from error


def is_header(row: list[str], names: list[str], location: str) -> bool:
    """Returns whether a row repeats the header, and raises a UserError if its order differs."""
    cells = [cell.strip('\ufeff" ') for cell in row]
    if cells != names and sorted(cells) == sorted(names):
        raise UserError(
            f"{location}: a second header has the columns in a different order. Save the rows "
            "from there on as a separate file, and list both files in data.path."
        )
    return cells == names


def find_header(lines: Sequence[str], columns: Collection[str] = ()) -> Header:
    """Finds a CSV file's separator and column names.

    Title lines above the header are skipped. A line is a title if only its first cell is filled, or
    if a later line contains two of the usual column names, or one of `columns`.
    """

    def count_names(row: list[str]) -> int:
        return len({cell.lower() for cell in row} & NAMES) + 2 * len({*row} & {*columns})

    results = []
    for separator in ",\t;|":
        reader = csv.reader(lines, delimiter=separator, skipinitialspace=True)
        stripped = (([cell.strip() for cell in row], reader.line_num) for row in reader)
        rows = [(row, line) for row, line in stripped if any(row) and row[0][:4] != "sep="]
        known = [count_names(row) for row, _ in rows]
        index = [i for i, count in enumerate(known) if count > 1 or (count and i == 0)]
        for i, ((row, _), (below, _)) in enumerate(pairwise(rows)):
            index += [i] * (any(row[1:]) and len(row) <= len(below))
        (names, line), (below, next_line) = [*rows[[*index, 0][0] :], ([], 1), ([], 1)][:2]
        # The cells of a Markdown table are padded with spaces too, but are not quoted.
        num_spaces = "".join(lines[line - 1 : line]).count(f"{separator} ")
        has_spaces = separator != "|" and 0 < num_spaces == len(names) - 1
        # Skip the line of dashes below the header of a Markdown table.
        if below and {*"".join(below)} <= {*"-: "}:
            line = next_line
        elif not any(below[len(names) :]):
            # The data rows may end with a trailing separator that the header lacks.
            names = names + [""] * (len(below) - len(names))
        elif len(below) == len(names) + 1 and separator == "\t":
            # R writes a first column of row numbers, and gives it no name in the header.
            names = ["", *names]
        header = Header(separator, names, line, has_spaces)
        results.append(((count_names(names), len(names) > 1, -line), header))
    return max(results, key=itemgetter(0))[1]
