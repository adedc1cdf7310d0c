"""docs/data.md: its examples run, and do what the page says."""

import json
import re

import pytest

import rlzoo
from rlzoo.data.prompts import FilePrompts
from tests.helpers.doc_pages import ROOT, rows_of
from tests.helpers.manual import follow_page
from tests.manual.short_runs import (
    NO_CHECKPOINT,
    NO_EXPORT,
    NO_VALIDATION,
    ONE_STEP,
    SHORT_RESPONSES,
    in_python,
    in_runs,
)

pytestmark = pytest.mark.slow
PAGE = "docs/data.md"


@pytest.fixture(scope="module")
def reader(tmp_path_factory):
    settings = (*ONE_STEP, SHORT_RESPONSES, NO_CHECKPOINT, NO_EXPORT)
    stand_ins = {
        "max_responses=256": "max_responses=32",
        "max_responses: 256": "max_responses: 32",
        "avg_at_8": "avg_at_1",
        **in_runs(["nested", "brief", "two"], NO_VALIDATION),
        **in_python([*settings, NO_VALIDATION]),
    }
    folder = tmp_path_factory.mktemp("data")
    return follow_page(PAGE, folder, replace=stand_ins, run_settings=settings)


def load(reader, name):
    return rlzoo.load(reader.folder / "outputs" / name)


def test_shown_output_is_printed(reader):
    layout, *_, prompt = re.findall(r"```text\n(.*?)\n```", (ROOT / PAGE).read_text(), re.DOTALL)
    assert layout in reader.output_of("outputs/sums")
    assert prompt in reader.output_of("outputs/brief")


@pytest.mark.parametrize("name", ["sums", "nested", "hashes", "split", "skipped"])
def test_questions_have_their_answers(reader, name):
    answers = {row["question"]: row["answer"] for row in reader.scope["rows"]}
    responses = load(reader, name).rollouts
    assert [*responses["answer"]] == [answers[question] for question in responses["question"]]
    assert responses["reward"].max() == 1


def test_options_are_listed_and_the_answer_is_a_letter(reader):
    for response in load(reader, "quiz").rollouts.itertuples():
        number = int(response.question.split()[1])
        assert response.question == f"Is {number} even or odd?\n\nA. even\nB. odd"
        assert response.answer == "AB"[number % 2]


def test_chat_gets_no_additions(reader):
    prompt = "<|system|>Be brief.<|user|>What is 10 + 10?<|assistant|>"
    assert prompt in reader.output_of("outputs/chats")


def test_validation_file_is_not_trained_on(reader):
    held_out = {row["question"] for row in reader.scope["rows"][80:]}
    run = load(reader, "split")
    assert held_out.isdisjoint(run.rollouts["question"])
    assert run.metrics["responses/val"][0] == len(held_out)


@pytest.mark.parametrize(
    ("name", "source"), [("two", "arithmetic"), ("mixture", "mine"), ("rewards", "math")]
)
def test_weights_are_the_shares(reader, name, source):
    assert load(reader, name).metrics[f"source/{source}/response_share"].iloc[-1] == 0.75


def test_source_has_its_own_reward(reader):
    responses = load(reader, "rewards").rollouts
    assert (responses["reward"] < 0).equals(responses["source"] == "style")


def test_validation_accuracy_is_weighted(reader):
    row = load(reader, "mixture").metrics.iloc[0]
    expected = 0.75 * row["val/source/mine/avg_at_1"] + 0.25 * row["val/source/products/avg_at_1"]
    assert row["val/avg_at_1"] == pytest.approx(expected)


def test_answer_formats_read_the_cells_of_the_table(tmp_path):
    table = [re.findall(r"`(.+?)`", row) for row in rows_of(PAGE, "Read reference answers")]
    examples = [row[:3] for row in table if len(row) > 2]
    assert len(examples) == 5
    for answer_format, cell, answer in examples:
        value = json.loads(cell) if cell.startswith("[") else cell
        path = tmp_path / f"{answer_format}.jsonl"
        path.write_text(json.dumps({"question": "Which?", "answer": value}))
        source = FilePrompts(str(path), answer_format=answer_format, val_fraction=0.0)
        assert [prompt.answer for prompt in source.load("train")] == [answer]
