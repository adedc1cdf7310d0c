"""A study, a run and `rlzoo evaluate` warn of a suite whose questions are in the training data."""

import itertools
import json
from types import SimpleNamespace

import numpy as np
import pandas as pd
import pyarrow
import pyarrow.parquet as pq
import pytest

from rlzoo.cli.study.evaluation import plan_evaluation
from rlzoo.cli.study.overlap import LEAKS, compare_with_training_data
from rlzoo.cli.study.variants import Job, Variant
from rlzoo.data.lazy import index_prompts
from rlzoo.data.mixture import Mixture
from rlzoo.data.prompts import FilePrompts
from rlzoo.data.question_keys import (
    QUESTION_KEYS,
    is_trained_on,
    keys_of_prompts,
    write_keys,
)
from rlzoo.data.tasks.arithmetic import ArithmeticPrompts
from rlzoo.data.templates import PromptTemplate
from rlzoo.datamodule import RolloutDataModule
from rlzoo.errors import UserError
from rlzoo.evaluation.suites import Suite
from rlzoo.logs.warning_files import read_warnings
from rlzoo.models.tokenizer import load_tokenizer
from rlzoo.rewards.weighted import to_weighted
from rlzoo.samplers import Uniform
from rlzoo.types import Prompt
from rlzoo.types.prompts import row_key
from rlzoo.types.sources import Source
from tests.evaluation.evaluations import passed
from tests.evaluation.report.generated import Call, write_episodes, write_run
from tests.helpers import number_run

KEEP = "on_overlap=warn"
REPLAYED = Prompt("p", "What is 3 + 7?", "10", token_ids=(1, 2))


@pytest.mark.parametrize(("split", "overlaps"), [("train", True), ("test", False)])
def test_run_warns_of_a_suite_that_it_trains_on(split, overlaps, caplog):
    source = ArithmeticPrompts(num_train=8, num_val=4)
    sizes = {"prompts_per_epoch": 8, "responses_per_prompt": 2, "responses_per_step": 16}
    data = RolloutDataModule(source, load_tokenizer("tiny"), Uniform(), **sizes)
    data.setup("fit")
    Suite(ArithmeticPrompts(num_train=12, num_test=12), split=split).prepare("mine", data)
    assert ("eval.mine: 8 of 12 questions are also training" in caplog.text) == overlaps
    assert ("training prompts" in caplog.text) == overlaps


def chat(question, system=None):
    first = [] if system is None else [{"role": "system", "content": system}]
    return [*first, {"role": "user", "content": question}]


ROW_FORMS = {
    "plain": lambda text: {"question": text},
    "spaced": lambda text: {"question": f" {text.upper().replace(' + ', '+').replace(' ', '  ')}"},
    "system": lambda text: {"question": text, "system": f"Be brief about {len(text)}."},
    "chat": lambda text: {"messages": chat(text)},
    "chat with system": lambda text: {"messages": chat(text, "Be brief.")},
}


def write_questions(path, numbers, form="plain", **columns):
    rows = (ROW_FORMS[form](f"What is {i} + 7?") | {"answer": i + 7} | columns for i in numbers)
    path.write_text("\n".join(map(json.dumps, rows)))
    return str(path)


@pytest.mark.slow
@pytest.mark.parametrize("is_lazy", [False, True])
def test_count_is_independent_of_the_form_of_rows(is_lazy, tmp_path, monkeypatch):
    monkeypatch.setattr("rlzoo.data.prompts.MAX_EAGER", 0 if is_lazy else 100)
    keys, suites = [], []
    for form in ROW_FORMS:
        train = write_questions(tmp_path / f"train {form}.jsonl", [*range(8, 20), 8, 9], form)
        keys.append(
            keys_of_prompts(index_prompts(FilePrompts(train, val_fraction=0).load("train")))
        )
        test = write_questions(tmp_path / f"test {form}.jsonl", range(12), form)
        suites.append(FilePrompts(None, test_path=test).load("test"))
    for trained, questions in itertools.product(keys, suites):
        assert is_trained_on(questions, trained).tolist() == [False] * 8 + [True] * 4


@pytest.mark.parametrize(("on_overlap", "last"), [("warn", True), ("drop", False)])
def test_dropped_prompts_count_without_a_second_load(on_overlap, last):
    """A study, which has no tokenizer, must find the same count as the run."""
    texts = [*(f"{i} + 1?" for i in range(8)), "very " * 40, "long " * 40]
    prompts = [Prompt(str(i), text, "1") for i, text in enumerate(texts)]
    splits = {"train": prompts, "val": [Prompt("v", "2 + 2?", "4"), prompts[-1]]}
    one_shot = SimpleNamespace(load=splits.pop, template=PromptTemplate())
    sizes = {"prompts_per_epoch": 8, "responses_per_prompt": 2, "responses_per_step": 16}
    sizes |= {"max_prompt_tokens": 24, "on_too_long": "drop", "on_overlap": on_overlap}
    source = Mixture({"mine": Source(one_shot)})
    data = RolloutDataModule(source, load_tokenizer("tiny"), Uniform(), **sizes)
    data.setup("fit")
    assert len(data.train_prompts) == 8
    assert is_trained_on(prompts, data.training_keys()).tolist() == [True] * 9 + [last]


def test_case_and_spacing_do_not_hide_a_question():
    keys = keys_of_prompts(index_prompts([Prompt("a", "Größe von 1 23 + x?", "1")]))
    cases = itertools.product((str, str.upper, str.lower), ("", "  ", "\n", "\u00a0"))
    texts = [case(f"Größe{gap}von 1 {gap}23{gap}+{gap}x{gap}?") for case, gap in cases]
    texts += ["Größe von 12 3 + x?", "Größe von 1 23 - x?"]
    questions = [Prompt(text, text, "1") for text in texts]
    assert is_trained_on(questions, keys).tolist() == [True] * 12 + [False] * 2


def test_keys_of_a_released_run_still_match():
    keys = np.array([row_key("What is 1 + 1?")], np.uint64)
    assert is_trained_on([Prompt("a", "What is 1 + 1?", "2", row_hash=7)], keys).all()


def test_instruction_of_many_rows_is_compared_by_row():
    def prompts(*rows):
        return [Prompt(str(seed), question, "", row_hash=seed) for question, seed in rows]

    train = index_prompts(prompts(("Play.", 1), ("Play.", 2), ("1 + 1?", 3)))
    test = prompts(("Play.", 2), ("Play.", 4), ("1 + 1?", 5), ("1 + 2?", 3))
    keys = keys_of_prompts(train)
    assert is_trained_on(test, keys).tolist() == [True, False, True, False]


@pytest.mark.slow
@pytest.mark.sweep("mixture", "sft")
@pytest.mark.parametrize(
    ("overrides", "count"),
    [
        pytest.param(["data=a.jsonl"], 7, id="held_out"),
        pytest.param(
            ["data=[a.jsonl,b.jsonl]", "data.val_path=[test.jsonl,test.jsonl]", KEEP],
            12,
            id="mixture",
        ),
        pytest.param(["data=a.jsonl", "data.val_path=b.jsonl", "on_overlap=drop"], 6, id="drop"),
        pytest.param(
            ["algo=sft", "max_updates=50", "data=b.jsonl", "data.val_path=b.jsonl", KEEP],
            6,
            id="sft",
        ),
        pytest.param(
            ["algo=sft", "max_updates=50", "datamodule.corpus=[['What is 3 + 7?',a]]"],
            1,
            id="corpus",
        ),
        pytest.param(["replay=step.parquet"], 1, id="replay"),
        pytest.param(
            ["environment=calculator", "data=b.jsonl", "data.val_path=a.jsonl"], 4, id="tools"
        ),
    ],
)
def test_study_counts_each_kind_of_training_data(overrides, count, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    write_questions(tmp_path / "a.jsonl", range(8))
    write_questions(tmp_path / "b.jsonl", range(6, 12), solution="It is easy.")
    write_questions(tmp_path / "test.jsonl", range(16))
    write_episodes(tmp_path / "run", [[Call(0, "", "4")]], prompts=[REPLAYED])
    (tmp_path / "run/rollouts/step_000000.parquet").rename("step.parquet")
    job = Job(Variant((("variant", "A"),), tuple(overrides)), 0)
    (result,) = compare_with_training_data([job], tmp_path, plan_evaluation(["test.jsonl"]), ())
    assert not result.warnings
    assert result.evaluation_warnings[0].message.startswith(f"eval.file: {count} of 16 questions")
    leaks = pd.read_csv(LEAKS)
    assert leaks[["suite", "variants"]].to_numpy().tolist() == [["test", "A"]] * count
    assert {*leaks.question} <= {f"What is {i} + 7?" for i in range(12)}
    write_questions(tmp_path / "test.jsonl", range(12, 16))
    compare_with_training_data([job], tmp_path, plan_evaluation(["test.jsonl"]), ())
    assert not (tmp_path / LEAKS).exists()


@pytest.mark.slow
def test_list_has_the_questions_that_a_kept_run_trained_on(tmp_path, monkeypatch):
    """`--changed keep` uses a run whose training data may no longer have these questions."""
    monkeypatch.chdir(tmp_path)
    write_questions(tmp_path / "train.jsonl", range(20, 28))
    write_questions(tmp_path / "test.jsonl", range(8))
    job = Job(Variant((("variant", "A"),), ("data=train.jsonl",)), 0)
    run_dir = write_run(tmp_path / job.name, 0, [0.1, 0.2])
    write_keys(run_dir, keys_of_prompts(index_prompts([REPLAYED])))
    compare_with_training_data([job], tmp_path, plan_evaluation(["test.jsonl"]), [job])
    assert [*pd.read_csv(LEAKS).question] == [REPLAYED.question]


@pytest.mark.slow
def test_evaluation_counts_by_stored_keys_or_else_rollouts(tmp_path, caplog):
    run = number_run.train(tmp_path / "run", max_responses=32, max_response_tokens=2, val_every=0)
    trained = pq.read_table(run / "rollouts" / "step_000001.parquet")["question"][0].as_py()
    (run / "rollouts" / "step_000000.parquet").write_text("damaged")
    rows = [{"question": question, "answer": "1"} for question in (trained, "1 + 0", "0 + 1")]
    pq.write_table(pyarrow.Table.from_pylist(rows), tmp_path / "asked.parquet")
    settings = (f"eval={tmp_path / 'asked.parquet'}", "k=1", "max_response_tokens=2")
    for model, count in (("checkpoints/last.ckpt", "1"), ("policy", "1"), ("", "at least 1")):
        caplog.clear()
        # The last evaluation continues the one before it, whose warning it replaces.
        folder = tmp_path / ("checkpoint" if model.endswith("ckpt") else "policy")
        if not model:
            (run / QUESTION_KEYS).write_text("damaged")
        passed(f"model={run / model}", *settings, f"run_dir={folder}")
        (message,) = (x.message for x in read_warnings(folder) if "also training" in x.message)
        assert message.startswith(f"eval.file: {count} of 3 questions")
        assert message in caplog.text


def test_suite_needs_answers_only_if_the_reward_reads_them(tmp_path):
    path = tmp_path / "poems.jsonl"
    path.write_text('{"question": "Write a poem."}')
    suite = Suite(FilePrompts(str(path), test_path=str(path), answer_column="optional"))
    source = ArithmeticPrompts(num_train=8, num_val=4)
    sizes = {"prompts_per_epoch": 8, "responses_per_prompt": 2, "responses_per_step": 16}
    data = RolloutDataModule(source, load_tokenizer("tiny"), Uniform(), **sizes)
    data.setup("fit")
    data.reward = to_weighted(lambda completions: [*map(len, completions)])
    assert len(suite.prepare("poems", data).prompts) == 1
    data.reward = to_weighted(lambda solution_str, ground_truth: solution_str == ground_truth)
    with pytest.raises(UserError, match="no reference answer"):
        suite.prepare("poems", data)
