"""Rows over the limits of nesting and size are refused by file and line, or left out."""

import csv
import gzip
import json
import sys
from pathlib import Path
from typing import Any

import pyarrow
import pyarrow.feather
import pyarrow.parquet
import pytest

from rlzoo.cli.grade import accepted_answers
from rlzoo.cli.study.variants import read_study
from rlzoo.config.config_file import read_settings
from rlzoo.data import formats, long_rows, prompts
from rlzoo.data.messages import parse_arguments
from rlzoo.data.mixture import Mixture
from rlzoo.data.prompts import FilePrompts
from rlzoo.data.saved_rows import save_rows
from rlzoo.data.tables import LongRow, open_table, parse
from rlzoo.data.templates import encode_split
from rlzoo.errors import UserError
from rlzoo.evaluation.suites import Suite
from rlzoo.loop.supervised.data import SFTDataModule
from rlzoo.models.tokenizer import load_tokenizer
from rlzoo.rewards.judges.rubric_judge import read_rubric
from rlzoo.types.sources import Source
from rlzoo.utils import input_limits
from rlzoo.utils.input_limits import MAX_DEPTH, load_json_file

pytestmark = pytest.mark.slow
TOKENIZER = load_tokenizer("tiny")
DEEP = "[" * 200_000 + "]" * 200_000
SMALL = {"ROW": (40_000, 40_000), "TEXT": (200, 4000), "LINE": (80_000, 80_000)}  # values, size
FORMATS = ("jsonl", "jsonl.gz", "json", "csv", "parquet", "arrow")


@pytest.fixture
def small_limits(monkeypatch):
    """Lowers the limits and the blocks in which files are read, so that small files reach them."""
    modules = [module for name, module in sys.modules.items() if name.startswith("rlzoo.")]
    for name, (values, size) in SMALL.items():
        limits = getattr(input_limits, name)
        for module in modules:
            if vars(module).get(name) is limits:
                monkeypatch.setattr(module, name, limits._replace(values=values, size=size))
    monkeypatch.setattr(formats, "BLOCK", 1000)


def nested(depth: int) -> Any:
    return json.loads("[" * depth + "1" + "]" * depth)


def make_rows(**cells: Any) -> list[dict[str, Any]]:
    """Makes six rows, of which the third has these cells."""
    empty = dict.fromkeys(cells)
    rows = [empty | {"question": f"{i} + 1?", "answer": f"{i + 1}"} for i in range(6)]
    rows[2] |= cells
    return rows


def write(folder: Path, file_format: str, rows: list[dict[str, Any]]) -> str:
    path = folder / f"rows.{file_format}"
    lines = "".join(f"{json.dumps(row)}\n" for row in rows).encode()
    if file_format == "csv":
        with path.open("w", newline="") as file:
            csv.writer(file).writerows([rows[0], *(row.values() for row in rows)])
    elif file_format == "parquet":
        pyarrow.parquet.write_table(pyarrow.Table.from_pylist(rows), path)
    elif file_format == "arrow":
        pyarrow.feather.write_feather(pyarrow.Table.from_pylist(rows), path)
    elif file_format == "json":
        path.write_text(json.dumps(rows))
    else:
        path.write_bytes(gzip.compress(lines) if file_format == "jsonl.gz" else lines)
    return str(path)


def source_of(path: str, **options: Any) -> FilePrompts:
    return FilePrompts(path, **{"val_fraction": 0.0} | options)


def answers(loaded: Any) -> str:
    return "".join(prompt.answer for prompt in loaded)


@pytest.mark.usefixtures("small_limits")
@pytest.mark.sweep("question", "jsonl", "bytes-csv", "parquet")
@pytest.mark.parametrize("file_format", FORMATS)
@pytest.mark.parametrize(
    ("cells", "cause"),
    [
        ({"question": "x" * 4001}, "column 'question' has more than 4,000 characters"),
        ({"answer": "1" * 4001}, "column 'answer' has more than 4,000 characters"),
        ({"extra": "x" * 40_001}, "has more than 40,000 bytes"),
    ],
    ids=["question", "answer", "bytes"],
)
def test_large_row_is_refused_by_line_or_dropped(tmp_path, file_format, cells, cause, caplog):
    path = write(tmp_path, file_format, make_rows(**cells))
    with pytest.raises(UserError, match=f"rows.{file_format}, (line|row) 3: {cause}"):
        encode_split(source_of(path), "train", TOKENIZER, 99, "error")
    assert answers(encode_split(source_of(path), "train", TOKENIZER, 99, "drop")) == "12456"
    assert "1 rows dropped" in caplog.text
    assert answers(source_of(path, on_bad_row="skip").load("train")) == "12456"


@pytest.mark.usefixtures("small_limits")
@pytest.mark.parametrize("file_format", ["jsonl", "txt"])
def test_reader_stops_at_a_line_without_end(tmp_path, file_format):
    path = write(tmp_path, file_format, make_rows(question="x" * 90_000))
    file_format = "text" if file_format == "txt" else "auto"
    with pytest.raises(UserError, match=r"line 3: has more than .* bytes.*Fix the file"):
        open_table(path, file_format=file_format)


@pytest.mark.usefixtures("small_limits")
def test_images_and_tests_may_be_larger_than_a_text(tmp_path):
    path = write(tmp_path, "csv", make_rows(answer='a, "b"\n' * 2000, tests="x" * 9000))
    loaded = source_of(path, answer_format="any").load("train")
    assert len(loaded) == 6 and loaded[2].row["answer"] == 'a, "b"\n' * 2000
    image = {"type": "image_url", "image_url": {"url": "data:image/png;base64," + "A" * 9000}}
    chat = [{"role": "user", "content": [image]}]
    for cell in (chat, json.dumps(chat)):
        with pytest.raises(UserError) as error:
            source_of(write(tmp_path, "jsonl", make_rows(question=cell))).load("train")
        assert "image" in str(error.value) and "the limit" not in str(error.value)


@pytest.mark.usefixtures("small_limits")
@pytest.mark.parametrize(
    ("type_", "cell"),
    [
        (pyarrow.dictionary(pyarrow.int32(), pyarrow.string()), lambda text: text),
        (pyarrow.string_view(), lambda text: text),
        (pyarrow.large_binary(), str.encode),
        (pyarrow.json_(), json.dumps),
        (pyarrow.map_(pyarrow.string(), pyarrow.string()), lambda text: [("key", text)]),
        (pyarrow.list_(pyarrow.string(), 1), lambda text: [text]),
        (pyarrow.large_list(pyarrow.struct({"a": pyarrow.string()})), lambda text: [{"a": text}]),
    ],
    ids=["dictionary", "view", "binary", "json", "map", "fixed", "structs"],
)
def test_only_the_large_row_of_an_arrow_type_is_taken_out(tmp_path, type_, cell):
    texts = ["a" * 30_000, "b" * 30_000, "c" * 41_000, "d"]
    table = pyarrow.table({"x": pyarrow.array([*map(cell, texts)], type_)})
    with pyarrow.ipc.new_stream(str(tmp_path / "rows.arrow"), table.schema) as sink:
        sink.write_table(table)
    table = open_table(str(tmp_path / "rows.arrow"))
    rows = [row for batch in table.batches for row in parse(batch)]
    assert [type(row) for row in rows] == [dict, dict, LongRow, dict]


@pytest.mark.parametrize("depth", [MAX_DEPTH, 600, 200_000])
@pytest.mark.parametrize("layout", ["{}\n{}\n{}\n", "[{},\n{},\n{}]", " {} {} {}"])
def test_deep_row_is_invalid_in_any_layout(tmp_path, depth, layout):
    rows = [json.dumps(row) for row in make_rows(extra="X")[1:4]]
    rows[1] = rows[1].replace('"X"', "[" * depth + "]" * depth)
    path = tmp_path / "rows.json"
    path.write_text(layout.format(*rows))
    with pytest.raises(UserError, match="(line|row) 2: has more than 100 levels of nesting"):
        encode_split(source_of(str(path)), "train", TOKENIZER, 99, "drop")
    # Only in JSON Lines can the end of a row be found without parsing it.
    if depth < 1000 or layout == "{}\n{}\n{}\n":
        assert answers(source_of(str(path), on_bad_row="skip").load("train")) == "24"


def test_deep_json_in_an_unused_parquet_column_is_invalid(tmp_path):
    extra = pyarrow.array(["1", "1", DEEP, "1", "1", "1"], pyarrow.json_())
    table = pyarrow.Table.from_pylist(make_rows()).append_column("extra", extra)
    pyarrow.parquet.write_table(table, tmp_path / "rows.parquet")
    with pytest.raises(UserError, match="row 3: has more than 100 levels of nesting"):
        source_of(str(tmp_path / "rows.parquet")).load("train")


@pytest.mark.parametrize("text", [DEEP, "[" * 200_000 + "]", '{"a":' * 200_000], ids=range(3))
def test_file_that_begins_with_deep_brackets_is_refused(tmp_path, text):
    (tmp_path / "rows.jsonl").write_text(text)
    with pytest.raises(UserError, match="(line|row) 1: has more than 100 levels of nesting"):
        source_of(str(tmp_path / "rows.jsonl")).load("train")


def test_rows_at_the_limit_of_nesting_are_read(tmp_path):
    rows = make_rows(extra=nested(MAX_DEPTH - 1), question='Balance "' + " [" * 500 + "\\")
    for path in (write(tmp_path, "jsonl", rows), str(save_rows(rows, tmp_path))):
        assert source_of(path).load("train")[2].row == rows[2]
    with pytest.raises(UserError, match="column 'extra' of row 2 has more than 100 levels"):
        save_rows(make_rows(extra=nested(MAX_DEPTH)), tmp_path)


def test_deep_type_of_parquet_is_refused(tmp_path):
    with pytest.raises(UserError, match="rows.parquet cannot be read.*nested too deeply"):
        open_table(write(tmp_path, "parquet", make_rows(extra=nested(MAX_DEPTH))))


@pytest.mark.parametrize("deep", [json.dumps(nested(600)), DEEP], ids=["600", "200000"])
def test_deep_json_in_a_cell_is_no_recursion_error(tmp_path, deep):
    chat = f'[{{"role": "user", "content": "Why?", "extra": {deep}}}]'
    with pytest.raises(UserError, match="row 3: column 'question' .* 100 levels of nesting"):
        source_of(write(tmp_path, "csv", make_rows(question=chat))).load("train")
    message = {"tool_calls": [{"name": "f", "arguments": deep}]}
    assert parse_arguments(message) == message
    assert read_rubric(deep) is None and accepted_answers(deep) == [deep]


@pytest.fixture
def tokenized(monkeypatch):
    """Lists the lengths of the texts that are tokenized, where 10,000 characters count as huge."""
    lengths = []
    tokenize = type(TOKENIZER).__call__

    def record(self, texts, **options):
        lengths.extend(map(len, [texts] if isinstance(texts, str) else texts))
        return tokenize(self, texts, **options)

    monkeypatch.setattr(type(TOKENIZER), "__call__", record)
    monkeypatch.setattr(long_rows, "MAX_COUNTED", 10_000)
    monkeypatch.setattr(long_rows, "FIRST_PART", 2000)
    return lengths


@pytest.mark.parametrize("max_eager", [0, 99], ids=["lazy", "eager"])
def test_huge_prompt_is_not_tokenized_whole(tmp_path, tokenized, monkeypatch, max_eager):
    monkeypatch.setattr(prompts, "MAX_EAGER", max_eager)
    path = write(tmp_path, "jsonl", make_rows(question="a word " * 9000))
    mixture = Mixture({"a": Source(source_of(path)), "b": Source(source_of(path))})
    with pytest.raises(
        UserError, match=r"line 3: Prompt .* has at least \d+ tokens, which exceeds"
    ):
        mixture.encode("train", TOKENIZER, 99, "error")
    kept = encode_split(source_of(path), "train", TOKENIZER, 99, "drop")
    assert answers(prompt for prompt in kept if len(prompt.token_ids) <= 99) == "12456"
    with pytest.raises(UserError, match=r"line 3: eval.mine: question .* has at least"):
        Suite(source_of(path), split="train").prompts("mine", TOKENIZER)
    assert max(tokenized) < 10_000


def test_huge_text_within_its_limit_is_not_cut(tokenized):
    assert long_rows.leading_tokens("a word " * 2000, TOKENIZER, 14_000) is None
    assert long_rows.leading_tokens("<|user|>" * 1300, TOKENIZER, 300) is None


@pytest.mark.parametrize(
    ("column", "cause"),
    [("question", r"at least \d+ prompt tokens"), ("solution", r"a solution of at least \d+")],
)
def test_huge_example_is_not_tokenized_whole(tmp_path, tokenized, column, cause):
    rows = [row | {"solution": "Add."} for row in make_rows()]
    (tmp_path / "val").mkdir()
    val_path = write(tmp_path / "val", "jsonl", [rows[0] | {"question": "Held out?"}])
    rows[2][column] = "a word " * 9000
    path = write(tmp_path, "jsonl", rows)
    with pytest.raises(UserError, match=f"line 3: Example 2 of the corpus has {cause}"):
        SFTDataModule(source_of(path, val_path=val_path), TOKENIZER).setup("fit")
    data = SFTDataModule(source_of(path, val_path=val_path), TOKENIZER, on_too_long="drop")
    data.setup("fit")
    assert len(data.corpus) == 5 and max(tokenized) < 10_000


@pytest.mark.parametrize(
    ("text", "cause"),
    [
        (f"a: 1\nb: {'[' * 40}{']' * 40}", ", line 2: has more than 32 levels"),
        (f"a: &a {'[' * 20}{']' * 20}\nb: {'[' * 20}*a{']' * 20}", ", line 2: .* 32 levels"),
        ("".join(f"a{i + 1}: &a{i + 1} [*a{i}, *a{i}]\n" for i in range(20)), ".* 20,000 values"),
        ("a: " + "x" * 1_000_000, " has more than 1,000,000 bytes"),
    ],
    ids=["nesting", "deep alias", "aliases", "size"],
)
def test_yaml_over_the_limits_is_refused(tmp_path, text, cause):
    (tmp_path / "variants.yaml").write_text(text)
    with pytest.raises(UserError, match=f"variants.yaml{cause}"):
        read_settings(tmp_path / "variants.yaml")
    with pytest.raises(UserError, match=f"variants.yaml{cause}"):
        read_study(tmp_path)


def test_stored_json_is_read_within_the_limits(tmp_path):
    path = tmp_path / "conditions.json"
    for depth in (MAX_DEPTH + 1, 100_000):
        path.write_text("[" * depth + "]" * depth)
        with pytest.raises(UserError, match="levels of nesting"):
            load_json_file(path)
