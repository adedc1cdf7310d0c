"""What a table's layout uses and leaves out, and rows that are more or less than questions."""

import gzip
import json
import logging
from itertools import permutations

import numpy as np
import pytest

from rlzoo.data.mixture import TemplateBySource
from rlzoo.data.prompts import FilePrompts
from rlzoo.data.saved_rows import save_rows
from rlzoo.data.templates import PromptTemplate
from rlzoo.errors import UserError
from rlzoo.models.tokenizer import load_tokenizer
from rlzoo.types import Prompt
from tests.data.loaded_rows import load

pytestmark = pytest.mark.slow


def test_one_line_names_used_and_unused_columns(tmp_path, caplog):
    row = {"prompt": "1+1", "reward_model": {"ground_truth": "2", "style": "rule"}, "level": 3}
    with caplog.at_level(logging.INFO):
        load(tmp_path, [row | {"more": {"a": 1}, "key": "k"}], id_column="key")
    (line,) = caplog.messages
    used, unused = line.split("not used")
    assert all(repr(name) in used for name in ("prompt", "reward_model.ground_truth", "key"))
    assert unused.endswith(": 'reward_model.style', 'level', 'more'.")


ANSWERS = [
    "<answer>B</answer>",
    "<think>Not A.</think>\n<answer> B </answer>",
    "<answer>blue</answer>",
    r"So it is $\boxed{\text{B}}$.",
    "The answer is (B).",
    "Not A.\n#### B",
]


@pytest.mark.parametrize(
    "options", [{"options": ["red", "blue"]}, {"option_a": "red", "option_b": "blue"}]
)
@pytest.mark.parametrize("answer", ANSWERS)
def test_option_is_read_from_a_worked_answer(tmp_path, answer, options):
    (prompt,) = load(tmp_path, [{"problem": "Sky?", "solution": answer} | options])
    assert (prompt.question, prompt.answer) == ("Sky?\n\nA. red\nB. blue", "B")


def test_rows_of_an_environment_need_no_question(tmp_path):
    rows = [{"seed": seed} for seed in range(3)]
    with pytest.raises(UserError, match="data.question_column"):
        load(tmp_path, rows, answer_column="optional")
    prompts = load(tmp_path, rows, answer_column="optional", environment="games.Game")
    assert [prompt.row for prompt in prompts] == rows
    assert len({prompt.id for prompt in prompts}) == 3
    template = PromptTemplate()
    tokenizer = load_tokenizer("tiny")
    template.add_tools([], observe=lambda prompt: f"What is {prompt.row['seed']} + 1?")
    assert "What is 2 + 1?" in tokenizer.decode(
        template.encode(prompts, tokenizer, 99)[2].token_ids
    )
    template.add_tools([], observe=lambda prompt: None)
    with pytest.raises(UserError, match="data.question_column"):
        template.encode(prompts, tokenizer, 99)


@pytest.mark.parametrize(
    ("lines", "num_prompts"),
    [
        (["What is 1+1?,2,", "What is 1+2?,3,", "Total,5,"], 2),
        (["1+1?,2,1.5", "1+2?,3,1", "Gesamt:,5,2.50", ",,"], 2),
        (["1+1?,2,1", "Half?,1/2,2", "Grand total,,3"], 2),
        (["1+1?,2,", "1+2?,3,", "1+4?,5,"], 3),
        (["1+1?,2,", "1+2?,3,", "Dozen,12,"], 3),
        (["one,1,", "two,2,", "three,3,"], 3),
    ],
)
def test_row_of_totals_is_no_question(tmp_path, lines, num_prompts):
    path = tmp_path / "rows.csv"
    path.write_text("\n".join(["question,answer,points", *lines]))
    options = {"val_fraction": 0, "answer_column": "optional"}
    assert len(FilePrompts(str(path), **options).load("train")) == num_prompts
    assert len(FilePrompts(str(path), skip_totals=False, **options).load("train")) == 3


def test_transform_of_a_data_set_is_applied(tmp_path):
    import datasets

    def to_prompts(batch):
        return {"prompt": [f"Be brief. {text}" for text in batch["text"]], "answer": batch["sum"]}

    rows = datasets.Dataset.from_dict({"text": ["1+1", "1+2"], "sum": [2, 3]})
    path = save_rows(rows.with_transform(to_prompts), tmp_path)
    prompts = FilePrompts(str(path), val_fraction=0).load("train")
    assert [(x.question, x.answer) for x in prompts] == [
        ("Be brief. 1+1", "2"),
        ("Be brief. 1+2", "3"),
    ]


def write_rows(path, rows):
    path.parent.mkdir(exist_ok=True)
    path.write_text("\n".join(map(json.dumps, rows)))
    return str(path)


def pairs_in(path, **options):
    prompts = FilePrompts(path, val_fraction=0.0, **options).load("train")
    return [(prompt.question, prompt.answer) for prompt in prompts]


def solutions_in(path):
    source = FilePrompts(path, val_fraction=0.0)
    source.require(solution=True)
    return [prompt.solution for prompt in source.load("train")]


KINDS_OF_ROWS = [
    ("question", {"answer": "7"}),
    ("problem", {"answer": "7"}),
    ("question", {"ground_truth": "7"}),
    ("question", {"solution": r"So \boxed{7}."}),
    ("question", {"solution": "Add them.", "answer": "7"}),
    ("question", {"choices": ["red", "blue"], "answer": "B"}),
    ("question", {"choices": ["red", "blue"], "answer": 0}),
]


@pytest.mark.parametrize("kinds", [*permutations(range(len(KINDS_OF_ROWS)), 2)], ids=str)
def test_files_mean_together_what_they_mean_alone(tmp_path, kinds):
    paths = []
    for kind in kinds:
        name, cells = KINDS_OF_ROWS[kind]
        rows = [{name: f"Task {kind}.{i}?"} | cells for i in range(3)]
        paths.append(write_rows(tmp_path / f"{kind}.jsonl", rows))
    assert pairs_in(tuple(paths)) == pairs_in(paths[0]) + pairs_in(paths[1])


@pytest.mark.parametrize("cells", [{"choices": ["x", "y"], "answer": "B"}, {"answer": {"sum": 7}}])
def test_order_of_two_tasks_changes_no_row(tmp_path, cells):
    rows = [{"question": f"{i}?"} | (cells if i < 200 else {"answer": "7"}) for i in range(400)]
    forward = pairs_in(write_rows(tmp_path / "a.jsonl", rows), answer_format="any")
    backward = pairs_in(write_rows(tmp_path / "b.jsonl", rows[::-1]), answer_format="any")
    assert forward == backward[::-1]


@pytest.mark.parametrize(
    "solution",
    [
        "The final answer is $4.5$. I hope it is correct.",
        "The answer is:\n\\[\n4.5\n\\]",
        "The answer is:\n$$\n4.5\n$$",
        "**The answer is:** 4.5",
        "#### Step 1\nThe answer is 4.5.",
        "So \\boxed{4.5}.\n#### Check\nIt fits.",
    ],
)
def test_text_around_an_answer_is_left_out(tmp_path, solution):
    (prompt,) = load(tmp_path, [{"question": "9/2?", "answer": solution}])
    assert prompt.answer.strip("$") == "4.5"


@pytest.mark.parametrize(
    "cells",
    [
        {f"option_{i + 1}": f"text {i}" for i in range(12)},
        {"answer_choices": str([f"text {i}" for i in range(12)])},
    ],
)
def test_every_option_is_listed(tmp_path, cells):
    (prompt,) = load(tmp_path, [{"question": "Which?", "answer": "B"} | cells])
    assert prompt.question.endswith("K. text 10\nL. text 11")


def test_rewards_get_the_types_of_json(tmp_path):
    row = {"question": "Half?", "answer": {"in": 4, "out": 2.0}, "mass": 1e30}
    (prompt,) = load(tmp_path, [row], answer_format="any")
    assert repr([prompt.row, prompt.ground_truth]) == repr([row, row["answer"]])


@pytest.mark.parametrize("folder", ["mine", "json"])
def test_folder_trains_on_the_file_beside_its_test_file(tmp_path, monkeypatch, folder):
    for name in ("sums", "test", "../outside"):
        write_rows(tmp_path / folder / f"{name}.jsonl", [{"question": name, "answer": "7"}])
    monkeypatch.chdir(tmp_path)
    assert pairs_in(folder) == [("sums", "7")]


@pytest.mark.parametrize(
    ("name", "text"),
    [
        ("a.txt", "[1] Why?"),
        ("a.json", '{"examples": [{"input": "[1] Why?", "target": "7"}]}'),
        ("a.json", '{"data": [{"messages": [{"role": "user", "content": "[1] Why?"}]}]}'),
    ],
)
def test_rows_are_found_in_a_file(tmp_path, name, text):
    (tmp_path / name).write_text(text)
    assert pairs_in(str(tmp_path / name), answer_column=None) == [("[1] Why?", "")]


def test_mixture_renders_each_solution_of_a_question():
    template = TemplateBySource(PromptTemplate(), {})
    prompts = [Prompt("same", "1+1?", "", solution) for solution in ("2", "two")]
    encoded = template.encode(prompts, load_tokenizer("tiny"), 1000)
    assert [prompt.solution for prompt in encoded] == ["2", "two"]


def test_lists_of_one_answer_lose_their_brackets_beside_a_file_of_plain_answers(tmp_path):
    (tmp_path / "a.csv").write_text("question,answer\nA,1\n")
    (tmp_path / "b.csv").write_text("question,answer\nB,['2']\n")
    for paths in permutations(str(tmp_path / name) for name in ("a.csv", "b.csv")):
        assert {x.answer for x in FilePrompts(paths, val_fraction=0.0).load("train")} == {"1", "2"}


@pytest.mark.parametrize("worked", ["\\boxed{4}", "#### 4", "The answer is 4."])
def test_reward_function_gets_a_plain_answer_after_worked_ones(tmp_path, worked):
    rows = [{"question": f"{i}?", "answer": x} for i, x in enumerate([worked] * 200 + ["4"])]
    assert [x.answer for x in load(tmp_path, rows, answer_format="any")] == ["4"] * 201


def test_solution_keeps_the_text_below_a_heading(tmp_path):
    text = "#### Dough\nMix it.\n#### Oven\nBake it."
    rows = [{"question": "Q", "answer": text}]
    assert load(tmp_path, rows, answer_format="hashes")[0].solution == text
    assert solutions_in(write_rows(tmp_path / "a.jsonl", rows)) == [text]


def test_empty_list_as_text_holds_no_options(tmp_path):
    rows = [
        {"question": "P", "choices": ["x", "y"], "answer": "B"},
        {"question": "Q", "choices": [], "answer": "7"},
    ]
    prompts = load(tmp_path, [row | {"choices": str(row["choices"])} for row in rows])
    assert [(x.question, x.answer) for x in prompts] == [("P\n\nA. x\nB. y", "B"), ("Q", "7")]


@pytest.mark.parametrize("choices", [["True", "False"], ["TRUE", "FALSE"], [True, False]])
def test_boolean_answer_names_its_option(tmp_path, choices):
    assert load(tmp_path, [{"question": "Q", "choices": choices, "answer": False}])[0].answer == "B"


@pytest.mark.parametrize("count", [10, 11, 26])
def test_labelled_options_show_their_letters_once(tmp_path, count):
    choices = [f"{chr(ord('A') + i)}. x{i}" for i in range(count)]
    (prompt,) = load(tmp_path, [{"question": "Q", "choices": choices, "answer": choices[-1]}])
    assert (prompt.question, prompt.answer) == ("\n".join(["Q\n", *choices]), choices[-1][0])


@pytest.mark.parametrize("ending", ["**", ".**", "**."])
def test_bold_sentence_gives_a_plain_answer(tmp_path, ending):
    rows = [{"question": "Q", "answer": f"**The answer is 5{ending}"}]
    assert load(tmp_path, rows)[0].answer == "5"


@pytest.mark.parametrize("answer", ["5", "50%", "B", "Paris", "St. Kitts and Nevis"])
@pytest.mark.parametrize("rest", [". It is so.", ", because it fits.", ".\nThe answer is correct."])
def test_remark_after_an_answer_is_left_out(tmp_path, answer, rest):
    (prompt,) = load(tmp_path, [{"question": "Q", "answer": f"The answer is {answer}{rest}"}])
    assert prompt.answer == answer


def test_last_heading_is_no_answer(tmp_path):
    rows = [{"question": "Q", "answer": "#### Dough\nMix it.\n#### Oven\nBake it."}]
    assert load(tmp_path, rows, answer_format="any")[0].answer == rows[0]["answer"]
    with pytest.raises(UserError, match="headings"):
        load(tmp_path, rows)


@pytest.mark.parametrize("names", [*permutations(["solution", "completion", "response"], 2)])
@pytest.mark.parametrize("more", [{}, {"answer": "7"}])
def test_each_file_has_its_own_solution_column(tmp_path, names, more):
    paths = [write_rows(tmp_path / f"{x}.jsonl", [{"question": x, x: x} | more]) for x in names]
    assert solutions_in(paths) == [*names]


def test_ratios_as_options_keep_their_letters(tmp_path):
    (prompt,) = load(tmp_path, [{"question": "Q", "choices": ["a:b", "b:c"], "answer": "b:c"}])
    assert (prompt.question, prompt.answer) == ("Q\n\nA. a:b\nB. b:c", "B")


@pytest.mark.parametrize("work", ["1 << 3 >> 1 = ", "1<<2 = ", "2+2="])
@pytest.mark.parametrize("note", ["<<2+2=4>>", "<< 2 + 2 = 4 >>"])
def test_shift_is_no_calculator_note(tmp_path, work, note):
    (prompt,) = load(tmp_path, [{"question": "Q", "answer": f"{work}{note}4\n#### 4"}])
    assert prompt.solution == f"{work}4\n\\boxed{{4}}"


@pytest.mark.parametrize("cell", ["N", '"N"', r'"[\"1\", N, \"2\"]"'])
def test_endless_exponent_makes_a_row_invalid(tmp_path, cell):
    cell = cell.replace("N", "1e" + "9" * 22)
    path = tmp_path / "a.jsonl"
    path.write_text(f'{{"question": "P", "answer": 1}}\n{{"question": "Q", "answer": {cell}}}')
    assert pairs_in(str(path), on_bad_row="skip") == [("P", "1")]


def test_name_of_a_compressed_file_is_no_url(tmp_path):
    path = tmp_path / "a::b.csv.gz"
    path.write_bytes(gzip.compress(b"question,answer\nQ,7"))
    assert pairs_in(str(path)) == [("Q", "7")]


def test_power_names_its_own_option(tmp_path):
    rows = [{"question": "Q", "choices": ["102", "10²"], "answer": "The answer is 10²"}]
    assert load(tmp_path, rows)[0].answer == "B"


def test_floats_of_two_widths_keep_their_digits(tmp_path):
    rows = [{"question": "P", "answer": np.float32(0.1)}, {"question": "Q", "answer": 0.2}]
    assert pairs_in(str(save_rows(rows, tmp_path))) == [("P", "0.1"), ("Q", "0.2")]


def test_solutions_are_used_after_a_file_of_bare_answers(tmp_path):
    rows = [{"question": "P", "answer": "7"}, {"question": "Q", "answer": "7", "solution": "So 7."}]
    paths = [write_rows(tmp_path / f"{i}.jsonl", [row]) for i, row in enumerate(rows)]
    assert solutions_in(paths) == ["7", "So 7."]
