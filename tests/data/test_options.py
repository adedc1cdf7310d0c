"""Multiple choice: options stand below the question, and the answer is a letter."""

import contextvars
import json
import math
from pathlib import Path
from typing import Any

import pytest

from rlzoo.data.options import correct_letter, row_options
from rlzoo.data.prompts import FilePrompts
from rlzoo.errors import UserError
from rlzoo.models.resumed_run import is_resuming
from tests.data import loaded_rows

Q = "Which number is prime?"
FOUR = {"A": "4", "B": "6", "C": "7", "D": "8"}
TEXTS = [*FOUR.values()]
ASKED = f"{Q}\n\nA. 4\nB. 6\nC. 7\nD. 8"
LAYOUTS: dict[str, dict[str, Any]] = {  # as public data sets have them
    "a list and an index": {"question": Q, "choices": TEXTS, "answer": 2},
    "an index as text": {"question": Q, "choices": TEXTS, "label": "2"},
    "a list and a letter": {"question": Q, "options": TEXTS, "answer": "C", "answer_index": 2},
    "a list and a list of one letter": {"question": Q, "options": TEXTS, "label": ["C"]},
    "a list and the option": {"question": Q, "options": TEXTS, "answer": "7"},
    "texts with letters": {"question": Q, "options": ["A)4", "B)6", "C)7", "D)8"], "correct": "C"},
    "texts and answer with letters": {
        "question": Q,
        "options": ["A) 4", "B) 6", "C) 7", "D) 8"],
        "answer": "C) 7",
    },
    "one text": {"Problem": Q, "options": "a ) 4 , b ) 6 , c ) 7 , d ) 8", "correct": "c"},
    "lists of texts and labels": {
        "question": Q,
        "choices": {"text": TEXTS, "label": ["1", "2", "3", "4"]},
        "answerKey": "3",
    },
    "text of numpy": {"question": Q, "choices": "['4' '6' '7'\n '8']", "answer": "2"},
    "text of pandas": {
        "question": Q,
        "choices": "{'text': array(['4', '6', '7', '8'], dtype=object)}",
        "answerKey": "C",
    },
    "an object": {"question": Q, "options": FOUR, "answer": "7", "answer_idx": "C"},
    "a column each": {"question": Q, **FOUR, "answer": "C"},
    "columns with numbers and an answer of 3": {
        "question": Q,
        **{f"Option {i}": text for i, text in enumerate(TEXTS, 1)},
        "answer": 3,
    },
    "columns with numbers and a name": {
        "question": Q,
        **{f"option{i}": text for i, text in enumerate(TEXTS, 1)},
        "target": "option3",
    },
    "columns with numbers and a letter": {
        "question": Q,
        **{f"choice{i}": text for i, text in enumerate(TEXTS)},
        "answer": "C",
    },
    "a list called choice": {"question": Q, "choice": TEXTS, "answer": "7"},
    "objects with other keys": {
        "question": Q,
        "options": [{"aid": i, "atext": text} for i, text in enumerate(TEXTS, 1)],
        "answer": 3,
    },
    "a list called answers and an index": {"question": Q, "answers": TEXTS, "label": 2},  # ReClor
    "a list called answers and a letter": {"question": Q, "answers": TEXTS, "answer": "C"},
    "a list called answers and the right one": {
        "question": Q,
        "answers": TEXTS,
        "correct_answer": "7",
    },
    "marked texts": {
        "question": Q,
        "answers": [
            {"text": text} | dict.fromkeys(["correct"] * (text == "7"), True) for text in TEXTS
        ],
    },
    "marked objects with letters": {
        "question": Q,
        "choices": [{"id": x, "content": FOUR[x], "is_correct": int(x == "C")} for x in FOUR],
        "solution": "Only 7 has no divisor.",
    },
    "lists of texts and marks": {  # TruthfulQA
        "question": Q,
        "mc1_targets": {"choices": TEXTS, "labels": [0, 0, 1, 0]},
        "mc2_targets": {"choices": TEXTS, "labels": [0, 1, 1, 0]},
    },
    "columns of texts and marks": {"question": Q, "options": TEXTS, "label": [0, 0, 1, 0]},
    "a question with its options": {  # ARC, OpenBookQA and CommonsenseQA as JSON lines
        "question": {"stem": Q, "choices": [{"text": FOUR[x], "label": x} for x in FOUR]},
        "answerKey": "C",
    },
    "columns called answer": {"question": Q, "label": 2}  # CosmosQA
    | {f"answer{i}": text for i, text in enumerate(TEXTS)},
    "columns with a prefix": {"question": Q, "opa": 4, "opb": 6, "opc": 7, "opd": 8, "cop": 2},
}


def load(folder: Path, rows: list[dict[str, Any]], **options: Any) -> list[tuple[str, str]]:
    (folder / "rows.jsonl").write_text("\n".join(map(json.dumps, rows)))
    source = FilePrompts(str(folder / "rows.jsonl"), val_fraction=0, **options)
    return [(prompt.question, prompt.answer) for prompt in source.load("train")]


@pytest.mark.slow
@pytest.mark.parametrize("layout", LAYOUTS)
def test_options_are_below_the_question_with_letters(tmp_path: Path, layout: str) -> None:
    rows = [LAYOUTS[layout]]
    # A second row shows that an index counts from 0.
    if zero := {name: type(x)(0) for name, x in rows[0].items() if x in (2, "2")}:
        rows.append(rows[0] | zero | {"question": "Which number is a square?"})
    assert load(tmp_path, rows)[0] == (ASKED, "C")


LIST, LABELS = ["4", "", "7", "8"], ["A", "B", "C", "D"]
OBJECTS = [{"label": x, "text": text} for x, text in zip(LABELS, LIST, strict=True)]
WITH_EMPTY: dict[str, dict[str, Any]] = {  # option B is empty, and C is correct
    "column each": {"A": "4", "B": "", "C": "7", "D": "8", "answer": "C"},
    "column missing": {"A": "4", "C": "7", "D": "8", "answer": "C"},
    "column null": {"option_a": 4, "option_b": None, "option_c": 7, "option_d": 8, "answer": "c"},
    "column nan": {"opa": 4, "opb": math.nan, "opc": 7, "opd": 8, "cop": 2},
    "numbers from 1": {"choice1": "4", "choice2": " ", "choice3": "7", "choice4": "8", "label": 3},
    "numbers from 0": {"choice0": "4", "choice1": "", "choice2": "7", "choice3": "8", "label": 2},
    "option text": {"option1": "4", "option2": "", "option3": "7", "option4": "8", "answer": "7"},
    "list and letter": {"options": LIST, "answer": "C"},
    "list with null and index": {"choices": ["4", None, "7", "8"], "answer": 2},
    "list and option text": {"choices": LIST, "answer": "7"},
    "texts with letters": {"options": ["A) 4", "", "C) 7", "D) 8"], "answer": "C"},
    "letters without the empty one": {"options": ["A) 4", "C) 7", "D) 8"], "answer": "C"},
    "one text": {"options": "a ) 4 , b ) , c ) 7 , d ) 8", "correct": "c"},
    "texts and labels": {"choices": {"text": LIST, "label": LABELS}, "answerKey": "C"},
    "texts and some labels": {
        "choices": {"text": ["4", "7", "8"], "label": ["A", "C", "D"]},
        "answerKey": "C",
    },
    "texts and numbers": {"choices": {"text": LIST, "label": ["1", "2", "3", "4"]}, "answerKey": 3},
    "objects": {"choices": OBJECTS, "answer": "C"},
    "object": {"options": {"A": "4", "B": None, "C": "7", "D": "8"}, "answer_idx": "C"}
    | {"answer": "7"},
    "object without the empty one": {"options": {"A": "4", "C": "7", "D": "8"}, "answer": "C"},
}


@pytest.mark.slow
@pytest.mark.parametrize("layout", WITH_EMPTY)
def test_empty_option_leaves_the_letters_of_others(tmp_path: Path, layout: str) -> None:
    row = {"question": Q} | WITH_EMPTY[layout]
    options = {"answer_format": "index_from_1"} if layout == "numbers from 1" else {}
    assert load(tmp_path, [row], **options) == [(f"{Q}\n\nA. 4\nC. 7\nD. 8", "C")]
    full = {"question": "Full?"} | LAYOUTS["a column each"]
    if row.keys() == full.keys():
        assert load(tmp_path, [full | {"question": "?"}, row])[1][1] == "C"


def test_answer_that_names_an_empty_option_is_invalid(tmp_path: Path) -> None:
    rows = [LAYOUTS["a column each"] | {"question": f"{i}?"} for i in range(20)]
    rows[3] = rows[3] | {"C": ""}
    with pytest.raises(UserError, match="line 4: 'C' is not the letter of any of the 3 options"):
        load(tmp_path, rows)


def test_an_index_that_counts_from_1_is_told_by_the_rows(tmp_path: Path) -> None:
    rows = [{"question": f"{Q} {i}", "choices": TEXTS, "answer": i} for i in (1, 4, 3)]
    assert [answer for _, answer in load(tmp_path, rows)] == ["A", "D", "C"]
    rows = [{"question": f"{Q} {i}", "choices": TEXTS, "answer": i} for i in (1, 3)]
    assert [answer for _, answer in load(tmp_path, rows, answer_format="index")] == ["B", "D"]
    found = load(tmp_path, rows, answer_format="index_from_1")
    assert [answer for _, answer in found] == ["A", "C"]


def test_columns_called_answer_may_be_counted_from_1(tmp_path: Path) -> None:
    texts = {"answerA": "4", "answerB": "6", "answerC": "7"}
    rows = [{"question": f"{i}?", **texts, "label": str(i)} for i in (1, 3, 2)]  # SocialIQA
    assert load(tmp_path, rows)[0] == ("1?\n\nA. 4\nB. 6\nC. 7", "A")
    row = {"question": "1+1", "answer": "2", "answer1": "2", "answer2": "two"}  # are spellings
    assert load(tmp_path, [row]) == [("1+1", "2")]


@pytest.mark.slow
def test_the_correct_answer_takes_any_place_among_the_wrong_ones(tmp_path: Path) -> None:
    rows = [
        {"Question": f"{i} + {i}?", "Correct Answer": str(2 * i)}
        | {f"Incorrect Answer {n}": str(2 * i + n) for n in (1, 2, 3)}
        for i in range(40)
    ]
    found = load(tmp_path, rows)
    assert {answer for _, answer in found} == set("ABCD")
    for row, (question, letter) in zip(rows, found, strict=True):
        assert f"\n{letter}. {row['Correct Answer']}" in question
    assert load(tmp_path, rows[::-1]) == found[::-1]
    lists = [
        {"question": row["Question"], "correct_answer": row["Correct Answer"]}
        | {"incorrect_answers": [row[f"Incorrect Answer {n}"] for n in (1, 2, 3)]}
        for row in rows
    ]
    assert load(tmp_path, lists) == found
    row = {"Question": "What follows C?", "Correct Answer": "D"}
    row |= {f"Incorrect Answer {n}": "ABC"[n - 1] for n in (1, 2, 3)}
    ((question, letter),) = load(tmp_path, [row])  # the letter of a place, not the answer's own
    assert f"\n{letter}. D" in question


@pytest.mark.slow
def test_an_option_that_is_always_marked_first_takes_any_place(tmp_path: Path) -> None:
    """As the correct one of TruthfulQA."""
    rows = [
        {"question": f"{i} + {i}?"}
        | {"mc1_targets": {"choices": [str(2 * i + n) for n in range(4)], "labels": [1, 0, 0, 0]}}
        for i in range(40)
    ]
    found = load(tmp_path, rows)
    assert {answer for _, answer in found} == set("ABCD")
    for i, (question, letter) in enumerate(found):
        assert f"\n{letter}. {2 * i}" in question
    rows[1]["mc1_targets"]["labels"] = [1, 1, 0, 0]
    with pytest.raises(UserError, match="line 2: column 'mc1_targets' marks 2 of 4 options"):
        load(tmp_path, rows)


def test_spellings_of_an_answer_are_no_options(tmp_path: Path) -> None:
    for answer in ("7", 2):
        row = {"question": Q, "answer": answer, "answers": [answer, str(answer), "seven"]}
        assert load(tmp_path, [row]) == [(Q, str(answer))]
    pair = [{"label": i, "text": text} for i, text in enumerate(("no", "yes"))]  # numbered
    with pytest.raises(UserError, match="found no answer column"):
        load(tmp_path, [{"question": Q, "choices": pair}])


@pytest.mark.slow
def test_a_mixture_has_questions_with_and_without_options(tmp_path: Path) -> None:
    plain = [{"question": f"{i}?", "answer": f"so\n#### {i}"} for i in range(250)]
    choices = [{"question": f"{Q} {i}", "choices": TEXTS, "answer": i % 4} for i in range(8)]
    found = load(tmp_path, plain + choices)
    assert found[7] == ("7?", "7") and found[-1] == (f"{Q} 7\n\nA. 4\nB. 6\nC. 7\nD. 8", "D")
    assert load(tmp_path, choices + plain) == found[250:] + found[:250]
    letters = [{"question": f"{i}!", "options": TEXTS, "answer": "C"} for i in range(250)]
    assert load(tmp_path, choices + letters)[-1] == ("249!\n\nA. 4\nB. 6\nC. 7\nD. 8", "C")
    columns = [row | dict.fromkeys("AB", "") for row in plain]
    columns += [{"question": "Even?", "A": "1", "B": "2", "answer": "B"}]
    assert load(tmp_path, columns)[-1] == ("Even?\n\nA. 1\nB. 2", "B")
    rows = [row | {"question": f"{i}?"} for i, row in enumerate(choices * 2)]
    rows[2]["choices"] = None
    with pytest.raises(UserError, match="line 3: has options that are a NoneType"):
        load(tmp_path, rows)  # too few for a mixture


def test_options_can_be_left_out(tmp_path: Path) -> None:
    row = {"question": Q, "choices": TEXTS, "answer": "7"}
    assert load(tmp_path, [row], options_column=None) == [(Q, "7")]
    with pytest.raises(UserError, match=r"answer_format=index is for multiple choice"):
        load(tmp_path, [row], options_column=None, answer_format="index")


def test_columns_that_are_called_a_and_b_are_not_always_options(tmp_path: Path) -> None:
    assert load(tmp_path, [{"question": "3 + 1", "a": 3, "b": 1, "answer": 4}]) == [("3 + 1", "4")]


def test_an_answer_that_names_no_option_is_refused(tmp_path: Path) -> None:
    with pytest.raises(
        UserError, match=r"'answer' matches none of them .*data.options_column=null"
    ):
        load(tmp_path, [{"question": Q, "choices": TEXTS, "answer": "eleven"}])
    rows = [{"question": f"{Q} {i}", "choices": TEXTS, "answer": "ABCDE"[i % 5]} for i in range(5)]
    with pytest.raises(
        UserError, match="rows.jsonl, line 5: .*'E' is not the letter of any of the 4"
    ):
        load(tmp_path, rows, answer_format="letter")


def test_initials_of_names_are_no_letters_of_options() -> None:
    names = ["B. Franklin", "C. Darwin", "J. Adams"]
    row = {"question": "Who wrote it?", "choices": names, "answer": "B"}
    assert correct_letter(row, ("choices",), "answer", "letter") == "B"
    assert row_options(row, ("choices",)).texts == names


@pytest.mark.slow
@pytest.mark.parametrize("label", [-1, "-1", -1.0])
@pytest.mark.parametrize("names", [("opa", "opb"), ("A", "B"), ("option_1", "option_2")])
def test_options_without_labels_are_refused(tmp_path, names, label):
    options = dict(zip(names, ("cat", "dog"), strict=True))
    rows = [{"question": f"{i}?", **options, "answer": label} for i in range(3)]
    with pytest.raises(UserError, match="data.answer_column=null"):
        load(tmp_path, rows)
    found = load(tmp_path, rows, answer_column=None, options_column=names)
    assert found[0] == ("0?\n\nA. cat\nB. dog", "")
    assert load(tmp_path, rows, options_column=None)[0] == ("0?", "-1")


@pytest.mark.slow
@pytest.mark.parametrize("answer", ["D", 4, "4.0", "z"])
@pytest.mark.parametrize("names", [[*"ABCD"], ["first", "second", "third", "fourth"]])
def test_names_of_listed_columns_change_no_option(
    tmp_path: Path, names: list[str], answer: Any
) -> None:
    row = {"question": "Last?", "answer": answer, **dict(zip(names, "wxyz", strict=True))}
    (prompt,) = loaded_rows.load(tmp_path, [row], options_column=names)
    assert (prompt.question, prompt.answer) == ("Last?\n\nA. w\nB. x\nC. y\nD. z", "D")
    with pytest.raises(UserError, match="matches none of them"):
        loaded_rows.load(tmp_path, [row | {"answer": "neither"}], options_column=names)


@pytest.mark.parametrize("write", [list, json.dumps, repr])
def test_letters_inside_listed_options_are_no_labels(write: Any) -> None:
    texts = ["Take vitamin A.", "Take vitamin B."]
    assert row_options({"choices": write(texts)}, ["choices"]).texts == texts


def test_more_options_than_letters_are_refused(tmp_path: Path) -> None:
    row = {"question": "Which?", "choices": [f"x{i}" for i in range(30)], "answer": 28}
    with pytest.raises(UserError, match="more than 26 options"):
        loaded_rows.load(tmp_path, [row], answer_format="index")


@pytest.mark.parametrize("flag", [bool, int])
def test_second_of_two_options_can_be_marked(flag: Any) -> None:
    row = {"choices": [{"text": text, "is_correct": flag(i)} for i, text in enumerate("xy")]}
    assert correct_letter(row, ["choices"], "choices", "mark") == "B"


def test_option_with_the_text_a_does_not_reveal_the_answers(tmp_path: Path) -> None:
    rows = [
        {"question": f"{x}?", "choices": {"text": [x, "y", "z"], "correct": [1, 0, 0]}}
        for x in "Abcdefgh"
    ]
    assert len({prompt.answer for prompt in loaded_rows.load(tmp_path, rows)}) > 1


def test_chat_has_no_letters_of_shuffled_options(tmp_path: Path) -> None:
    chat = [{"role": "user", "content": "Rome or Oslo?"}]
    row = {"prompt": chat, "correct_answer": "Rome", "distractor1": "Oslo"}
    assert loaded_rows.load(tmp_path, [row])[0].answer == "Rome"


@pytest.mark.parametrize("listed", ["", " A. Rome B. Oslo"])
def test_chat_without_its_options_gets_a_warning(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, listed: str
) -> None:
    chat = [{"role": "user", "content": f"Which?{listed}"}]
    loaded_rows.load(tmp_path, [{"prompt": chat, "choices": ["Rome", "Oslo"], "answer": "A"}])
    assert ("not part of the prompts" in caplog.text) == (not listed)


def indexed(labels: list[int]) -> list[dict[str, Any]]:
    return [{"question": f"Q{i}?", "choices": [*"xyz"], "answer": x} for i, x in enumerate(labels)]


def test_index_that_may_count_from_0_or_1_is_refused(tmp_path: Path) -> None:
    with pytest.raises(UserError, match="data.answer_format=index_from_1"):
        loaded_rows.load(tmp_path, indexed([1, 2]))
    for name, letter in (("index", "B"), ("index_from_1", "A")):
        assert loaded_rows.load(tmp_path, indexed([1, 2]), answer_format=name)[0].answer == letter


def test_resumed_run_keeps_counting_options_from_0(tmp_path: Path) -> None:
    context = contextvars.copy_context()
    context.run(is_resuming.set, True)
    assert context.run(loaded_rows.load, tmp_path, indexed([1, 2]))[0].answer == "B"


@pytest.mark.slow
@pytest.mark.parametrize("last, letter", [(0, "B"), (3, "A")])
def test_one_late_answer_decides_how_options_count(tmp_path: Path, last: int, letter: str) -> None:
    assert loaded_rows.load(tmp_path, indexed([1] * 250 + [last]))[0].answer == letter


def test_validation_file_counts_options_like_training(tmp_path: Path) -> None:
    for name, labels in (("train", [1, 3]), ("val", [1])):
        (tmp_path / f"{name}.json").write_text(json.dumps(indexed(labels)))
    source = FilePrompts(str(tmp_path / "train.json"), val_path=str(tmp_path / "val.json"))
    assert [source.load(split)[0].answer for split in ("train", "val")] == ["A", "A"]


@pytest.mark.parametrize("names", [("option_a", "option_b"), ("A", "B")])
def test_options_are_not_left_out_for_a_few_bad_answers(tmp_path: Path, names: Any) -> None:
    options = dict(zip(names, "xy", strict=True))
    rows = [{"question": f"Q{i}?", "answer": x} | options for i, x in enumerate([*"ABAB", "A,B"])]
    with pytest.raises(UserError, match="4 of 5 answers.*data.answer_format=letter"):
        loaded_rows.load(tmp_path, rows)
    prompts = loaded_rows.load(tmp_path, rows, answer_format="letter", on_bad_row="skip")
    assert [prompt.question.endswith("B. y") for prompt in prompts] == [True] * 4
    assert loaded_rows.load(tmp_path, rows, options_column=None)[0].question == "Q0?"
