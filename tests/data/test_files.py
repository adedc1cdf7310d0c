import errno
import json
from pathlib import Path
from typing import Any

import pytest

from rlzoo.data import tables
from rlzoo.data.files import check_shards, find_files
from rlzoo.data.prompts import FilePrompts
from rlzoo.data.tables import detect_content, open_table
from rlzoo.errors import UserError
from tests.data.file_cases import CHAT, GIVEN, PAGE, outcomes, page


@pytest.mark.slow
def test_every_file_gives_the_documented_prompts_or_error(
    tmp_path_factory: pytest.TempPathFactory,
) -> None:
    results = outcomes(lambda: tmp_path_factory.mktemp("case"))
    assert [prompts for prompts, _ in results] == [case.prompts for case in GIVEN]
    # `python -m tests.data.file_cases` writes the page anew.
    assert page([message for _, message in results]) == PAGE.read_text(encoding="utf-8")


def test_a_full_disk_of_the_cache_is_not_an_error_of_the_file(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def write(*_: Any) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    (tmp_path / "rows.jsonl").write_text('{"question": "disk full?", "answer": 1}\n')
    monkeypatch.setattr(tables, "write_stream", write)
    with pytest.raises(OSError, match="No space left"):
        open_table(str(tmp_path / "rows.jsonl"))


def test_a_file_that_grows_while_it_is_read_is_refused(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    path, write = tmp_path / "rows.jsonl", tables.write_stream
    path.write_text('{"question": "q", "answer": 1}\n')

    def slowly(*about: Any) -> None:
        with path.open("a") as file:
            file.write('{"question": "r", "answer": 1}\n')
        write(*about)

    monkeypatch.setattr(tables, "write_stream", slowly)
    with pytest.raises(UserError, match="changed while it was being read"):
        open_table(str(path))


def test_a_file_is_known_by_what_it_holds_and_not_by_its_name(tmp_path: Path) -> None:
    path = tmp_path / "rows.parquet"
    for data, kind in ((b' {"a": 1}', "jsonl"), (b" \n[1]", "jsonl"), (b"a,b\n", "csv")):
        path.write_bytes(data)
        assert detect_content(path).kind == kind
    path.write_bytes(b"PAR1 and more")
    assert detect_content(path, "parquet").kind == "parquet"


def test_a_local_file_is_read_without_a_request(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    asked: list[str] = []
    monkeypatch.setattr("datasets.load.get_session", lambda: asked.append("session"))
    monkeypatch.setattr("datasets.config.HF_HUB_OFFLINE", False)
    (tmp_path / "rows.csv").write_text("question,answer\n1 + 1,2\n")
    assert len(open_table(str(tmp_path / "rows.csv"))) == 1
    assert asked == []


def test_several_sets_of_shards_are_each_complete(tmp_path: Path) -> None:
    names = [f"{name}-0000{i}-of-00002.parquet" for name in ("a", "b") for i in (0, 1)]
    check_shards([tmp_path / name for name in names], "data.path=x")
    with pytest.raises(UserError, match="1 of the 2 files of b: number 0 is missing"):
        check_shards([tmp_path / name for name in names if name != names[2]], "data.path=x")


def test_a_home_directory_is_found(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HOME", str(tmp_path))
    for name in ("a.jsonl", "b.jsonl"):
        (tmp_path / name).write_text('{"question": 1}')
    assert find_files("~/a.jsonl") == [tmp_path / "a.jsonl"]
    assert len(find_files("~/*.jsonl")) == len(open_table("~")) == 2


def test_a_chat_keeps_its_turns_and_gives_its_text(tmp_path: Path) -> None:
    tool = CHAT[1] | {"name": "Ann", "tool_calls": None}
    rows = [{"m": [*CHAT[:1], tool], "answer": 2}, {"m": "plain", "answer": 3}]
    (tmp_path / "rows.jsonl").write_text("\n".join(map(json.dumps, rows)))
    chat, plain = FilePrompts(str(tmp_path / "rows.jsonl"), "m", "answer", val_fraction=0).load(
        "train"
    )
    assert chat.turns == (CHAT[0], CHAT[1] | {"name": "Ann"})
    assert plain.turns is None and plain.question == "plain"


def test_roles_are_those_of_chat_templates(tmp_path: Path) -> None:
    chat = [{"role": " SYSTEM ", "content": ""}, {"role": "User", "content": "1 + 1?"}]
    (tmp_path / "rows.jsonl").write_text(json.dumps({"prompt": chat, "answer": 2}))
    (prompt,) = FilePrompts(str(tmp_path / "rows.jsonl"), val_fraction=0).load("train")
    assert prompt.turns is not None
    assert [turn["role"] for turn in prompt.turns] == ["system", "user"]
    chat.append({"role": "Assistant", "content": "2"})
    (tmp_path / "rows.jsonl").write_text(json.dumps({"prompt": chat, "answer": 2}))
    with pytest.raises(UserError, match="ends with an assistant message"):
        FilePrompts(str(tmp_path / "rows.jsonl"), val_fraction=0).load("train")


SUMS = [f"If x is {i}, what is x + 1?" for i in range(4)]


@pytest.mark.parametrize(
    ("name", "text"),
    [
        ("rows.txt", "\n".join(SUMS)),
        ("rows.txt", "question,answer\n" + "".join(f'"{x}",1\n' for x in SUMS)),
        ("rows.txt", "id\tquestion\n" + "".join(f"{'x' * 600}\t{x}\n" for x in SUMS)),
        ("rows.csv", "sqlite_file,question\n" + "".join(f'a,"{x}"\n' for x in SUMS)),
        ("rows.json", json.dumps({"columns": ["question"], "data": [[x] for x in SUMS]})),
    ],
    ids=["commas", "quoted commas", "long rows", "sqlite", "split without index"],
)
def test_name_and_layout_of_a_file_change_no_question(tmp_path: Path, name: str, text: str) -> None:
    (tmp_path / name).write_text(text)
    source = FilePrompts(str(tmp_path / name), answer_column=None, val_fraction=0)
    assert [prompt.question for prompt in source.load("train")] == SUMS


def test_shards_may_count_from_1() -> None:
    shards = [Path(f"train-{i:05}-of-00003.parquet") for i in (1, 2, 3)]
    check_shards(shards, "data.path")
    with pytest.raises(UserError, match="number 2 is missing"):
        check_shards(shards[::2], "data.path")


def test_two_objects_on_a_line_are_an_invalid_row(tmp_path: Path) -> None:
    rows = [json.dumps({"question": x, "answer": "1"}) for x in SUMS]
    (tmp_path / "rows.jsonl").write_text("{}\n{}{}\n{}\n".format(*rows))
    with pytest.raises(UserError, match="line 2: is not valid JSON"):
        FilePrompts(str(tmp_path / "rows.jsonl")).load("train")


@pytest.mark.parametrize("key", [None, "data"])
def test_syntax_error_in_a_json_document_has_its_line(tmp_path: Path, key: str | None) -> None:
    rows = [{"question": f"q{i}?", "answer": i} for i in range(5)]
    text = json.dumps({key: rows} if key else rows, indent=2).replace('"q3?",', '"q3?"')
    (tmp_path / "rows.json").write_text(text)
    line = text.partition('"q3?"')[0].count("\n") + 2
    with pytest.raises(UserError, match=f"line {line} column .*Fix the JSON"):
        open_table(str(tmp_path / "rows.json"))
