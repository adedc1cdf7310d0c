"""Answers and questions that a simple parser would misread."""

import json
from itertools import product

import pytest

from rlzoo.data.answers import has_work
from rlzoo.data.prompts import FilePrompts
from rlzoo.errors import UserError
from rlzoo.rewards.math.references import read_reference_answer
from tests.data.loaded_rows import load


@pytest.mark.parametrize("options", [{}, {"id_column": "question"}], ids=["columns", "rows"])
def test_sentence_is_read_from_the_last_answer_is(tmp_path, options):
    rows = [{"question": "2+2", "answer": "The answer is not 3. The answer is 4."}]
    assert load(tmp_path, rows, **options)[0].answer == "4"
    assert len(load(tmp_path, [*rows, rows[0] | {"answer": "The answer is 4"}], **options)) == 1


@pytest.mark.slow
@pytest.mark.parametrize(
    ("cell", "expected"),
    [
        ("0,125", ["0.125", "1.209"]),
        (" 0,125", ["0.125", "1.209"]),
        ("-0,125", ["-0.125", "1.209"]),
        ("1209,500", ["1209.500", "1.209"]),
        ("1 209,500", ["1209.500", "1.209"]),
        ("10,125", ["10,125", "1,209"]),
    ],
)
def test_comma_that_cannot_group_thousands_is_decimal(tmp_path, cell, expected):
    path = tmp_path / "rows.csv"
    path.write_text(f"question;answer\na;{cell}\nb;1,209\n")
    assert [x.answer for x in FilePrompts(str(path), val_fraction=0).load("train")] == expected


@pytest.mark.slow
@pytest.mark.parametrize("column", ["prompt", "instruction"])
def test_constant_column_is_not_taken_for_the_question(tmp_path, column):
    rows = [{column: "Solve", "question": f"Solve {i}", "answer": "1"} for i in range(3)]
    with pytest.raises(UserError, match="could both be the question"):
        load(tmp_path, rows)
    assert [x.question for x in load(tmp_path, rows[:1] * 2)] == ["Solve"]


THOUGHTS = ["Add.", "The answer is 5.\nNo.", r"Maybe \boxed{5}.", "#### 5", "<answer>5</answer>"]
ENDINGS = ["{}", r"So \boxed{{{}}}.", "The answer is {}.", "So.\n#### {}"]


@pytest.mark.slow
@pytest.mark.parametrize("options", [{}, {"id_column": "question"}], ids=["columns", "rows"])
@pytest.mark.parametrize("ending", ENDINGS)
def test_thoughts_are_never_the_answer(tmp_path, ending, options):
    endings = [ending, *(f"<answer>{x}</answer>" for x in ENDINGS)]
    for chosen in (endings, endings[:1], endings[1:]):
        pairs = enumerate(product(THOUGHTS, chosen), 10)
        cells = {str(i): f"<think>{thought}</think>\n\n{x.format(i)}" for i, (thought, x) in pairs}
        rows = [{"question": f"{i}?", "answer": cell} for i, cell in cells.items()]
        assert [x.answer for x in load(tmp_path, rows, **options)] == [*cells]
        assert [*map(read_reference_answer, cells.values())] == [*cells]


def test_thoughts_are_never_the_option(tmp_path):
    cell = "<think>Is it <answer>A</answer>?</think> The answer is B."
    rows = [{"question": "Even?", "choices": ["1", "2"], "answer": cell}]
    assert load(tmp_path, rows)[0].answer == "B"


@pytest.mark.slow
@pytest.mark.parametrize("options", [{}, {"id_column": "question"}], ids=["columns", "rows"])
@pytest.mark.parametrize(
    ("cell", "answer"),
    [
        ("10²", "10²"),
        (r"So \boxed{101₂}.", "101₂"),
        ("１２", "12"),
        ("The answer is:\n42", "42"),
    ],
)
def test_answer_keeps_its_value(tmp_path, options, cell, answer):
    rows = [{"question": "Which?", "answer": cell}]
    assert load(tmp_path, rows, **options)[0].answer == answer


@pytest.mark.slow
@pytest.mark.parametrize(
    ("cell", "answer"),
    [
        ("The answer is 5 cm. This is the radius.", "5 cm"),
        ("The answer is 5 N. That's the force.", "5 N"),
        ("So the answer is therefore 5.", "5"),
        ("The answer is option B. It is even.", "B"),
        ("The answer is The Hague. It is a city.", "The Hague"),
        ("The answer is St. Louis in Missouri.", "St. Louis in Missouri"),
        ("We add.\n\n#### Final Answer\n41", "41"),
        ("We add.\n#### Result:\n\n$x+1$\n\nDone.", "$x+1$"),
        ("We add.\r\n#### Result\r\n$$\r\n41\r\n$$\r\nDone.", "41"),
        ("We look.\n#### Answer\nParis", "Paris"),
        ("We look.\n#### Paris\nDone.", "Paris"),
    ],
)
def test_words_around_the_answer_are_left_out(tmp_path, cell, answer):
    assert load(tmp_path, [{"question": "Which?", "answer": cell}])[0].answer == answer


@pytest.mark.slow
@pytest.mark.parametrize("write", [list, json.dumps, str])
@pytest.mark.parametrize(
    "option",
    [
        lambda label, text: {label: text},
        lambda label, text: dict.fromkeys("ABCD") | {label: text},
        lambda label, text: [label, text],
        lambda label, text: {"key": label, "value": text},
        lambda label, text: {"description": text, "name": f"({label})"},
        lambda label, text: {"option": text},
    ],
)
def test_options_of_any_layout_give_the_same_question(tmp_path, option, write):
    options = [*map(option, "ABC", ["7", "plum", "fig"], strict=True)]
    (prompt,) = load(tmp_path, [{"question": "Q", "options": write(options), "answer": "B"}])
    assert (prompt.question, prompt.answer) == ("Q\n\nA. 7\nB. plum\nC. fig", "B")


def test_markdown_heading_is_not_the_answer(tmp_path):
    rows = [{"question": "2+2", "solution": "#### Step 1\nAdd.\n#### Result\nSo \\boxed{4}."}]
    assert load(tmp_path, rows)[0].answer == "4"


@pytest.mark.parametrize("empty", [None, "", " ", float("nan")])
def test_empty_answer_has_no_format(tmp_path, empty):
    rows = [{"question": "a", "answer": "So.\n#### 4"}, {"question": "b", "answer": empty}]
    assert [x.answer for x in load(tmp_path, rows, answer_column="optional")] == ["4", ""]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("usual", "rare", "options"),
    [
        ({}, {"answer": "4"}, {"answer_column": "optional"}),
        ({}, {"reward_model": {"ground_truth": "4"}}, {"answer_column": "optional"}),
        ({}, {"solution": r"\boxed{4}"}, {"on_bad_row": "skip"}),
        ({}, {"My sum": "4"}, {"answer_column": "My sum", "on_bad_row": "skip"}),
        ({"answer": "4"}, {"persona": "Be brief."}, {"system_column": "persona"}),
        ({"answer": "4"}, {"solution": "Add."}, {}),
        ({"answer": "4"}, {"tolerance": "0.5"}, {"tolerance_column": "auto"}),
    ],
)
def test_order_of_the_rows_changes_no_prompt(tmp_path, usual, rare, options):
    rows = [{"question": f"{i}?"} | usual | (rare if i < 3 else {}) for i in range(210)]

    def read(rows):
        return {
            x.id: (x.answer, x.solution, x.turns, x.row) for x in load(tmp_path, rows, **options)
        }

    assert read(rows[::-1]) == read(rows)


def test_number_is_a_part_of_an_instruction(tmp_path):
    rows = [{"instruction": "Square it.", "input": 5, "answer": 25}]
    assert load(tmp_path, rows)[0].question == "Square it. 5"


def test_chat_as_text_stays_a_chat_beside_a_context(tmp_path):
    chat = [{"role": "user", "content": "Who?"}]
    rows = [{"question": json.dumps(chat), "context": "Ann came.", "answer": "Ann"}]
    assert load(tmp_path, rows)[0].turns == (*chat,)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("cells", "expected"),
    [
        ({"answer": "10²"}, ("Q", "10²")),
        ({"answer": "['18']"}, ("Q", "18")),
        ({"answer": "#### (3,100)"}, ("Q", "(3,100)")),
        ({"answer": "#### 1,2,100"}, ("Q", "1,2,100")),
        ({"answer": r"#### \{1,100\}"}, ("Q", r"\{1,100\}")),
        ({"answer": "#### 0.5,100"}, ("Q", "0.5,100")),
        ({"answer": r"#### Result: \boxed{4}"}, ("Q", "4")),
        ({"answer": str(["a", "b's"])}, ("Q", "a")),
        ({"answer": "#### 0,125"}, ("Q", "0,125")),
        ({"answer": "#### Result\n\\boxed{4}"}, ("Q", "4")),
        ({"question": "[{'role': 'user', 'content': 'array(x)'}]"}, ("array(x)", "1")),
    ],
)
def test_marks_and_lists_keep_their_values(tmp_path, cells, expected):
    rows = [{"question": "Q", "answer": "1"} | cells]
    assert [(x.question, x.answer) for x in load(tmp_path, rows)] == [expected]


@pytest.mark.parametrize(
    "cells",
    [{"answer": "x", "incorrect_answers": ["u", "v"]}, {"answer": ["B"], "choices": ["x", "y"]}],
)
def test_lists_as_text_give_the_same_multiple_choice(tmp_path, cells):
    row = {"question": "Q"} | cells
    (expected,) = load(tmp_path, [row])
    (prompt,) = load(tmp_path, [{name: str(cell) for name, cell in row.items()}])
    assert (prompt.question, prompt.answer) == (expected.question, expected.answer)


@pytest.mark.parametrize(
    ("cells", "question"),
    [
        ({"context": ["a", "", "b"]}, "a\n\nb\nQ"),
        ({"choices": ["(a)", "(b)"]}, "Q\n\nA. (a)\nB. (b)"),
    ],
)
def test_blank_lines_and_bare_labels_are_parts_of_the_question(tmp_path, cells, question):
    assert load(tmp_path, [{"question": "Q", "answer": "B"} | cells])[0].question == question


def test_late_markdown_answer_is_kept_for_a_reward_function(tmp_path):
    answers = ["4"] * 200 + ["#### Title\nText"]
    rows = [{"question": f"{i}?", "answer": answer} for i, answer in enumerate(answers)]
    assert [x.answer for x in load(tmp_path, rows, answer_format="any")] == answers


def test_order_of_files_and_splits_changes_no_answer(tmp_path):
    first, second = (tmp_path / name for name in ("a.csv", "b.csv"))
    first.write_text("question,answer\nA,1\n")
    second.write_text("question,answer,final_answer\nB,It makes two.,2\n")
    for paths in ((first, second), (second, first)):
        source = FilePrompts((*map(str, paths),), val_fraction=0.0)
        assert {x.answer for x in source.load("train")} == {"1", "2"}
    source = FilePrompts(str(second), answer_column="final_answer", val_path=str(first))
    assert source.load("val")[0].answer == "1"


@pytest.mark.slow
@pytest.mark.parametrize("frame", ["<think>a</think>CELL", "<answer>CELL</answer>"])
@pytest.mark.parametrize(
    ("cell", "expected"),
    [
        (r"\boxed{-\boxed{3}}", "-3"),
        (r"\boxed{\boxed{3}, \boxed{4}}", "3, 4"),
        (r"\boxed{3}\% or \boxed{4}\%", r"3\%, 4\%"),
        (r"\\boxed{5\\%}", r"5\%"),
        ("x\r\ny", "x\ny"),
    ],
)
def test_reference_answer_within_tags(tmp_path, frame, cell, expected):
    rows = [{"question": "Q", "answer": frame.replace("CELL", cell)}]
    assert load(tmp_path, rows)[0].answer == expected


def test_line_ends_within_an_answer_are_no_work():
    assert not has_work("<answer>x\r\ny</answer>")
