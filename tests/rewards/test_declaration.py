"""A reward declares what it is, and then its name and its code do not matter."""

import logging
import re
from functools import partial, wraps
from pathlib import Path

import pytest

import rlzoo.rewards
from rlzoo.config.assembly.rewards import as_reward
from rlzoo.config.choices import reward_choice
from rlzoo.rewards.calling import ScoreTable
from rlzoo.rewards.checks import try_reward
from rlzoo.types import Prompt
from tests.helpers import warm
from tests.helpers.covering import covering_cases

PROMPTS = [Prompt("p", "2 + 2?", "4")] * 3
TEXTS = ["4", "4.3", "five"]
POINTS = dict(zip(TEXTS, [1.2, 0.3, 0.0], strict=True))


def functions():
    """New ones, in each convention, that read the answer and that do not."""
    return [
        lambda prompts, texts, truncated: [POINTS[x] for x in texts],
        lambda completions, **kwargs: [POINTS[x] for x in completions],
        lambda completions, answer: [POINTS[x] * bool(answer) for x in completions],
        lambda solution_str, ground_truth: POINTS[solution_str],
        lambda queries, prompts, labels: [POINTS[x.removeprefix("2 + 2?")] for x in queries],
    ]


def decorated(function):
    @wraps(function, updated=())  # without its attributes
    def wrapper(*arguments, **keywords):
        return function(*arguments, **keywords)

    return wrapper


def configured(function):
    return partial(decorated(partial(function)))


def accuracy(completions, answer):
    """The part that a guess would choose."""
    return [float(x != a) for x, a in zip(completions, answer, strict=True)]


def outcome(reward):
    table = ScoreTable(PROMPTS)
    table.texts = TEXTS
    scores = as_reward(reward).score_all(table)
    return table.has_verdicts, scores.verdicts.tolist(), scores.rewards.tolist()


@pytest.mark.slow
@pytest.mark.filterwarnings("error")
@pytest.mark.parametrize("gives_verdicts", [True, False])
def test_name_wrapper_and_list_change_no_result(gives_verdicts, caplog):
    caplog.set_level(logging.INFO)
    names = ["exact_accuracy", "length_bonus", "similarity"]
    wrappers = [lambda function: function, partial, decorated, configured]
    for name, wrap, index in covering_cases(names, wrappers, range(len(functions()))):
        function = functions()[index]
        function.__name__ = function.__qualname__ = name
        function.gives_verdicts = gives_verdicts
        reward = wrap(function)
        expected = (gives_verdicts, [1, 0, 0], pytest.approx([*POINTS.values()]))
        assert outcome(reward) == outcome([reward]) == expected
        verdicts = [1, 0, 0] if gives_verdicts else [0, 1, 1]
        for parts in ([accuracy, reward], [reward, accuracy]):
            assert outcome(parts)[:2] == (True, verdicts)
    assert not caplog.text


def test_declaration_chooses_the_part_in_a_run():
    function = functions()[1]
    function.gives_verdicts = True
    assert "accuracy" not in reward_choice([accuracy, function])["reward.verdict"]


def similarity(completions, answer):
    return [POINTS[x] * bool(answer) for x in completions]


def first_message(completions):
    return [float(x[0]["content"] == "4") for x in completions]


@pytest.mark.parametrize("function", [similarity, first_message])
def test_printed_declaration_replaces_the_guess(function, caplog):
    caplog.set_level(logging.INFO)
    guessed = outcome(function)
    (line,) = re.findall(rf"{function.__name__}\.\w+ = \w+", caplog.text)
    declaring = partial(function)
    exec(line, {function.__name__: declaring})
    caplog.clear()
    assert outcome(declaring) == guessed
    assert not caplog.text


def test_only_the_inference_reads_bytecode():
    files = Path(rlzoo.rewards.__file__).parent.rglob("*.py")
    pattern = re.compile(r"(import|from) dis\b|__code__|co_names")
    assert [file.name for file in files if pattern.search(file.read_text())] == ["inference.py"]


def above_others(completions):
    lengths = [len(str(x)) for x in completions]
    signs = [sum((a > b) - (a < b) for b in lengths) for a in lengths]
    return [0.5 + sign / len(lengths) / 2 for sign in signs]


def shortest(completions):
    return [float(len(x) == min(map(len, completions))) for x in completions]


def unique(completions):
    return [1 / completions.count(x) for x in completions]


def reasons(completions):
    return [float("So" in x) for x in completions]


@pytest.mark.slow
@pytest.mark.parametrize("size", [2, 3, 8])
@pytest.mark.parametrize("function", [above_others, shortest, unique, reasons])
def test_scores_that_only_compare_measure_no_progress(function, size, caplog):
    part = partial(function)
    part.by_group = True
    alone = as_reward(part)
    beside = as_reward([part, "boxed"])
    beside.is_verdict_named = True
    for reward in (alone, beside):
        try_reward(reward, PROMPTS, group_sizes=[size])
    only_compares = function in (above_others, shortest)
    assert alone.measures_progress != only_compares
    assert beside.measures_progress
    assert caplog.text.count("best.ckpt") == only_compares


def test_relative_reward_may_validate_in_another_way():
    def ranks(prompts, texts, truncated, is_training): ...

    rewards = [partial(unique), ranks]
    for reward in rewards:
        reward.is_relative = True
    assert [as_reward(reward).measures_progress for reward in rewards] == [False, True]


@pytest.mark.slow
def test_comparing_scores_keep_no_best_checkpoint(tmp_path):
    small = [setting for setting in warm.SMALL if "accuracy" not in setting]
    small += ["datamodule.max_response_tokens=4", "limits.max_responses=16"]
    reward = f"reward={__name__}.above_others", "reward.parts.custom.by_group=true"
    output = warm.passed(tmp_path, *small, *reward, small=False)
    assert "best.ckpt" in output
    names = {path.name for path in (tmp_path / "checkpoints").iterdir()}
    assert "last.ckpt" in names and "best.ckpt" not in names
