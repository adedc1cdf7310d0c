"""Reward functions with the signatures of TRL, verl and OpenRLHF work as they are."""

import asyncio
import re
from dataclasses import replace
from functools import partial
from multiprocessing import get_context

import numpy as np
import pandas as pd
import pytest
import torch
from omegaconf import OmegaConf

from rlzoo.config.assembly.rewards import as_reward
from rlzoo.config.choices import reward_choice
from rlzoo.config.composition import compose_config
from rlzoo.errors import UserError
from rlzoo.models.tokenizer import load_tokenizer
from rlzoo.records import local
from rlzoo.rewards.base import Scores
from rlzoo.rewards.checks import check_parts, find_sparse_columns, try_reward
from rlzoo.rewards.threads import wait_for
from rlzoo.types import Prompt
from tests.evaluation import evaluations

pytestmark = pytest.mark.slow

QUESTIONS = ("2 + 2?", "a function that returns a sum")
ROWS = ({"ground_truth": "4", "task": "math"}, {"ground_truth": "5", "task": "code"})
PROMPTS = [
    Prompt(f"p{i}", q, "4", row=r) for i, (q, r) in enumerate(zip(QUESTIONS, ROWS, strict=True))
]
TEXTS = [r"It is \boxed{4}.", "def f(a, b): return a + b"]
CHATS = [
    Prompt(p.id, p.question, p.answer, turns=({"role": "user", "content": p.question},))
    for p in PROMPTS
]


def score(reward, prompts=PROMPTS, texts=TEXTS):
    token_ids = [torch.arange(len(text)) for text in texts]
    return as_reward(reward)(prompts, texts, [False] * len(texts), token_ids)


def run_coroutine():
    assert wait_for(asyncio.sleep(0, 7)) == 7


def test_coroutines_run_in_a_forked_process():
    run_coroutine()
    process = get_context("fork").Process(target=run_coroutine)
    process.start()
    process.join(20)
    process.kill()
    assert process.exitcode == 0


# TRL: https://huggingface.co/docs/trl/grpo_trainer#using-a-custom-reward-function


def num_tokens(completion_ids, **kwargs):
    return [len(ids) / 100 for ids in completion_ids]


def equals_column(completions, ground_truth, **kwargs):
    boxes = [re.search(r"\\boxed\{(.*?)\}", completion) for completion in completions]
    answers = [box.group(1) if box else "" for box in boxes]
    return [1.0 if a == truth else 0.0 for a, truth in zip(answers, ground_truth, strict=True)]


def first_message(prompts, completions, **kwargs):
    assert prompts[0] == [{"role": "user", "content": "2 + 2?"}]
    contents = [completion[0]["content"] for completion in completions]
    return [1.0 if content.endswith(".") else 0.0 for content in contents]


def for_math(prompts, completions, task, **kwargs):
    rewards = [1.0 if "4" in completion else -1.0 for completion in completions]
    return [r if name == "math" else None for r, name in zip(rewards, task, strict=True)]


def for_code(prompts, completions, task, **kwargs):
    rewards = [1.0 if "return" in completion else -1.0 for completion in completions]
    return [r if name == "code" else None for r, name in zip(rewards, task, strict=True)]


async def after_a_request(prompts, completions, **kwargs):
    await asyncio.sleep(0.001)
    return [1.0 if completion else 0.0 for completion in completions]


def logs(completions, trainer_state, log_extra, log_metric, **kwargs):
    log_extra("length", [len(completion) for completion in completions])
    log_metric("step", trainer_state.global_step)
    return [0.0 for _ in completions]


def reads_messages(completions, **kwargs):
    return [float(completion[0]["content"].endswith(".")) for completion in completions]


def gets_contents(completions, **kwargs):
    return [float(completion[-1].get("content").endswith(".")) for completion in completions]


def takes_keywords(**kwargs):
    return [float("environments" in kwargs or len(kwargs["completions"]) == 1)] * 2


def reads_a_column(task, **kwargs):
    return [float(name == "math") for name in task]


@pytest.mark.parametrize(
    ("function", "prompts", "expected"),
    [
        (takes_keywords, PROMPTS, [0, 0]),
        (reads_a_column, PROMPTS, [1, 0]),
        (num_tokens, PROMPTS, [0.16, 0.25]),
        (equals_column, PROMPTS, [1, 0]),
        (first_message, CHATS, [1, 0]),
        (reads_messages, PROMPTS, [1, 0]),  # which a chat template makes of questions
        (gets_contents, PROMPTS, [1, 0]),
        (after_a_request, PROMPTS, [1, 1]),
    ],
)
def test_functions_of_trl(function, prompts, expected):
    scores = score(function, prompts)
    torch.testing.assert_close(scores.rewards, torch.tensor(expected).float())
    assert scores.verdicts.tolist() == [int(value == 1) for value in expected]


def test_functions_for_different_tasks_decide_about_their_own():
    scores = score([for_math, for_code])
    assert scores.rewards.tolist() == [1, 1] and scores.verdicts.tolist() == [1, 1]
    assert score([for_math, for_code], texts=["5", "4"]).verdicts.tolist() == [0, 0]
    assert score(for_math).verdicts.tolist() == [1, 2]  # nothing decides about the second


def test_values_that_a_function_logs_are_parts_of_the_reward():
    parts = score(logs).parts
    assert parts["length"].tolist() == [16, 25] and parts["step"].tolist() == [0, 0]


def test_configured_arguments_have_precedence_over_columns():
    reward = partial(equals_column, ground_truth=["5", ""])
    assert score(reward).rewards.tolist() == [0, 1]


class Total:
    """Combined rewards often take everything, since TRL calls with names only."""

    def __call__(self, *args, **kwargs):
        return reads_messages(*args, **kwargs)


@pytest.mark.parametrize("reward", [Total, Total(), [Total]])
def test_objects_that_take_everything_are_called_with_names(reward):
    assert score(reward).rewards.tolist() == [1, 0]


def test_token_ids_are_only_needed_by_functions_that_read_them(caplog):
    assert as_reward(equals_column)(PROMPTS, TEXTS, [False] * 2).rewards.tolist() == [1, 0]
    as_reward(num_tokens)(PROMPTS, TEXTS, [False] * 2)
    assert "needs completion_ids" in caplog.text


# ms-swift: https://swift.readthedocs.io/en/latest/Instruction/GRPO/DeveloperGuide/reward_function.html


class ORM:
    def __call__(self, **kwargs):
        raise NotImplementedError


class Derived(ORM):
    def __call__(self, completions, ground_truth, **kwargs):
        rewards = []
        for completion, truth in zip(completions, ground_truth, strict=True):
            try:
                rewards.append(float(re.search(r"\\boxed\{(.*?)\}", completion).group(1) == truth))
            except Exception:
                rewards.append(0.0)
        return rewards


class WithArguments:
    def __init__(self, args=None, **kwargs):
        self.args = args

    __call__ = Derived.__call__


@pytest.mark.parametrize("reward", [Derived, WithArguments, WithArguments(args=5)])
@pytest.mark.parametrize("has_chat", [True, False])
def test_classes_of_swift_get_text(reward, has_chat):
    turns = [({"role": "user", "content": p.question},) if has_chat else None for p in PROMPTS]
    prompts = [replace(p, turns=t) for p, t in zip(PROMPTS, turns, strict=True)]
    assert score(reward, prompts).rewards.tolist() == [1, 0]


@pytest.mark.parametrize("prompts", [PROMPTS, CHATS])
def test_class_of_swift_gets_the_columns_of_the_response(prompts):
    given = {}

    class Recorder(ORM):
        def __call__(self, responses, **kwargs):
            given.update(kwargs, responses=responses)
            return [0.0] * len(responses)

    stale = {"messages": [], "finish_reason": "other"}
    group = [replace(prompts[0], row=stale)] * 2
    as_reward(Recorder())(group, TEXTS, [False, True], [torch.arange(2), torch.arange(3)])
    question = {"role": "user", "content": QUESTIONS[0]}
    assert given["responses"] == TEXTS
    assert given["messages"] == [[question, {"role": "assistant", "content": x}] for x in TEXTS]
    assert given["response_token_ids"] == [[0, 1], [0, 1, 2]]
    assert given["is_truncated"] == [False, True]
    assert given["finish_reason"] == ["stop", "length"]
    assert given["prompt_id"] == ["p0", "p0"]
    assert given["rollout_infos"] == [{}, {}]
    trajectories = [given["trajectory_inputs"][x] for x in given["request_id"]]
    assert [samples[-1]["messages"] for samples in trajectories] == given["messages"]


def test_function_with_an_argument_of_swift_keeps_its_columns():
    def reward(completions, response_token_ids, messages, **kwargs):
        return [len(ids) + x for ids, x in zip(response_token_ids, messages, strict=True)]

    prompts = [replace(prompt, row={"messages": 100}) for prompt in PROMPTS]
    assert score(reward, prompts).rewards.tolist() == [100 + len(text) for text in TEXTS]


def test_swift_arguments_do_not_make_a_reward_decide():
    def finished(completions, is_truncated, **kwargs):
        return [float(not x) for x in is_truncated]

    assert as_reward([finished, equals_column]).deciding == ["equals_column"]


# verl: https://verl.readthedocs.io/en/latest/preparation/reward_function.html


def by_length(data_source, solution_str, ground_truth, extra_info=None):
    return len(solution_str) / 100


async def with_details(data_source, solution_str, ground_truth, extra_info=None):
    correct = data_source == "sums" and ground_truth in solution_str and extra_info["index"] == 7
    return {"score": 1.0 if correct else -1.0, "acc": correct, "pred": solution_str[-2:]}


def test_functions_of_verl():
    assert score(by_length).rewards.tolist() == pytest.approx([0.16, 0.25])
    row = {"data_source": "sums", "extra_info": {"index": 7}, "reward_model": {"ground_truth": "4"}}
    scores = score(with_details, [Prompt("p", "2 + 2?", "four", row=row)] * 2)
    assert scores.rewards.tolist() == [1, -1] and scores.verdicts.tolist() == [1, 0]
    assert scores.answers == ["}.", " b"]


def test_further_numbers_of_verl_are_columns():
    results = [
        {"score": 0.5, "acc": True, "pred": 4, "tidy": 0.25, "boxed": True, "why": "short"},
        {"score": 0.0, "tidy": torch.tensor(1), "steps": [1, 2], "agent": 7, "failed": 1},
    ]
    scores = score(lambda data_sources, solution_strs, ground_truths, extra_infos: results)
    columns = {name: values.nan_to_num(-1).tolist() for name, values in scores.parts.items()}
    assert columns == {
        "tidy": [0.25, 1],
        "boxed": [1, -1],
        "logged_agent": [-1, 7],
        "logged_failed": [-1, 1],
    }
    assert scores.rewards.tolist() == [0.5, 0]


def compute_score_batched(data_sources, solution_strs, ground_truths, extra_infos):
    assert extra_infos[0] == ROWS[0] | {"num_turns": 2, "rollout_reward_scores": {}}
    return [float(a in b) for a, b in zip(ground_truths, solution_strs, strict=True)]


def test_batched_function_of_verl_gets_all_responses_of_a_step():
    reward = as_reward(compute_score_batched)
    assert (reward.streamed, reward.grouped) == ([], [""])
    assert as_reward(compute_score).streamed == [""]  # which is called for each response


def compute_score(model_output, ground_truth, timeout_score=0):
    return float(ground_truth in model_output)


def test_functions_of_verl_with_other_arguments():
    assert score(compute_score_batched).rewards.tolist() == [1, 0]
    assert score(compute_score).rewards.tolist() == [1, 0]


PUZZLE = {"target": 4, "numbers": [2, 2]}


@pytest.mark.parametrize(
    "row",
    [
        {"reward_model": {"style": "rule", "ground_truth": PUZZLE}},
        {"reward_spec": {"method": "rule", "ground_truth": PUZZLE}},  # SkyRL
        {"ground_truth": PUZZLE},
    ],
)
def test_ground_truth_is_passed_unchanged(row):
    passed = []

    def of_verl(solution_str, ground_truth):
        passed.append(ground_truth)
        return 1.0

    def of_trl(completions, ground_truth, **kwargs):
        passed.extend(ground_truth)
        return [1.0] * len(completions)

    for function in (of_verl, of_trl):
        score(function, [Prompt("p", "2 + 2?", "", row=row)], ["4"])
    assert passed == [PUZZLE, PUZZLE]


def after_the_prompt(solution_str, ground_truth):  # as functions for older copies of verl
    for mark in ("Assistant:", "<|assistant|>"):
        if mark in solution_str:
            return 1.0 if ground_truth in solution_str.split(mark, 1)[1] else -1.0
    return -3.0


def test_functions_of_older_verl_read_the_whole_text(caplog):
    prompts = [Prompt(p.id, f"User: {p.question} Assistant:", "4") for p in PROMPTS]
    assert score(after_the_prompt, prompts).rewards.tolist() == [-3, -3]
    check_parts(as_reward(compute_score), prompts)
    assert "whole_text" not in caplog.text
    with pytest.raises(UserError, match=r"Set reward\.whole_text=true"):
        check_parts(as_reward(after_the_prompt), prompts)
    path = f"{__name__}.after_the_prompt"
    cfg = compose_config([f"reward={path}", "reward.whole_text=true"], "train")
    for chosen in (cfg.reward, as_reward(path)):
        reward = as_reward(chosen)
        reward.whole_text = True
        assert reward(prompts, TEXTS, [False] * 2).rewards.tolist() == [1, -1]


def test_whole_text_has_the_special_tokens_of_the_prompt():
    reward = as_reward(after_the_prompt)
    reward.whole_text = True
    reward.connect(load_tokenizer("tiny"))
    token_ids = tuple(reward.tokenizer("<|user|>2 + 2?<|assistant|>").input_ids)
    prompts = [replace(p, token_ids=token_ids) for p in PROMPTS]
    assert reward(prompts, TEXTS, [False] * 2).rewards.tolist() == [1, -1]


# OpenRLHF: https://github.com/OpenRLHF/OpenRLHF/blob/main/examples/python/math_reward_func.py


def reward_func(queries, prompts, labels, **kwargs):
    answers = [query.removeprefix(p) for query, p in zip(queries, prompts, strict=True)]
    reward = torch.tensor([float(a in b) for a, b in zip(labels, answers, strict=True)])
    return {"rewards": reward, "scores": reward, "extra_logs": {"halves": reward / 2}}


def test_functions_of_openrlhf():
    scores = score(reward_func)
    assert scores.rewards.tolist() == [1, 0] and scores.parts["halves"].tolist() == [0.5, 0]
    mean = {"extra_logs": {"accuracy": torch.tensor(0.5), "count": 2}}
    with_mean = score(lambda queries, prompts, labels, **_: {"rewards": torch.ones(2)} | mean)
    assert with_mean.parts["accuracy"].tolist() == [0.5, 0.5]
    assert with_mean.parts["count"].tolist() == [2, 2]
    plain = score(lambda queries, prompts, labels: [len(q) / 100 for q in queries])
    assert plain.rewards.tolist() == pytest.approx([0.22, 0.54])


@pytest.mark.parametrize(
    ("function", "message"),
    [
        (lambda text: 1.0, r"cannot be called: .* must accept `prompts, texts, truncated`"),
        (lambda completions, solution: [1.0], "needs solution, which the data .* arguments: q"),
    ],
)
def test_a_wrong_signature_is_an_error_that_says_how(function, message):
    node = OmegaConf.create(local.node(function, "reward"))
    with pytest.raises(UserError, match=message):
        check_parts(as_reward(node), PROMPTS)


@pytest.mark.parametrize(
    "pattern",
    [r"^<think>.*</think>", r"(?s)^<think>\n.*?\n</think>\n<answer>\n.*?\n</answer>$"],
)
def test_reward_that_wants_the_prompts_tag_is_named(pattern, caplog):
    def has_format(completions, **kwargs):
        return [float(re.match(pattern, text) is not None) for text in completions]

    def has_end(completions, **kwargs):
        return [len(text) + text.count("</think>") for text in completions]

    opened = [replace(prompt, opens_think=True) for prompt in PROMPTS]
    check_parts(as_reward(has_format), PROMPTS)
    check_parts(as_reward([has_end, "think_tags"]), opened)
    assert "<think>" not in caplog.text
    check_parts(as_reward(has_format), opened)
    assert "has_format expects responses to begin with <think>. The prompt already" in caplog.text


# By name


def test_a_reward_may_be_a_name_or_a_list_of_names():
    assert score(f"{__name__}.equals_column").rewards.tolist() == [1, 0]
    scores = score(["boxed", f"{__name__}.by_length"])
    assert scores.rewards.tolist() == pytest.approx([1.16, 0.25])
    assert scores.parts.keys() == {"boxed", "by_length"}


def test_as_reward_takes_every_name_of_conf_reward():
    reward = as_reward(["accuracy_format", num_tokens])
    assert list(reward.parts) == ["accuracy", "format", "num_tokens"]
    assert reward.parts["format"].weight == 0.1 and reward.deciding == ["accuracy"]
    with pytest.raises(UserError, match="Did you mean reward=math"):
        as_reward("mth")
    with pytest.raises(UserError, match="reward=judge has no default for reward.parts.judge"):
        as_reward("judge")


def test_train_takes_every_name_of_conf_reward_in_a_list():
    chosen = reward_choice(["accuracy_format", "boxed", num_tokens])
    targets = {
        name.removeprefix("reward.parts."): value["_target_"].rpartition(".")[2]
        for name, value in chosen.items()
        if name.startswith("reward.parts.")
    }
    assert targets == {
        "accuracy": "MathReward",
        "format": "boxed",
        "boxed": "boxed",
        "num_tokens": "num_tokens",
    }
    assert chosen["reward.verdict"] == ["accuracy"]
    assert reward_choice([num_tokens])["reward.verdict"] == ["num_tokens"]


@pytest.mark.parametrize("name", ["equals_column", "by_length"])
def test_a_function_is_named_on_the_command_line(name):
    cfg = compose_config([f"reward={__name__}.{name}", "reward.truncated=drop"], "train")
    reward = as_reward(cfg.reward)
    assert reward.truncated == "drop" and list(reward.parts) == ["custom"]
    scores = reward(PROMPTS, TEXTS, [False] * 2, [torch.zeros(3)] * 2)
    assert torch.equal(scores.rewards, score(globals()[name]).rewards)


@pytest.mark.parametrize(
    "column",
    [
        [0.5, None],
        np.array([0.5, None]),
        np.array([np.nan, 0.5])[::-1],
        pd.Series([0.5, None], index=[7, 3]),
        torch.tensor([0.5, torch.nan], requires_grad=True),
    ],
)
def test_the_type_of_a_column_changes_no_score(column):
    def own(prompts, texts, truncated):
        return Scores(column, None, np.array([0, 4]), {"extra": column})

    def of_trl(completions, log_extra):
        log_extra("extra", column)
        return column

    def of_openrlhf(queries, labels):
        return {"rewards": column, "extra_logs": {"extra": column}}

    for function in (own, of_trl, of_openrlhf):
        scores = score(function)
        assert scores.rewards.tolist() == [0.5, 0]
        assert scores.parts["extra"].nan_to_num(-1).numpy().tolist() == [0.5, -1]
    assert score(own).answers == ["0", "4"]


@pytest.mark.parametrize(
    "logs",
    [{"agent": [5, 5]}, {"x": [[1, 2], [3, 4]]}, {"x": ["a", "b"]}, {"x": [1, 2, 3]}, None],
)
def test_logging_changes_no_reward(logs):
    def of_trl(completions, log_extra):
        for name, values in (logs or {}).items():
            log_extra(name, values)
        return [1, 0]

    def of_openrlhf(queries, labels):
        return {"rewards": [1, 0], "extra_logs": logs}

    for function in (of_trl, of_openrlhf):
        assert score(function).rewards.tolist() == [1, 0]


@pytest.mark.parametrize("accuracy", [-1, 0, 0.2, 1, True])
def test_only_full_accuracy_is_correct(accuracy):
    scores = score(lambda solution_str: {"score": 0.5, "acc": accuracy})
    assert scores.verdicts.tolist() == [accuracy == 1] * 2


@pytest.mark.parametrize("cell", [{"level": 3}, '{"level": 3}', "a note"])
def test_extra_info_may_be_text(cell):
    prompts = [replace(x, row={"extra_info": cell, "level": 2}) for x in PROMPTS]
    scores = score(lambda solution_str, extra_info: extra_info["level"], prompts)
    assert scores.rewards.tolist() == [2 if cell == "a note" else 3] * 2


def test_a_column_may_have_the_name_of_a_parameter_of_verl():
    prompts = [replace(x, row={"model_output": 3}) for x in PROMPTS]
    assert score(lambda completions, model_output: model_output, prompts).rewards.tolist() == [3, 3]


def test_a_score_does_not_depend_on_the_columns_of_other_rows_in_the_call():
    prompts = [PROMPTS[0], replace(PROMPTS[1], row={})]
    reward = as_reward(lambda completions, task: [1 if x else 2 for x in task])
    find_sparse_columns(reward, prompts)
    alone = [float(reward([prompt], ["4"], [False]).rewards) for prompt in prompts]
    assert alone == reward(prompts, TEXTS, [False] * 2).rewards.tolist() == [1, 2]


def has_task(completions, task):
    return [x is not None for x in task]


def test_evaluation_and_rescoring_pass_a_column_that_few_rows_have(tmp_path):
    rows = [f'{{"question": "{i} + 7?", "answer": "1"}}' for i in range(15)]
    file = tmp_path / "test.jsonl"
    file.write_text("\n".join(['{"question": "1?", "answer": "1", "task": "a"}', *rows]))
    reward = f"reward={__name__}.has_task"
    sizes = ("k=2", "max_response_tokens=1")
    evaluations.passed("model=tiny", f"eval={file}", reward, *sizes, f"run_dir={tmp_path}/a")
    evaluations.passed(f"rescore={tmp_path}/a", reward, f"run_dir={tmp_path}/b")
    for name in "ab":
        assert pd.read_json(tmp_path / name / "figures.json")["file"]["unverifiable"] == 0


def test_rlzoos_own_signature_may_be_async():
    async def own(prompts, texts, truncated):
        return [1, 0]

    assert score(own).rewards.tolist() == [1, 0]


def test_a_response_that_exits_does_not_end_the_run():
    def runs_code(solution_str):
        exec(solution_str)
        return 1

    assert score(runs_code, texts=["pass", "raise SystemExit"]).verdicts.tolist() == [1, 2]


def test_a_declaration_may_be_a_property():
    class Relative:
        @property
        def by_response(self):
            return False

        def __call__(self, completions):
            return [0] * len(completions)

    assert not as_reward(Relative()).streamed


def test_reference_answers_are_sampled_from_all_rows():
    def verifier(prompts, texts, truncated):
        return [0] * len(texts)

    checked = []
    verifier.check_prompts = checked.extend
    try_reward(as_reward(verifier), [Prompt(str(i), "?", "4") for i in range(500)])
    assert int(checked[-1].id) > 490
