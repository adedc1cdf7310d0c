"""Data files with the prompts or the error that `data=file` gives for each.

`python -m tests.data.file_cases` writes file_cases.md.
"""

import bz2
import gzip
import io
import json
import lzma
import re
import tarfile
import tempfile
import zipfile
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import datasets
import pandas
import pyarrow
import pyarrow.csv
import pyarrow.feather
import pyarrow.ipc
import pyarrow.parquet

from rlzoo.data.prompts import FilePrompts
from rlzoo.errors import UserError

PAGE = Path(__file__).with_suffix(".md")
ROWS = [
    {"question": "What is 1 + 1?", "answer": 2},
    {"question": "Où est-ce, ou «là»?", "answer": "1,234"},
]
READ = [("What is 1 + 1?", "2"), ("Où est-ce, ou «là»?", "1,234")]  # what a file of ROWS gives
LINES = "".join(json.dumps(row, ensure_ascii=False) + "\n" for row in ROWS)
CHAT = [{"role": "system", "content": "Be brief."}, {"role": "user", "content": "What is 1 + 1?"}]
ANSWERED = [*CHAT, {"role": "assistant", "content": "2"}]
CHAT_READ = [("system: Be brief.\n\nuser: What is 1 + 1?", "2")]
AS_TEXT = json.dumps({"m": json.dumps(CHAT), "answer": 2})
CSV = 'question,answer\nWhat is 1 + 1?,2\n"Où est-ce, ou «là»?","1,234"\n'


@dataclass
class Case:
    """One file, or several.

    Attributes:
        what: its name in the tables, as `FORMAT: VARIANT`.
        files: name -> bytes or text.
        options: settings of the source beside `file_format=auto`.
        prompts: (question, answer) of each prompt that is read; None where it is refused.
    """

    what: str
    files: dict[str, bytes | str]
    options: dict[str, Any] = field(default_factory=dict)
    prompts: list[tuple[str, str]] | None = field(default_factory=lambda: READ)
    path: str | None = None  # what data.path names; the first file, if None


def parquet(table: pyarrow.Table | list[dict]) -> bytes:
    table = pyarrow.Table.from_pylist(table) if isinstance(table, list) else table
    pyarrow.parquet.write_table(table, file := io.BytesIO())
    return file.getvalue()


def zst(text: str) -> bytes:
    sink = pyarrow.BufferOutputStream()
    with pyarrow.CompressedOutputStream(sink, "zstd") as packed:
        packed.write(text.encode())
    return sink.getvalue().to_pybytes()


def archive(kind: str, *names: str) -> bytes:
    """A zip or tar.gz archive of files with LINES."""
    file = io.BytesIO()
    if kind == "zip":
        with zipfile.ZipFile(file, "w") as packed:
            for name in names:
                packed.writestr(name, LINES)
    else:
        with tarfile.open(fileobj=file, mode="w:gz") as packed:
            for name in names:
                packed.addfile(tarfile.TarInfo(name))
    return file.getvalue()


def feather() -> bytes:
    pyarrow.feather.write_feather(pyarrow.Table.from_pylist(TEXT), file := io.BytesIO())
    return file.getvalue()


def stream() -> bytes:
    table = pyarrow.Table.from_pylist([{"question": "q", "answer": "1"}])
    with pyarrow.ipc.new_stream(file := io.BytesIO(), table.schema) as writer:
        writer.write_table(table)
    return file.getvalue()


def saved() -> dict[str, bytes | str]:
    datasets.disable_progress_bars()
    with tempfile.TemporaryDirectory() as folder:
        datasets.Dataset.from_dict({"question": ["q"], "answer": ["1"]}).save_to_disk(folder)
        return {file.name: file.read_bytes() for file in Path(folder).iterdir()}


TEXT = [{**row, "answer": str(row["answer"])} for row in ROWS]
ONE = READ[:1]
NESTED = {
    "prompt": CHAT,
    "reward_model": {"ground_truth": "2", "style": "rule"},
    "extra_info": {"answers": ["2", "two"]},
}
NARROW = pyarrow.table({"question": ["q"], "answer": pyarrow.array([0.1], pyarrow.float32())})
DATES = NARROW.set_column(1, "answer", pyarrow.array([0], pyarrow.date32()))
TWICE = pyarrow.Table.from_arrays(
    [pyarrow.array(["q"])] * 3, names=["question", "answer", "answer"]
)
FRAME = pandas.DataFrame(TEXT)
SHARDS = {
    "t-00000-of-00002.jsonl": json.dumps(ROWS[0]),
    "t-00001-of-00002.jsonl.gz": gzip.compress(json.dumps(ROWS[1]).encode()),
    "README.md": "#",
}
AUTO = {"question_column": "auto", "answer_column": "auto"}
VERL = {"question_column": "prompt", "answer_column": "reward_model.ground_truth"}
LISTED = {"answer_column": "extra_info.answers", "answer_format": "first"}

STARTS = "This film is\nYes, we saw it\nThe plot\n"
STARTED = {"question_column": "auto", "answer_column": None}
BEGUN = [(start, "") for start in STARTS.splitlines()]
TABLE = [READ[0], ("Où est-ce, ou là?", "1,234")]

GIVEN = [
    Case("JSON: one object per line", {"a.jsonl": LINES}),
    Case("JSON: a byte order mark", {"a.jsonl": LINES.encode("utf-8-sig")}),
    Case("JSON: Windows line ends and empty lines", {"a.jsonl": LINES.replace("\n", "\r\n\r\n")}),
    Case("JSON: classic Mac line ends", {"a.jsonl": LINES.replace("\n", "\r")}),
    Case("JSON: UTF-16", {"a.jsonl": LINES.encode("utf-16")}),
    Case("JSON: UTF-16 without a byte order mark", {"a.jsonl": LINES.encode("utf-16-be")}),
    Case("JSON: Latin-1", {"a.jsonl": LINES.encode("latin-1")}, prompts=None),
    Case("JSON: numbers and text in one column", {"a.jsonl": LINES}),
    Case(
        "JSON: a repeated key",
        {"a.jsonl": '{"question": "q", "answer": 1, "answer": 2}'},
        prompts=None,
    ),
    Case("JSON: several objects on a line", {"a.jsonl": LINES.replace("\n", " ")}),
    Case("JSON: a Python dict on a line", {"a.jsonl": str(ROWS[0])}, prompts=None),
    Case(
        "JSON: a null answer",
        {"a.jsonl": LINES + '{"question": "q", "answer": null}'},
        prompts=None,
    ),
    Case("JSON: repeated rows", {"a.jsonl": LINES + LINES}),
    Case(
        "JSON: a question with two answers",
        {"a.jsonl": LINES + json.dumps(ROWS[0] | {"answer": 7})},
        prompts=None,
    ),
    Case(
        "JSON: a line of 3 MB",
        {"a.jsonl": json.dumps({**ROWS[0], "more": "x" * 3_000_000})},
        prompts=ONE,
    ),
    Case("Compression: gz", {"a.jsonl.gz": gzip.compress(LINES.encode())}),
    Case("Compression: gz without the suffix .gz", {"a.jsonl": gzip.compress(LINES.encode())}),
    Case("Compression: bz2", {"a.jsonl.bz2": bz2.compress(LINES.encode())}),
    Case("Compression: xz", {"a.jsonl.xz": lzma.compress(LINES.encode())}),
    Case("Compression: zst", {"a.jsonl.zst": zst(LINES)}),
    Case("Compression: one file in a zip archive", {"a.zip": archive("zip", "a.jsonl")}),
    Case(
        "Compression: several files in a zip archive, or an Excel sheet",
        {"a.zip": archive("zip", "a.jsonl", "b.jsonl")},
        prompts=None,
    ),
    Case("Compression: a tar archive", {"a.tar.gz": archive("tar", "a.jsonl")}, prompts=None),
    Case(
        "Compression: a truncated gz file",
        {"a.jsonl.gz": gzip.compress(LINES.encode())[:-12]},
        prompts=None,
    ),
    Case("JSON: a comment above the rows", {"a.jsonl": f"// ours\n{LINES}"}),
    Case("JSON: a code fence around the rows", {"a.jsonl": f"```json\n{LINES}```\n"}),
    Case("JSON: one array of objects", {"a.json": json.dumps(ROWS, indent=2)}),
    Case("JSON: an array in a .jsonl file", {"a.jsonl": json.dumps(ROWS)}),
    Case("JSON: a truncated array", {"a.json": json.dumps(ROWS)[:-9]}, prompts=None),
    Case(
        "JSON: objects over several lines",
        {"a.json": "\n".join(json.dumps(row, indent=2) for row in ROWS)},
    ),
    Case("JSON: rows inside an object", {"a.json": json.dumps({"data": ROWS}, indent=2)}),
    Case(
        "JSON: two tables in an object",
        {"a.json": json.dumps({"train": ROWS, "test": ROWS})},
        prompts=None,
    ),
    *(
        Case(f"JSON: pandas' orient={orient}", {"a.json": FRAME.to_json(orient=orient)})
        for orient in ("columns", "index", "split", "table")
    ),
    Case("JSON: a list for each column", {"a.json": json.dumps(FRAME.to_dict("list"))}),
    Case("Parquet: a .parquet file", {"a.parquet": parquet(TEXT)}),
    Case("Parquet: another suffix", {"a.jsonl": parquet(TEXT)}),
    Case(
        "Parquet: with data.file_format=jsonl",
        {"a.jsonl": parquet(TEXT)},
        {"file_format": "jsonl"},
        None,
    ),
    Case(
        "JSON: with data.file_format=parquet",
        {"a.parquet": LINES},
        {"file_format": "parquet"},
        None,
    ),
    Case(
        "Nested columns: a chat as question",
        {"a.parquet": parquet([NESTED])},
        VERL,
        CHAT_READ,
    ),
    Case(
        "Nested columns: the last message of a chat",
        {"a.parquet": parquet([NESTED])},
        VERL | {"question_column": "prompt.-1.content"},
        ONE,
    ),
    Case(
        "Nested columns: a list of answers",
        {"a.parquet": parquet([NESTED | {"question": READ[0][0]}])},
        LISTED,
        ONE,
    ),
    Case(
        "Nested columns: a list with data.answer_format=plain",
        {"a.parquet": parquet([NESTED | {"question": "q"}])},
        LISTED | {"answer_format": "plain"},
        None,
    ),
    Case(
        "Nested columns: an object as answer",
        {"a.parquet": parquet([NESTED])},
        VERL | {"answer_column": "reward_model"},
        None,
    ),
    Case(
        "Nested columns: an unknown name",
        {"a.parquet": parquet([NESTED])},
        VERL | {"answer_column": "reward_model.truth"},
        None,
    ),
    Case(
        "Chat: ends with the answer",
        {"a.jsonl": json.dumps({"m": ANSWERED, "answer": 2})},
        {"question_column": "m"},
        None,
    ),
    Case(
        "Chat: question and answer by the index of their messages",
        {"a.jsonl": json.dumps({"m": ANSWERED})},
        {"question_column": "m.1.content", "answer_column": "m.2.content"},
        ONE,
    ),
    Case("Chat: JSON text", {"a.jsonl": AS_TEXT}, {"question_column": "m"}, CHAT_READ),
    Case(
        "Chat: Python text",
        {"a.jsonl": json.dumps({"m": str(CHAT), "answer": 2})},
        {"question_column": "m"},
        CHAT_READ,
    ),
    Case(
        "Chat: keys from and value",
        {"a.jsonl": json.dumps({"m": [{"from": "human", "value": "q"}], "answer": 2})},
        {"question_column": "m"},
        [("q", "2")],
    ),
    Case(
        "JSON: text that looks like a date or a number",
        {"a.jsonl": '{"question": "2024-01-31", "answer": "007"}'},
        prompts=[("2024-01-31", "007")],
    ),
    Case("Parquet: float32 numbers", {"a.parquet": parquet(NARROW)}, {}, [("q", "0.1")]),
    Case(
        "Parquet: dates as answers",
        {"a.parquet": parquet(DATES)},
        prompts=None,
    ),
    Case(
        "Parquet: a null answer",
        {"a.parquet": parquet([*TEXT, {"question": "q", "answer": None}])},
        prompts=None,
    ),
    Case("Parquet: a repeated column name", {"a.parquet": parquet(TWICE)}, prompts=None),
    Case("Parquet: no rows", {"a.parquet": parquet(NARROW.slice(1))}, prompts=None),
    Case("Parquet: a truncated file", {"a.parquet": parquet(TEXT)[:-9]}, prompts=None),
    Case("Parquet: compressed with gz", {"a.parquet.gz": gzip.compress(parquet(TEXT))}),
    Case("CSV: quotes and commas in cells", {"a.csv.zst": zst(CSV)}),
    Case(
        "CSV: newlines in cells",
        {"a.csv": 'question,answer\n"What is\n1 + 1?",2\n'},
        prompts=[("What is\n1 + 1?", "2")],
    ),
    Case(
        "CSV: a byte order mark and Windows line ends",
        {"a.csv": CSV.replace("\n", "\r\n").encode("utf-8-sig")},
    ),
    Case("CSV: UTF-16", {"a.csv": CSV.encode("utf-16")}),
    Case("CSV: Latin-1", {"a.csv": CSV.encode("latin-1")}, prompts=None),
    Case("CSV: semicolons", {"a.csv": "question;answer\nWhat is 1 + 1?;2\n"}, prompts=ONE),
    Case(
        "CSV: tabs",
        {"a.tsv.gz": gzip.compress(b"question\tanswer\nWhat is 1 + 1?\t2\n")},
        prompts=ONE,
    ),
    Case("CSV: an index column of pandas", {"a.csv": f",{CSV}".replace("\n", "\n7,", 2)}),
    Case(
        "CSV: a separator at the end of each line",
        {"a.csv": CSV.replace("\n", ",\n"), "b.csv": ""},
    ),
    Case(
        "CSV: spaces around column names, and empty rows at the end",
        {"a.csv": CSV.replace("question,answer", " question , answer") + ",\n,\n  \n"},
    ),
    Case(
        "CSV: decimal commas",
        {"a.csv": "question;answer\nHow much?;12,5\nHow many?;1.209.600\nAnd?;1\u202f200\n"},
        prompts=[("How much?", "12.5"), ("How many?", "1209600"), ("And?", "1200")],
    ),
    Case(
        "CSV: tabs and row numbers, as R writes them",
        {"a.tsv": '"question"\t"answer"\n"1"\t"What is 1 + 1?"\t2\n'},
        prompts=ONE,
    ),
    Case(
        "CSV: N/A and NULL in columns that belong to the question",
        {"a.csv": "context,question,answer\nN/A,q,1\nNULL,r,2\n\\N,s,3\nC,t,4\n"},
        AUTO,
        [("q", "1"), ("r", "2"), ("s", "3"), ("C t", "4")],
    ),
    Case("CSV: Excel's line sep=,", {"a.csv": f"sep=,\n{CSV}"}),
    Case(
        "CSV: a title above the column names",
        {"a.csv": f"Questions of 2024,\n,\n{CSV}"},
        AUTO,
    ),
    Case(
        "CSV: a title with commas",
        {"a.csv": f"Questions, answers of 2024\n\n{CSV}"},
        AUTO,
    ),
    Case("CSV: vertical bars", {"a.csv": "question|answer\nWhat is 1 + 1?|2\n"}, prompts=ONE),
    Case(
        "CSV: a Markdown table",
        {"a.csv": "| question | answer |\n|---|---|\n| What is 1 + 1? | 2 |\n"},
        prompts=ONE,
    ),
    Case(
        "CSV: text with vertical bars",
        {"a.csv": "task,expected\n|-1| + |1|,2\n|x| = |y| = 1?,3\n"},
        {"question_column": "task", "answer_column": "expected"},
        [("|-1| + |1|", "2"), ("|x| = |y| = 1?", "3")],
    ),
    Case("CSV: an empty question column", {"a.csv": "question,answer\n,1\n,2\n"}, AUTO, None),
    Case(
        "CSV: a row with too many cells",
        {"a.csv": "question,answer\nWhat is 1 + 1?,2,3\n"},
        prompts=None,
    ),
    Case("CSV: an empty answer", {"a.csv": "question,answer\nWhat is 1 + 1?,\n"}, prompts=None),
    Case(
        "CSV: an unclosed quote",
        {"a.csv": 'question,answer\n"What is 1 + 1?,2\nq,3\n'},
        prompts=None,
    ),
    Case(
        "CSV: an unclosed quote in the last column",
        {"a.csv": 'question,answer,notes\np,2,"see p. 3\nq,4,\nr,6,\n'},
        prompts=None,
    ),
    Case(
        "CSV: an unclosed quote in the header",
        {"a.csv": 'question,answer,"notes\n' + "".join(f"{i}?,1,\n" for i in range(150))},
        prompts=None,
    ),
    Case(
        "CSV: a tab-separated cell that begins with a quote",
        {"a.tsv": 'question\tanswer\n"Half of 8" is what?\t4\n'},
        prompts=None,
    ),
    Case(
        "CSV: a backslash before a quote",
        {"a.csv": 'question,answer\n"What is \\"two\\" plus 1?",3\n'},
        prompts=None,
    ),
    Case(
        "CSV: an unquoted comma below a cell of two lines",
        {"a.csv": 'question,answer\n"p\nq",1\nIf x=2, what is 2x?,4\n'},
        prompts=None,
    ),
    Case("CSV: files joined with cat", {"a.csv": f"\ufeff{CSV}\ufeff{CSV}"}),
    Case(
        "CSV: joined files with different column orders",
        {"a.csv": f"{CSV}answer,question\n4,What is 2 + 2?\n"},
        prompts=None,
    ),
    Case(
        "CSV: a space after each comma",
        {"a.csv": 'id, question, answer\n1, "What is 1, plus 1?", "2"\n'},
        prompts=[("What is 1, plus 1?", "2")],
    ),
    Case(
        "CSV: a title above custom column names",
        {"a.csv": "Stand,2024-03-01\nAufgabe,Ergebnis\nWhat is 1 + 1?,2\n"},
        {"question_column": "Aufgabe", "answer_column": "Ergebnis"},
        ONE,
    ),
    Case(
        "CSV: an ambiguous number among decimal commas and text",
        {"a.csv": "question;answer\np;4,25\nq;1,125\nr;1/3\n"},
        prompts=None,
    ),
    Case(
        "CSV: an ambiguous number among decimal commas with units",
        {"a.tsv": "question\tanswer\np\t4,25 kg\nq\t1,125 kg\n"},
        prompts=None,
    ),
    Case(
        "CSV: thousands separators among text",
        {"a.csv": "question;answer\np;1,125\nq;1/3\n"},
        prompts=[("p", "1,125"), ("q", "1/3")],
    ),
    Case(
        "JSON: a null answer in an array",
        {"a.json": json.dumps([*ROWS, {"question": "q", "answer": None}], indent=2)},
        prompts=None,
    ),
    Case("Any file: YAML", {"a.yaml": "- question: What is 1 + 1?\n  answer: 2\n"}, prompts=None),
    Case("CSV: a repeated column name", {"a.csv": "question,answer,answer\nq,1,2\n"}, prompts=None),
    Case("CSV: with data.file_format=jsonl", {"a.csv": CSV}, {"file_format": "jsonl"}, None),
    Case(
        "Several files: shards in a folder, compressed or not",
        SHARDS,
        path=".",
    ),
    Case(
        "Several files: a pattern",
        {"a1.jsonl": json.dumps(ROWS[0]), "a2.json": json.dumps(ROWS[1:]), "b.jsonl": LINES},
        path="a*.json*",
    ),
    Case(
        "Several files: different sets of columns",
        {"a1.parquet": parquet(TEXT[:1]), "a2.parquet": parquet([{**TEXT[1], "level": 3}])},
        path="a*.parquet",
    ),
    Case(
        "Several files: different column types",
        {"a1.parquet": parquet(ROWS[:1]), "a2.parquet": parquet(ROWS[1:])},
        path="a*.parquet",
    ),
    Case(
        "Several files: different column names",
        {
            "a1.jsonl": json.dumps(ROWS[0]),
            "a2.jsonl": json.dumps({"problem": READ[1][0], "gt": READ[1][1]}),
        },
        path="a*.jsonl",
    ),
    Case(
        "Several files: a missing shard",
        {"t-00000-of-00002.parquet": parquet(TEXT)},
        prompts=None,
        path=".",
    ),
    Case(
        "Several files: train and test in one folder",
        {"train.jsonl": LINES.splitlines()[0], "test.jsonl": LINES},
        prompts=ONE,
        path=".",
    ),
    Case(
        "Several files: data.split=test of such a folder",
        {"train.jsonl": LINES.splitlines()[0], "test.jsonl": LINES},
        {"split": "test"},
        path=".",
    ),
    Case(
        "Several files: an unknown split",
        {"train.jsonl": LINES, "test.jsonl": LINES},
        {"split": "dev"},
        None,
        ".",
    ),
    Case(
        "Several files: two formats in a folder",
        {"a.jsonl": LINES, "b.csv": CSV},
        prompts=None,
        path=".",
    ),
    Case("Several files: a folder without data files", {"README.md": "#"}, prompts=None, path="."),
    Case(
        "Several files: a pattern without matches",
        {"a.jsonl": LINES},
        prompts=None,
        path="b*.jsonl",
    ),
    Case("Any file: a wrong name", {"train.jsonl": LINES}, prompts=None, path="trian.jsonl"),
    Case("Any file: empty", {"a.jsonl": ""}, prompts=None),
    Case("Any file: only empty lines", {"a.jsonl": "\n \n"}, prompts=None),
    Case(
        "Any file: a Git LFS pointer",
        {"a.parquet": "version https://git-lfs.github.com/spec/v1\noid sha256:0"},
        prompts=None,
    ),
    Case("Any file: a web page", {"a.jsonl": "\n<!DOCTYPE html>\n<html>"}, prompts=None),
    Case("Any file: saveRDS of R", {"a.rds": gzip.compress(b"X\n\0\0\0\3\0\4\2\0")}, prompts=None),
    Case("Any file: a truncated Excel sheet", {"a.xlsx": b"PK\x03\x04"}, prompts=None),
    Case("Arrow: pandas' to_feather", {"a.feather": feather()}),
    Case("Arrow: a stream", {"data-00000-of-00001.arrow": stream()}, prompts=[("q", "1")]),
    Case("Arrow: a folder written by save_to_disk", saved(), prompts=[("q", "1")], path="."),
    Case("Text: a prompt on each line of a .txt file", {"a.txt": STARTS}, STARTED, BEGUN),
    Case("Text: empty lines", {"A.TXT": STARTS.replace("\n", "\r\n\r\n")}, STARTED, BEGUN),
    Case("Text: a table in a .txt file", {"a.txt": CSV.replace("«là»", "là")}, prompts=TABLE),
]


def outcome(case: Case, folder: Path) -> tuple[list[tuple[str, str]] | None, str]:
    """(prompts, "read"), or (None, the message), with FILE and FOLDER for the paths in it."""
    for name, data in case.files.items():
        (folder / name).write_bytes(data.encode() if isinstance(data, str) else data)
    path = case.path or next(iter(case.files))
    path = str(folder) if path == "." else str(folder / path)
    options = {"question_column": "question", "answer_column": "answer", "file_format": "auto"}
    try:
        source = FilePrompts(path, val_fraction=0.0, **(options | case.options))
        return [(prompt.question, prompt.answer) for prompt in source.load("train")], "read"
    except UserError as error:
        message = str(error)
        if case.path is None:
            message = message.replace(path, "FILE")
        return None, message.replace(str(folder), "FOLDER")


def supported_table(messages: list[str]) -> str:
    """All files that are read, by format."""
    variants: dict[str, list[str]] = {}
    for case, message in zip(GIVEN, messages, strict=True):
        if message == "read":
            kind, _, variant = case.what.partition(": ")
            variants.setdefault(kind, []).append(variant)
    rows = [f"| {kind} | {'; '.join(names)} |" for kind, names in variants.items()]
    return "\n".join(["| format | supported |", "|---|---|", *rows])


def error_table(messages: list[str]) -> str:
    """The error for each other file."""
    rows = ["| file | error |", "|---|---|"]
    for case, message in zip(GIVEN, messages, strict=True):
        if message != "read":
            # without errors of libraries, and keys
            message = re.sub(r" \((?:[^()]|\([^()]*\))*\)", "", message)
            message = re.sub(r"\s+", " ", message).replace("|", "\\|")
            rows.append(f"| {case.what} | {message} |")
    return "\n".join(rows) + "\n"


def page(messages: list[str]) -> str:
    return f"{supported_table(messages)}\n\n{error_table(messages)}"


def outcomes(make_folder: Callable[[], Path]) -> list[tuple[list[tuple[str, str]] | None, str]]:
    return [outcome(case, make_folder()) for case in GIVEN]


if __name__ == "__main__":
    messages = [message for _, message in outcomes(lambda: Path(tempfile.mkdtemp()))]
    PAGE.write_text(page(messages), encoding="utf-8")
