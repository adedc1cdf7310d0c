"""reasoning-gym's tasks: separate splits, scores of answers, settings and levels."""

import pickle
import sys
from collections.abc import Iterator
from unittest import mock

import pytest

from rlzoo.config.assembly.rewards import as_reward
from rlzoo.data.tasks import grading
from rlzoo.data.tasks.grading import is_safe, read_answers
from rlzoo.data.tasks.reasoning_gym import FIRST_SEEDS, SEEDS_PER_SET, ReasoningGymPrompts
from rlzoo.errors import UserError
from rlzoo.rewards.base import Verdict
from rlzoo.rewards.math.verifier import MathReward
from rlzoo.types import Prompt
from tests.helpers import warm

pytest.importorskip("reasoning_gym", reason="the extra `tasks` is not installed")
pytestmark = pytest.mark.slow  # its installation needs a compiler

RIGHT, WRONG = Verdict.RIGHT, Verdict.WRONG


@pytest.fixture(autouse=True)
def one_server() -> Iterator[None]:
    """All tests share a worker server, because its imports take seconds."""
    with mock.patch(
        "rlzoo.rewards.pool.WorkerServer", lambda grader, *_: warm.kept_server(grader, 1024)
    ):
        yield


def source(tasks, train=20, val=5, test=5, **settings) -> ReasoningGymPrompts:
    return ReasoningGymPrompts(tasks, num_train=train, num_val=val, num_test=test, **settings)


def test_splits_share_no_question_even_if_there_are_few():
    tasks = {"chain_sum": {"max_terms": 2, "max_digits": 1}}  # 200 different questions
    data = source(tasks, train=120, val=30, test=30)
    splits = {split: {p.question for p in data.load(split)} for split in ("train", "val", "test")}
    assert [len(questions) for questions in splits.values()] == [120, 30, 30]
    assert len(set.union(*splits.values())) == 180
    with pytest.raises(UserError, match=r"data.num_test asks for 300 .* only \d{3} different"):
        source(tasks, test=300).load("test")
    with pytest.raises(UserError, match=r"train asks for 90 .* Lower data.num_test or data.num_tr"):
        source(tasks, train=90, test=120).load("train")


def test_sets_of_all_splits_and_seeds_have_seeds_of_their_own():
    """Item i of a set comes from seed + i, for up to SEEDS_PER_SET / 2 items."""
    starts = sorted(
        first + seed * SEEDS_PER_SET for first in FIRST_SEEDS.values() for seed in (0, 1, 999)
    )
    assert min(b - a for a, b in zip(starts, starts[1:], strict=False)) >= SEEDS_PER_SET
    assert starts[-1] + SEEDS_PER_SET < 2**32


def test_tasks_alternate_and_have_their_settings():
    data = source({"chain_sum": {"min_terms": 3, "max_terms": 3}, "gcd": None})
    prompts = data.load("train")
    assert [prompt.row["task"] for prompt in prompts] == ["chain_sum", "gcd"] * 10
    assert all(p.question.count(" - ") + p.question.count(" + ") == 2 for p in prompts[::2])
    again = source({"chain_sum": {"min_terms": 3, "max_terms": 3}, "gcd": None}).load("train")
    assert [p.id for p in prompts] == [p.id for p in again]


def test_levels_make_questions_harder():
    prompts = source(["chain_sum"], levels=[0, 6]).load("train")
    lengths = {
        level: [len(p.question) for p in prompts if p.row["level"] == level] for level in (0, 6)
    }
    assert [len(values) for values in lengths.values()] == [10, 10]
    assert sum(lengths[0]) < sum(lengths[6])


@pytest.mark.parametrize(
    ("tasks", "message"),
    [
        (["chain_sums"], "data.tasks: chain_sums: unknown task. Did you mean chain_sum"),
        (
            {"gcd": {"terms": 2}},
            "data.tasks: gcd: unknown setting 'terms'. Available settings: max_num",
        ),
        ({"gcd": {"min_numbers": 9}}, "data.tasks: gcd: max_numbers must be >= min_numbers"),
        ([], "data.tasks is empty"),
    ],
)
def test_errors_name_the_task_and_the_setting(tasks, message):
    with pytest.raises(UserError) as error:
        source(tasks).load("test")
    assert message in str(error.value)


def test_partial_answer_gets_a_partial_reward():
    (task,) = source({"leg_counting": None}, train=1, val=1, test=1).load("test")
    (word,) = source({"spell_backward": None}, train=1, val=1, test=1).load("test")
    math = Prompt("sum", "1 + 1?", "2")
    share = 1 - 1 / len(word.answer)  # of the right letters
    texts = {
        rf"so \boxed{{{task.answer}}}": (task, RIGHT, 1.0),
        f"<answer>{task.answer}</answer>": (task, RIGHT, 1.0),
        f"<answer>{task.answer}0123456789</answer>": (task, WRONG, 0.0),  # contains the answer
        r"\boxed{-1}": (task, WRONG, 0.0),
        rf"\boxed{{{word.answer[:-1]}?}}": (word, WRONG, share),
        r"\boxed{2.0}": (math, RIGHT, 1.0),
        r"\boxed{3}": (math, WRONG, 0.0),
    }
    prompts, verdicts, rewards = zip(*texts.values(), strict=True)
    for wrong in (0.0, -1.0):
        reward = as_reward(MathReward(num_workers=1, seconds_per_answer=30, wrong=wrong))
        scores = reward(prompts, list(texts), [False] * len(texts))
        reward.close()
        assert scores.verdicts.tolist() == list(verdicts)
        expected = [wrong + (1 - wrong) * value for value in rewards]
        assert scores.rewards.tolist() == pytest.approx(expected)


def test_answers_are_never_run_as_programs(tmp_path):
    """spiral_matrix evaluates answers as Python, and gives a list with the right items 0.1."""
    (task,) = source(["spiral_matrix"], train=1, val=1, test=1).load("test")
    path = tmp_path / "written"
    as_list = str(task.answer.split())
    texts = [f"<answer>open({str(path)!r}, 'w')</answer>", f"<answer>{as_list}</answer>"]
    with MathReward(num_workers=1, seconds_per_answer=30) as reward:
        scores = reward([task, task], texts, [False] * 2)
    assert scores.rewards.tolist() == pytest.approx([0.0, 0.1])
    assert not path.exists()


@pytest.mark.parametrize(
    ("answer", "safe"),
    [
        ("(3 + 5)*2 - 1", True),
        ("x**2*sin(2*x)/2 + exp(x) + C", True),
        ("[[1, 0], [0, 1]]", True),
        ("0 1\n1 0", True),
        ("exit()", False),
        ("().__class__", False),
        ("sin.func(1)", False),
        ("[exit() for x in (1,)]", False),
        ("exit()!", False),  # sympy reads a factorial, Python does not
        ("['ab', 'c d']", True),
        ("sin('exit()')", False),  # sympy evaluates a string
        ("'exit()'", False),
        ("'exit%c%c' % (40, 41)", False),
        (r"sin 'exit\x28\x29'", False),  # sympy adds the brackets of a call
    ],
)
def test_only_mathematical_functions_may_be_called(answer, safe):
    assert is_safe(answer) is safe


def test_task_that_draws_from_the_global_generator_follows_the_seed():
    first, second = (grading.generate("list_functions", {}, None, 0, 20) for _ in range(2))
    assert len(pickle.loads(first)) == 20
    assert first == second


def test_answers_of_several_lines_are_read_whole():
    assert read_answers("<think>\\boxed{1}</think><answer>\n1 2\n3 4\n</answer>") == ("1 2\n3 4",)
    assert read_answers("so \\boxed{1 2\n3 4}") == ("1 2\n3 4",)
    assert read_answers("The answer is 42 legs.") == ("42 legs", "42")
    assert read_answers("") == ()


def test_missing_package_is_an_error_with_the_install_command(monkeypatch):
    monkeypatch.setitem(sys.modules, "reasoning_gym", None)
    message = grading.start()
    assert "data=reasoning_gym needs reasoning_gym, which is not installed" in message
    assert "pip install" in message


def test_level_that_is_listed_twice_counts_once():
    assert source(["chain_sum"], levels=[1, 0, 1]).levels == [1, 0]


def test_small_split_survives_a_first_question_that_is_taken():
    tasks = {"chain_sum": {"max_terms": 2, "max_digits": 1}}  # 200 different questions
    assert len(source(tasks, train=1, val=1, test=170).load("train")) == 1


def test_settings_of_a_task_must_be_a_mapping():
    with pytest.raises(UserError, match="data.tasks.gcd=0.5 must"):
        source({"gcd": 0.5})


def test_logical_formula_in_brackets_is_not_taken_for_code():
    task = {"task": "propositional_logic", "settings": {}, "level": None}
    metadata = {"variables": ["P", "Q"], "premises": ["P", "Q"]}
    for answer in ("P ∧ Q", "(P ∧ Q)"):
        assert grading.score(task | {"metadata": metadata}, {"answer": None}, [answer]) == b"1.0"
    for name in ("countdown", "puzzle24", "simple_integration", "polynomial_multiplication"):
        _, evaluates = grading.load_scorer(name, "{}", None)
        assert evaluates, name
