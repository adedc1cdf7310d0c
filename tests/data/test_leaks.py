import json
import logging
from pathlib import Path
from typing import Any

import pytest

from rlzoo.data import lazy
from rlzoo.data.prompts import FilePrompts
from rlzoo.errors import UserError
from rlzoo.types import Prompt


def write(path: Path, rows: list[dict[str, Any]]) -> str:
    path.write_text("".join(json.dumps(row) + "\n" for row in rows))
    return str(path)


def source(path: str, **options: Any) -> FilePrompts:
    return FilePrompts(path, "question", "answer", **options)


def prompt(name: str, question: str, tokens: tuple[int, ...] = (1,), answer: str = "1") -> Prompt:
    return Prompt(name, question, answer, token_ids=tokens)


# --- within a file


def test_questions_that_differ_in_spaces_are_equal(
    tmp_path: Path,
) -> None:
    rows = [
        {"question": f"What is{space}{i} + 1?", "answer": i + 1, "id": f"{i}-{ord(space[-1])}"}
        for i in range(20)
        for space in (" ", " \t", "\n")
    ]
    path = write(tmp_path / "rows.jsonl", rows)
    kept = source(path, id_column="id", val_fraction=0.3)
    ids = [prompt.id for split in ("train", "val") for prompt in kept.load(split)]
    assert sorted(ids) == sorted(f"{i}-32" for i in range(20))


def test_the_split_of_a_question_does_not_depend_on_its_id(tmp_path: Path) -> None:
    sides = []
    for name in ("a", "b"):
        rows = [{"question": f"{i} + 1?", "answer": 1, "id": f"{name}{i}"} for i in range(200)]
        held_out = source(write(tmp_path / name, rows), id_column="id", val_fraction=0.3)
        sides.append([prompt.question for prompt in held_out.load("val")])
    assert sides[0] == sides[1] and 30 < len(sides[0]) < 90


CONFLICTS = [  # a row that repeats the question or the id of another
    (
        {"id": "b", "answer": 3},
        "question of prompt 'a' .*line 1, with a different answer .'3' here",
    ),
    ({"question": "3?"}, "prompt 'a' of .*line 1"),
]


@pytest.mark.parametrize(("changes", "message"), CONFLICTS)
def test_two_answers_or_two_questions_with_an_id_are_invalid(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, changes: dict[str, Any], message: str
) -> None:
    rows = [{"question": q, "answer": 2, "id": name} for q, name in (("1 + 1?", "a"), ("2?", 9))]
    path = write(tmp_path / "rows.jsonl", [*rows, rows[0] | changes])
    with pytest.raises(UserError, match=f"line 3: repeats .*{message}.*data.on_bad_row=skip"):
        source(path, id_column="id", val_fraction=0.0).load("train")
    kept = source(path, id_column="id", val_fraction=0.0, on_bad_row="skip").load("train")
    is_disputed = "answer" in changes
    assert [p.id for p in kept] == (["9"] if is_disputed else ["a", "9"])
    assert f"skipped {1 + is_disputed} of 3 rows" in caplog.text


@pytest.mark.slow
@pytest.mark.parametrize(
    ("one", "other"),
    [
        (2, 2),
        ("1/2", 0.5),
        ("(3/40)", "((3)/(40))"),
        ("1,200", "$1200$"),
        (r"\dfrac{1}{2}", r"\frac12"),
        ("Yes", "yes"),
    ],
)
def test_rows_with_equal_question_and_answer_are_one_prompt(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, one: Any, other: Any
) -> None:
    row = {"question": "1 + 1?", "answer": one, "id": 0, "source": "a", "solution": "Add."}
    repeat = row | {"question": " 1 +  1?", "answer": other, "id": 1, "source": "b", "solution": ""}
    path = write(tmp_path / "rows.jsonl", [row, repeat, row | {"question": "2?", "id": 2}, repeat])
    for id_column in ("id", None):
        with caplog.at_level(logging.INFO):
            prompts = source(path, id_column=id_column, val_fraction=0.0).load("train")
        assert [prompt.row["source"] for prompt in prompts] == ["a", "a"]
    assert caplog.text.count("2 duplicate rows dropped") == 2


@pytest.mark.parametrize(("one", "other"), [("5 km", "5 m"), ("AB", "ab"), ("50%", 50), (1, -1)])
def test_answers_that_may_differ_are_two(tmp_path: Path, one: Any, other: Any) -> None:
    rows = [{"question": "1 + 1?", "answer": answer} for answer in (one, other)]
    with pytest.raises(UserError, match="line 2: repeats .* of .*line 1, with a different answer"):
        source(write(tmp_path / "rows.jsonl", rows), val_fraction=0.0).load("train")


def test_question_in_two_files_is_reported_with_both(
    tmp_path: Path,
) -> None:
    for name, answer in (("a", 2), ("b", 3)):
        write(tmp_path / f"{name}.jsonl", [{"question": "1 + 1?", "answer": answer, "id": name}])
    with pytest.raises(UserError, match=r"b\.jsonl, line 1: repeats .*a\.jsonl, line 1"):
        source(str(tmp_path), id_column="id", val_fraction=0.0).load("train")


# --- between ranks


def test_ranks_that_read_other_prompts_are_named(monkeypatch: pytest.MonkeyPatch) -> None:
    train, val = [prompt("a", "a", (1, 2)), prompt("b", "b")], [prompt("c", "c")]
    told: list[tuple] = []
    monkeypatch.setattr(
        "rlzoo.utils.ranks.all_gather", lambda value: told.append(value) or list(told)
    )
    for same in (train, [prompt("a", "a", (1, 2)), prompt("b", "b")]):
        lazy.check_same_on_ranks(same, val)
    for other in ([*train[:1], prompt("b", "b", (5,))], [*train[:1], prompt("b", "b", answer="9")]):
        del told[2:]
        with pytest.raises(UserError, match="Rank 2 loaded different prompts from rank 0"):
            lazy.check_same_on_ranks(other, val)
    del told[2:]
    with pytest.raises(UserError, match="Rank 2 loaded different prompts"):
        lazy.check_same_on_ranks(train, [])
