"""Which function of a sum decides whether a response is correct."""

import re
import warnings
from itertools import permutations
from types import FunctionType

import pytest
import torch

from rlzoo.config.assembly.rewards import as_reward
from rlzoo.config.choices import reward_choice
from rlzoo.config.composition import compose_config
from rlzoo.config.config_file import expand_config_file
from rlzoo.rewards.calling import ScoreTable
from rlzoo.rewards.checks import describe_verdict, try_reward, warn_of_guess
from rlzoo.rewards.weighted import WeightedReward
from rlzoo.types import Prompt

ROW = {"solution": "4", "target": 4, "nums": [2, 2], "tests": "4"}
PROMPTS = [Prompt(f"p{i}", "2 + 2?", "4", row=ROW) for i in range(3)]
TEXTS = ["<answer>4</answer>", "<answer>4.3</answer>", "4"]


def read(completion):
    match = re.search("<answer>(.*)</answer>", completion)
    return match and match.group(1)


# In the manner of public scripts for TRL. The format comes first in most of their lists.


def format_reward(completions, **kwargs):
    return [1.0 if read(c) else 0.0 for c in completions]


def format_reward_func(completions, target, **kwargs):  # countdown: reads the target, ignores it
    return [1.0 if read(c) else 0.0 for c, _ in zip(completions, target, strict=True)]


def equation_reward_func(completions, target, nums, **kwargs):
    return [1.0 if read(c) == str(t) else 0.0 for c, t in zip(completions, target, strict=True)]


def correctness_reward_func(prompts, completions, answer, **kwargs):
    return [2.0 if read(c) == a else 0.0 for c, a in zip(completions, answer, strict=True)]


def check_answer(prompts, completions, answer, **kwargs):  # near answers get points too
    scores = []
    for guess, truth in zip(map(read, completions), answer, strict=True):
        is_near = guess is not None and abs(float(guess) / float(truth) - 1) < 0.1
        scores.append(5.0 if guess == truth else 2.0 if is_near else -2.5)
    return scores


def check_numbers(prompts, completions, answer, **kwargs):
    return [3.5 if read(c) == a else -1.5 for c, a in zip(completions, answer, strict=True)]


def accuracy_reward(completions, solution=None, **kwargs):
    return [float(read(c) == s) for c, s in zip(completions, solution, strict=True)]


def len_reward(completions, solution, **kwargs):
    signs = [1 if read(c) == s else -1 for c, s in zip(completions, solution, strict=True)]
    return [sign * (0.5 - len(c) / 100) for c, sign in zip(completions, signs, strict=True)]


def from_keywords(completions, **kwargs):
    return [float(read(c) == a) for c, a in zip(completions, kwargs["answer"], strict=True)]


def from_other_keywords(completions, **kwargs):
    truths = kwargs.get("ground_truth")
    return [float(read(c) == a) for c, a in zip(completions, truths, strict=True)]


def passed_on(*args, **kwargs):
    return from_keywords(*args, **kwargs)


def passes_tests(completions, tests, **kwargs):
    return [float(read(c) == test) for c, test in zip(completions, tests, strict=True)]


def compute_score(data_source, solution_str, ground_truth, extra_info=None):
    return float(read(solution_str) == ground_truth)


def reward_func(queries, prompts, labels):
    return [float(read(q) == label) for q, label in zip(queries, labels, strict=True)]


def exact(prompts, texts, truncated):
    return [float(read(text) == prompt.answer) for prompt, text in zip(prompts, texts, strict=True)]


class Accuracy:
    def __call__(self, completions, answer, **kwargs):
        return correctness_reward_func(None, completions, answer)


def brief(prompts, texts, truncated, *, verdicts):
    return [1.0] * len(texts)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("functions", "decides"),
    [
        ([format_reward, correctness_reward_func], "correctness_reward_func"),
        ([format_reward_func, equation_reward_func], "equation_reward_func"),
        ([format_reward, check_answer, check_numbers], "check_numbers"),
        ([len_reward, format_reward, accuracy_reward], "accuracy_reward"),
        ([format_reward, from_keywords], "from_keywords"),
        ([format_reward, from_other_keywords], "from_other_keywords"),
        ([format_reward, passed_on], "passed_on"),
        ([format_reward, passes_tests], "passes_tests"),
        ([format_reward, compute_score], "compute_score"),
        ([format_reward, reward_func], "reward_func"),
        ([brief, format_reward, exact], "exact"),
        ([format_reward, Accuracy], "Accuracy"),
        (["boxed", "accuracy_format", format_reward], "accuracy"),
        (["boxed", format_reward, "hashes"], "hashes"),
    ],
)
def test_comparison_with_the_answer_decides(functions, decides):
    reward = as_reward(functions)
    assert reward.verdict == decides == reward_choice(functions)["reward.verdict"][0]
    names = [f if isinstance(f, str) else f"{__name__}.{f.__name__}" for f in functions]
    cfg = compose_config(expand_config_file([f"reward=[{','.join(names)}]"]), "train")
    assert cfg.reward.verdict[0] == decides
    if decides not in ("accuracy", "hashes"):
        assert reward(PROMPTS, TEXTS, [False] * 3).verdicts.tolist() == [1, 0, 0]


def test_explicit_verdict_has_precedence():
    functions = [f"{__name__}.format_reward", f"{__name__}.check_numbers"]
    overrides = expand_config_file([f"reward=[{','.join(functions)}]"])
    cfg = compose_config([*overrides, "reward.verdict=format_reward"], "train")
    reward = as_reward(cfg.reward)
    assert reward(PROMPTS, TEXTS, [False] * 3).verdicts.tolist() == [1, 1, 0]
    assert "The reward format_reward decides" in describe_verdict(reward)


@pytest.mark.slow
def test_settings_before_a_list_of_rewards_apply():
    settings = ["reward.verdict=boxed", "++reward.parts.overlong.weight=0.5"]
    cfg = compose_config(expand_config_file([*settings, "reward=[dapo,boxed]"]), "train")
    assert cfg.reward.verdict == "boxed"
    assert cfg.reward.parts.overlong.weight == 0.5


@pytest.mark.slow
@pytest.mark.parametrize("first", ["hashes", "dapo", "math"])
def test_math_after_a_reward_with_accuracy_is_a_part(first):
    cfg = compose_config(expand_config_file([f"reward=[{first},math]"]), "train")
    assert {*cfg.reward.verdict} <= {*cfg.reward.parts}
    assert cfg.reward.parts.accuracy_1 == compose_config([], "train").reward.parts.accuracy


def test_log_names_the_deciding_part_and_the_setting():
    message = describe_verdict(as_reward([format_reward, check_answer, check_numbers]))
    assert message == (
        "The reward check_numbers decides which responses are correct. A correct response must"
        " score at least 1. Set reward.correct_above to change this threshold. To let another"
        " reward decide, set reward.verdict=format_reward or reward.verdict=check_answer."
    )


@pytest.mark.slow
def test_log_calls_the_verifier_math():
    cfg = compose_config(expand_config_file([f"reward=[math,{__name__}.format_reward]"]), "train")
    assert describe_verdict(as_reward(cfg.reward)) == (
        "The reward math (reward/accuracy in metrics.csv) decides which responses are correct."
        " To let another reward decide, set reward.verdict=format_reward."
    )


def test_response_without_a_verdict_trains_as_in_trl():
    def accuracy(completions, answer, **kwargs):  # None: the answer cannot be parsed
        return [None, *correctness_reward_func(None, completions[1:], answer[1:])]

    scores = as_reward([format_reward, accuracy])(PROMPTS, TEXTS, [False] * 3)
    assert scores.rewards.tolist() == [1, 1, 0] and scores.verdicts.tolist() == [0, 0, 0]
    assert as_reward(accuracy)(PROMPTS, TEXTS, [False] * 3).verdicts.tolist() == [2, 0, 0]


def has_verdicts(functions, prompts):
    reward, table = as_reward(functions), ScoreTable(prompts)
    table.texts = TEXTS
    reward.score(table, range(3), reward.call_order)
    return table.has_verdicts


def test_functions_without_the_answer_call_no_response_correct():
    def points(completions, **kwargs):
        return [0.2] * len(completions)

    assert not has_verdicts([points, format_reward], PROMPTS)
    assert not has_verdicts([format_reward, len_reward], PROMPTS)
    assert has_verdicts([points, check_numbers], PROMPTS)
    assert has_verdicts([points, format_reward_func], PROMPTS)  # 1 and 0


def test_points_for_a_column_without_detected_answer_are_verdicts():
    def points(completions, solution, **kwargs):
        return [2.0 if read(c) == s else 0.5 for c, s in zip(completions, solution, strict=True)]

    prompts = [Prompt(f"p{i}", "2 + 2?", "", row=ROW) for i in range(3)]
    assert has_verdicts([format_reward, points], prompts)
    assert torch.equal(
        as_reward(points)(prompts, TEXTS, [False] * 3).verdicts, torch.tensor([1, 0, 0]).char()
    )


def has_unit(completions, unit, **kwargs):
    return [float(u in c) for c, u in zip(completions, unit, strict=True)]


def named(name):
    def function(completions, answer, **kwargs):
        return [float(read(c) == a) for c, a in zip(completions, answer, strict=True)]

    function.__name__ = name
    function.__qualname__ = name
    return function


@pytest.mark.slow
@pytest.mark.parametrize(
    "name",
    [
        "linear_equation_correct",
        "instruction_accuracy",
        "information_exact",
        "shortest_path",
        "close_enough",
        "contains_answer",
        "format_and_accuracy",
        "AnswerInTags",
    ],
)
def test_reading_the_answer_counts_more_than_the_name(name):
    assert as_reward([has_unit, named(name)]).verdict == name


def test_tests_decide_before_a_similarity_or_a_length():
    assert as_reward([named("similarity"), len_reward, passes_tests]).verdict == "passes_tests"


def warned_choice(reward):
    """The part that the warning of a reward names; None without a warning."""
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        warn_of_guess(reward)
    assert all(issubclass(warning.category, UserWarning) for warning in caught)
    return re.search(r"reward.verdict=(\w+)", str(caught[0].message))[1] if caught else None


@pytest.mark.slow
@pytest.mark.parametrize(
    ("functions", "choice"),
    [
        ([check_answer, check_numbers], "check_numbers"),
        ([len_reward, passes_tests], "passes_tests"),
        ([format_reward, len_reward, accuracy_reward], "accuracy_reward"),
        ([format_reward_func, equation_reward_func], "equation_reward_func"),
        ([format_reward, from_keywords], "from_keywords"),
        ([format_reward, exact], "exact"),
        ([format_reward, brief], "format_reward"),
        (["hashes", check_answer, check_numbers], "check_numbers"),
        ([format_reward, check_numbers], None),
        ([format_reward, compute_score], None),
        ([format_reward, "math", check_numbers], None),
        ([format_reward, "hashes"], None),
    ],
)
def test_a_guess_gets_a_deprecation_warning(functions, choice):
    assert warned_choice(as_reward(functions)) == choice


@pytest.mark.slow
def test_a_choice_that_depends_on_names_is_never_silent():
    def renamed(function, name):
        copy = FunctionType(function.__code__, globals(), name, function.__defaults__)
        copy.__qualname__ = name
        return copy

    functions = [format_reward, check_answer, accuracy_reward, from_keywords, passes_tests, exact]
    num_dependent = 0
    for pair in permutations(functions, 2):
        namings = permutations(["accuracy", "soft_length", "f"], 2)
        rewards = [as_reward([*map(renamed, pair, names, strict=True)]) for names in namings]
        if len({[*reward.parts].index(reward.verdict) for reward in rewards}) > 1:
            num_dependent += 1
            assert all(warned_choice(reward) == reward.verdict for reward in rewards), pair
    assert num_dependent > 10


def test_check_before_a_run_warns_unless_the_verdict_is_named():
    reward = as_reward([len_reward, passes_tests])
    with pytest.warns(UserWarning, match="reward.verdict=passes_tests"):
        try_reward(reward, PROMPTS)
    assert warned_choice(WeightedReward(reward.parts, verdict="passes_tests")) is None


def test_acc_decides_for_the_responses_that_have_it():
    def compute_score(data_source, solution_str, ground_truth, extra_info=None):
        results = [{"score": 0.8, "acc": True}, {"score": 1.0, "acc": False}, 1.0]
        return results[TEXTS.index(solution_str)]

    assert as_reward(compute_score)(PROMPTS, TEXTS, [False] * 3).verdicts.tolist() == [1, 0, 1]
