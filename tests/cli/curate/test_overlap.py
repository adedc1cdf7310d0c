"""Evaluation questions in training data: copies and reworded questions.

`reworded.jsonl` has 55 test questions that a language model reworded. The rule was developed on 34
of them and evaluated once on the 21 that are `held_out`.
"""

import json
import random
from collections.abc import Sequence
from pathlib import Path
from string import ascii_lowercase

import pytest
from datasets import Dataset
from hydra import compose, initialize_config_dir
from hydra.utils import instantiate

from rlzoo.cli.curate.overlap import Overlap
from rlzoo.data.prompts import FilePrompts
from rlzoo.errors import UserError
from rlzoo.types import Prompt
from rlzoo.utils.conf_folder import conf_dir
from tests.data.shared_data import DATA, needs_data

REWORDED = [json.loads(line) for line in Path(__file__).with_name("reworded.jsonl").open()]
FILES = {"minerva": "minerva_math", "olympiad": "olympiad_bench"}
SUITES = ("gsm8k", "math500", "minerva", "olympiad", "aime24", "amc23")


class ListSource:
    """A data source with the given prompts."""

    def __init__(self, prompts: Sequence[Prompt]) -> None:
        self.prompts = prompts

    def load(self, split: str) -> Sequence[Prompt]:
        return self.prompts


@pytest.fixture(scope="module")
def suites() -> dict[str, list[Prompt]]:
    prompts = {}
    for name in SUITES:
        path = f"path={DATA}/benchmarks/{FILES.get(name, name)}.jsonl"
        if name == "gsm8k":
            path = f"test_path={DATA}/gsm8k/test.jsonl"
        with initialize_config_dir(version_base="1.3", config_dir=str(conf_dir())):
            cfg = compose("train", overrides=["run_dir=unused", f"data={name}", f"data.{path}"])
        prompts[name] = list(instantiate(cfg.data).load("test"))
    return prompts


@pytest.mark.slow
@needs_data
def test_all_copies_and_most_reworded_questions_are_found(suites):
    """20 evaluation questions among 2,000 of GSM8K's training questions."""
    rng = random.Random(0)
    copied = [prompt for name in SUITES for prompt in rng.sample(suites[name], 2)][:10]
    chosen = rng.sample([row for row in REWORDED if row["held_out"]], 10)
    reworded = [(row["question"], suites[row["suite"]][row["row"]]) for row in chosen]
    lines = (DATA / "gsm8k" / "train.jsonl").read_text().splitlines()[:2000]
    examples = [json.loads(line) for line in lines]
    rows = [(row["question"], row["answer"].rpartition("#### ")[2]) for row in examples]
    planted = [(p.question, p.answer) for p in copied] + [(q, p.answer) for q, p in reworded]
    indices = rng.sample(range(2000), 20)
    for i, row in zip(indices, planted, strict=True):
        rows[i] = row
    questions, answers = zip(*rows, strict=True)
    stage = Overlap({name: ListSource(prompts) for name, prompts in suites.items()})
    why = stage(Dataset.from_dict({"question": questions, "answer": answers}))

    reasons = [why[i] or "" for i in indices]
    assert all(text.startswith("copies") for text in reasons[:10])
    recall = sum(map(bool, reasons[10:])) / 10
    assert recall >= 0.6, recall  # 13 of all 21
    others = [text for i, text in enumerate(why) if text and i not in indices]
    assert len(others) <= 6, others  # three differ in their numbers only


@pytest.mark.slow
def test_reworded_questions_are_found():
    original = (
        "A bakery sells 35 croissants on Monday and 48 on Tuesday. Each croissant costs 3 dollars"
        " and the flour for all of them 17 dollars. What is the profit?"
    )
    reworded = (
        "Croissants go for 3 dollars at the bakery: 35 were bought on Monday, 48 on Tuesday. Flour"
        " was 17 dollars. Find the profit."
    )
    others = [
        f"Tom walks {i} miles to school. How far is that in {i + 50} days?" for i in range(90)
    ]
    suite = ListSource([Prompt("p", original, "232"), *(Prompt(q, q, "0") for q in others)])
    rows = {
        "question": [reworded, reworded, original, others[3]],
        "answer": ["232.0", "231", "1", "5"],
    }
    reasons = Overlap({"suite": suite})(Dataset.from_dict(rows))
    assert [why and why.partition(" ")[0] for why in reasons] == [
        "rewords",
        None,
        "copies",
        "copies",
    ]
    reasons = Overlap({"suite": suite}, reworded=False)(Dataset.from_dict(rows))
    assert reasons[0] is None and reasons[2] is not None


def test_a_copy_is_removed_even_if_it_is_more_like_another_question_that_it_rewords():
    copied = "Find the smallest prime factor of the number 91 by trial division."
    story = " ".join(a + b for a in ("sun", "moon", "star", "rain") for b in ascii_lowercase)
    question = f"{story}. {copied.replace('by trial division', 'by hand')}"
    reworded = " ".join(reversed(question.split()))
    others = [Prompt(str(i), f"Tom walks {i} miles to school. How far?", "0") for i in range(90)]
    suite = ListSource([Prompt("a", copied, "7"), Prompt("b", reworded, "7"), *others])
    rows = Dataset.from_dict({"question": [question], "answer": ["7"]})
    (reason,) = Overlap({"suite": suite}, reworded=False)(rows)
    assert reason.startswith("copies a question of suite: Find the smallest")


INSTRUCTIONS = {
    "sentences": "Read the statement below and decide whether it is true or false. Think step by"
    " step, and give your verdict as a single word inside a box. {}",
    "after": "{} Is this statement true or false? Think step by step, and give your verdict as a"
    " single word inside a box.",
    "phrase": "Decide step by step and without any further help whether it is true that {}",
}
FACTS = ["whales breathe air", "copper conducts heat", "owls hunt at night", "ice floats on water"]
FACTS += ["glass is made of sand", "bees live in hives"]


@pytest.mark.slow
@pytest.mark.parametrize("answer", ["true", "false"])
@pytest.mark.parametrize("form", INSTRUCTIONS)
def test_shared_instruction_is_no_overlap(form, answer):
    evaluated = "the number ninety-one has no divisor but itself"
    questions = [INSTRUCTIONS[form].format(f"{fact}.") for fact in (*FACTS, evaluated)]
    suite = ListSource([Prompt("p", questions[-1], answer)])
    rows = {"question": questions, "answer": ["true"] * len(questions)}
    *others, copy = Overlap({"suite": suite})(Dataset.from_dict(rows))
    assert not any(others) and copy.startswith("copies")


def test_many_copies_are_no_instruction():
    question = "A bakery sells 35 croissants at 3 dollars each. How much does it earn on that day?"
    questions = [f"{question} Answer in style {letter}." for letter in ascii_lowercase]
    rows = Dataset.from_dict({"question": questions, "answer": ["105"] * len(questions)})
    assert all(Overlap({"suite": ListSource([Prompt("p", question, "105")])})(rows))


def test_an_unreadable_evaluation_set_is_named_by_its_setting():
    suites = {"math500": FilePrompts(None, test_path="nowhere.jsonl")}
    with pytest.raises(UserError, match=r"curate\.overlap\.suites\.math500\.path=nowhere") as error:
        Overlap(suites)(Dataset.from_dict({"question": ["1 + 1?"], "answer": ["2"]}))
    assert " data." not in f" {error.value}"


def test_suite_may_be_the_settings_of_a_file(tmp_path):
    question = "How many primes are there between ten and one hundred?"
    path = tmp_path / "benchmark.csv"
    path.write_text(f"a,b\n{question},21\n")
    suite = {"path": str(path), "question_column": "a", "answer_column": "b"}
    rows = Dataset.from_dict({"question": ["1 + 1?", question], "answer": ["2", "21"]})
    kept, removed = Overlap({"mine": suite})(rows)
    assert kept is None and "mine" in removed


@pytest.mark.parametrize(
    ("suite", "setting"),
    [({}, "path"), ({"path": "nowhere.csv"}, "path"), ({"path": "a", "column": "b"}, "column")],
)
def test_error_of_a_file_names_the_suites_setting(suite, setting):
    rows = Dataset.from_dict({"question": ["1 + 1?"], "answer": ["2"]})
    with pytest.raises(UserError, match=rf"curate\.overlap\.suites\.mine\.{setting}"):
        Overlap({"mine": suite})(rows)
