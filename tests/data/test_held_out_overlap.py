"""Training leaves out the questions of the validation set, the test set and the benchmarks."""

import json
from dataclasses import replace
from types import SimpleNamespace
from unittest import mock

import pytest

import rlzoo
from rlzoo.callbacks import Validation
from rlzoo.data.lazy import as_lazy
from rlzoo.data.overlap import keys_to_drop, without_keys
from rlzoo.data.prompts import FilePrompts
from rlzoo.data.question_keys import is_trained_on, keys_of_split
from rlzoo.data.templates import PromptTemplate
from rlzoo.datamodule import RolloutDataModule
from rlzoo.errors import UserError
from rlzoo.evaluation.suites import Suite
from rlzoo.loop.supervised.data import SFTDataModule
from rlzoo.models.tokenizer import load_tokenizer
from rlzoo.rewards.math.majority_vote import MajorityVote
from rlzoo.rewards.weighted import to_weighted
from rlzoo.samplers import Uniform
from rlzoo.types import Prompt
from tests.helpers import warm


def sums(numbers):
    return [Prompt(str(i), f"What is {i} + 7?", str(i + 7), f"It is {i + 7}.") for i in numbers]


def remaining(train, held_out, on_overlap="auto", **options):
    keys = keys_to_drop(as_lazy(train), {"validation": held_out}, on_overlap, **options)
    return [*without_keys(as_lazy(train), keys)]


def test_copies_are_found_by_question_and_not_by_id():
    train = sums(range(8))
    variants = [Prompt("a", "what is 0+7?", "7"), replace(train[0], id="b", row_hash=5)]
    held_out = [Prompt("2", "WHAT IS 0 + 7 ?", "7"), Prompt("3", "What is 1 + 7?", "0", row_hash=9)]
    assert remaining(train + variants, held_out) == train[2:]


def test_rows_with_one_instruction_are_compared_whole():
    games = [Prompt(str(i), "Play.", "won", row_hash=i + 1) for i in range(8)]
    held_out = [replace(games[0], id="copy"), games[7]]
    assert remaining(games[:7], held_out) == games[1:7]
    assert is_trained_on(held_out, keys_of_split(as_lazy(games[:7]))).tolist() == [True, False]


@pytest.mark.parametrize(("on_overlap", "shared"), [("auto", 5), ("drop", 8), ("error", 1)])
def test_too_much_overlap_names_the_setting(on_overlap, shared):
    train = sums(range(8))
    with pytest.raises(UserError, match=f"{shared} of 8 training prompts.*on_overlap="):
        remaining(train, train[:shared], on_overlap)
    assert remaining(train, train[: shared - 1], on_overlap) == train[shared - 1 :]
    assert remaining(train, train, "warn") == train


def test_training_without_references_keeps_its_overlap():
    train = sums(range(8))
    unanswered = [replace(prompt, answer="") for prompt in train]
    assert remaining(unanswered, train, uses_references=None) == unanswered
    assert remaining(train, train[:1], uses_references=None) == train[1:]


def write(path, numbers):
    rows = (
        {"question": x.question, "answer": x.answer, "solution": x.solution} for x in sums(numbers)
    )
    path.write_text("\n".join(map(json.dumps, rows)))
    return str(path)


@pytest.fixture
def files(tmp_path):
    return FilePrompts(
        write(tmp_path / "train.jsonl", range(12)),
        val_path=write(tmp_path / "val.jsonl", [0, 20]),
        test_path=write(tmp_path / "test.jsonl", [1, 21]),
    )


def data_module(source, benchmark=(), state=None, stage="fit", **settings):
    sizes = {"prompts_per_epoch": 4, "responses_per_prompt": 2, "responses_per_step": 8}
    data = RolloutDataModule(source, load_tokenizer("tiny"), Uniform(), **sizes, **settings)
    suite = Suite(SimpleNamespace(load=lambda split: sums(benchmark), template=PromptTemplate()))
    callbacks = [Validation(suites={"mine": suite})]
    data.trainer = SimpleNamespace(callbacks=callbacks, state=SimpleNamespace(fn=stage))
    with mock.patch("rlzoo.rollouts.data.resumed_data_state", return_value=state):
        data.load_prompts()
    return data


def answers(data):
    return [int(prompt.answer) - 7 for prompt in data.train_prompts]


def test_resume_keeps_its_prompts_with_other_benchmarks(files):
    data = data_module(files, benchmark=[2, 22])
    assert answers(data) == [*range(3, 12)]
    state = data.state_dict()
    assert answers(data_module(files, range(12), state)) == answers(data)
    del state["dropped_keys"]
    assert answers(data_module(files, [2], state)) == [*range(12)]
    assert answers(data_module(files, [2], state, on_overlap="drop")) == [*range(1, 12)]


def test_majority_vote_trains_on_its_benchmark(files):
    data = data_module(files, range(12), reward=to_weighted(MajorityVote()))
    assert answers(data) == [*range(12)]


def test_only_fit_refuses_a_benchmark_that_is_the_training_data(files):
    data = data_module(files, range(12), stage="validate")
    data.trainer.state.fn = "fit"
    with pytest.raises(UserError, match="eval.mine.*on_overlap=warn"):
        data.load_prompts()


def test_preset_whose_test_split_is_all_its_data_trains(tmp_path):
    path = write(tmp_path / "all.jsonl", range(20))
    for split in ("test", None):
        assert not FilePrompts(path, split=split, test_split="test").separate_test_prompts()


def test_sft_leaves_out_held_out_questions(files):
    data = SFTDataModule(files, load_tokenizer("tiny"), batch_size=2)
    data.setup("fit")
    assert [x.question for x in data.sample_prompts()] == [x.question for x in sums(range(2, 12))]


@pytest.mark.slow
def test_run_fits_its_sizes_and_resumes_with_another_benchmark(tmp_path):
    data = write(tmp_path / "train.jsonl", range(12))
    settings = {
        "data": data,
        "data.val_path": write(tmp_path / "val.jsonl", [0, 20]),
        "report": False,
    }
    settings |= {"run_dir": tmp_path / "run", "max_response_tokens": 4, "responses_per_step": 8}
    with warm.process_kept():
        rlzoo.train(eval=write(tmp_path / "a.jsonl", [1, 21]), max_responses=8, **settings)
        other = write(tmp_path / "b.jsonl", [2, 22])
        run = rlzoo.train(eval=other, max_responses=80, ckpt_path="last", **settings)
    assert {*run.rollouts["question"]} == {x.question for x in sums(range(2, 12))}
