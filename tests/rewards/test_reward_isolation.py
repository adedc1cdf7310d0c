"""A reward sees the response and nothing else, and a failure never gains."""

import copy
import datetime
import json
import random
from contextlib import nullcontext
from dataclasses import replace
from decimal import Decimal
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch

from rlzoo import GDPO, as_reward
from rlzoo.data.rollout_files import read_rollouts, write_rollouts, write_without_media
from rlzoo.engines.base import Response, Responses, SamplingParams
from rlzoo.engines.stop_strings import make_stop_strings
from rlzoo.errors import UserError
from rlzoo.evaluation.conditions import CONDITIONS
from rlzoo.evaluation.report.stored_files import stored_file
from rlzoo.evaluation.responses import changed_column, rescore
from rlzoo.evaluation.scores import read_columns
from rlzoo.logs.ledger import Ledger
from rlzoo.logs.progress import ProgressBars
from rlzoo.models.tokenizer import load_tokenizer
from rlzoo.rewards.by_source import RewardBySource
from rlzoo.rewards.calling import Part
from rlzoo.rewards.streaming import StreamingScorer
from rlzoo.rewards.weighted import WeightedReward, to_weighted
from rlzoo.rollouts.generate import RolloutGenerator, concatenate
from rlzoo.types import Episode, Prompt

TOKENIZER = load_tokenizer("tiny")
PROMPT = Prompt("p", "?", "42", token_ids=(3, 4), source="a")


def generator_of(reward, texts=(), stop=()) -> RolloutGenerator:
    """With an engine that writes these texts."""

    def generate(requests, params, version, on_response):
        responses = Responses(requests, on_response)
        for k, text in enumerate(texts):
            ids = torch.tensor(TOKENIZER.encode(text, add_special_tokens=False))
            responses.add(0, k, Response(ids, torch.zeros(len(ids)), False, 0))
        return responses.groups()

    params = SamplingParams(1.0, 99, stop=make_stop_strings(stop, TOKENIZER))
    engine = SimpleNamespace(generate=generate)
    return RolloutGenerator(
        engine, as_reward(reward), TOKENIZER, params, Ledger(), ProgressBars(enabled=False), 0
    )


def score(reward, texts, stop=()):
    return generator_of(reward, texts, stop).generate([PROMPT], [len(texts)], "train", 0)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("response", "rest", "stop"),
    [
        *(("It is 42.\n", f"{x} 7", [x, "7"]) for x in ("Q:", "###", "Problem 2", "```", "</s>")),
        ("It is 42.", " How many?", [" Ho"]),
        ("<answer>42</answer>", " Q:", ["Q:", "</answer>"]),
        ("```\n42\n```", "\nQ:", ["\n```"]),
        (r"\boxed{42}", ".", ["}"]),
        ('{"answer": "42"}', ".", ['"}']),
    ],
)
def test_reward_reads_the_response_without_its_stop_string(response, rest, stop, tmp_path):
    def equals(completions):
        return [float(text == response) for text in completions]

    rollouts = score(equals, [response + rest], stop)
    assert rollouts.rewards.tolist() == [1.0]
    write_rollouts(tmp_path / "part_000000.parquet", rollouts, TOKENIZER)
    (tmp_path / CONDITIONS).write_text(json.dumps({"stop": stop}))
    rescore(tmp_path, tmp_path / "again", to_weighted(equals), TOKENIZER, {})
    assert read_rollouts(tmp_path / "again" / "part_000000.parquet", 0).rewards.tolist() == [1.0]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("function", "is_refused"),
    [
        (lambda prompts, texts, truncated, **others: [1.0], False),
        (lambda prompts, texts, truncated, messages: [1.0], True),
        (lambda prompts, texts, truncated, transcripts: [1.0], True),
        (lambda prompts, texts, truncated, environments: [1.0], True),
        (lambda prompts, texts, truncated, **others: [len(others["environments"])], True),
        (lambda prompts, texts, truncated, **others: [len(others["messages"])], True),
        (lambda completions: [1.0], True),
        (lambda solution_str: 1.0, True),
    ],
)
def test_episodes_are_not_rescored_by_a_reader_of_conversations(function, is_refused, tmp_path):
    reward = to_weighted(function)
    rollouts = score(zero, ["42"])
    (tmp_path / CONDITIONS).write_text("{}")
    write_rollouts(tmp_path / "part_0.parquet", rollouts, TOKENIZER)
    rescore(tmp_path, tmp_path / "without_tools", reward, TOKENIZER, {})
    rollouts.episodes = [Episode(calls=1)]
    write_rollouts(tmp_path / "part_0.parquet", rollouts, TOKENIZER)
    with pytest.raises(UserError, match="Evaluate the model") if is_refused else nullcontext():
        rescore(tmp_path, tmp_path / "again", reward, TOKENIZER, {})
    assert (tmp_path / "again").exists() != is_refused


def test_rescoring_cuts_off_only_end_tokens(tmp_path):
    seen = []
    reward = to_weighted(lambda solution_str: seen.append(solution_str) or 1.0)
    rollouts = score(zero, ["2", f"42{TOKENIZER.eos_token}"])
    write_rollouts(tmp_path / "part_0.parquet", rollouts, TOKENIZER)
    record = {"settings": {"end_tokens": [TOKENIZER.eos_token_id]}}
    (tmp_path / CONDITIONS).write_text(json.dumps({"generation_record": record}))
    rescore(tmp_path, tmp_path / "again", reward, TOKENIZER, {})
    assert sorted(seen) == ["2", "42"]


def test_rescoring_passes_the_same_whole_text(tmp_path):
    seen = []
    part = Part(lambda solution_str: seen.append(solution_str) or 1.0)
    rollouts = score(WeightedReward({"accuracy": part}, whole_text=True), ["42"])
    rollouts.truncated[:] = True  # the response has no end token
    write_rollouts(tmp_path / "part_0.parquet", rollouts, TOKENIZER)
    (tmp_path / CONDITIONS).write_text("{}")
    reward = WeightedReward({"accuracy": part}, whole_text=True)
    rescore(tmp_path, tmp_path / "again", reward, TOKENIZER, {})
    assert seen[0] == seen[1]


def test_stop_string_is_cut_from_the_last_answer_with_tools():
    turns = [("assistant", "call "), ("tool", "Q: 1 "), ("assistant", "42 Q:")]
    messages = [{"role": role, "content": text} for role, text in turns]
    reward = to_weighted(zero)
    with StreamingScorer(
        reward, lambda _: "call Q: 1 42 Q:", [PROMPT], stop_strings=["Q:"]
    ) as scorer:
        scorer.add(0, torch.zeros(1), False, (messages, None))
        scorer.scores()
    assert (scorer.table.texts, scorer.table.transcripts) == (["42 "], ["call Q: 1 42 "])


def zero(completions):
    return [0.0] * len(completions)


def number(solution_str, ground_truth):
    return float(solution_str)


@pytest.mark.slow
@pytest.mark.parametrize("weight", [2.0, -0.5])
@pytest.mark.parametrize("bounds", [(-9, -1), (1, 9), (-9, 9)])
@pytest.mark.parametrize("by_source", [False, True])
def test_failure_has_the_worst_reward_whatever_the_split(weight, bounds, by_source):
    rng = random.Random(f"{weight}{bounds}{by_source}")
    values = [rng.randint(*bounds) for _ in range(5)]
    texts = ["none", *map(str, values)]
    reward = WeightedReward({"zero": Part(zero), "number": Part(number, weight)}, verdict="zero")
    if by_source:
        reward = RewardBySource(to_weighted(zero), {"a": reward})
    others = [weight * value for value in values]
    expected = [min(0, *others), *others]
    assert reward([PROMPT] * 6, texts, [False] * 6).rewards.tolist() == expected
    joined = concatenate([score(reward, texts[:1]), score(reward, texts[1:])])  # of two ranks
    generator_of(reward).accept(joined, "train", [])
    assert joined.rewards.tolist() == expected
    algo = SimpleNamespace(part_weights={name: x.weight for name, x in reward.parts.items()})
    advantages = GDPO.compute_advantages(algo, joined)
    assert advantages[0] == advantages.min()


def of_trl(completions, prompts, tests):
    for chat in prompts:
        chat[0]["content"] += "!"
    return [cases.pop() for cases in tests]


def of_verl(solution_str, ground_truth, extra_info):
    extra_info["tests"].clear()
    return ground_truth.pop()


def of_openrlhf(queries, prompts, labels):
    return [label.pop() for label in labels]


def of_rlzoo(prompts, texts, truncated, token_ids):
    token_ids[0].zero_()
    return [prompt.row.pop("tests")[-1] for prompt in prompts]


@pytest.mark.parametrize("function", [of_trl, of_verl, of_openrlhf, of_rlzoo])
def test_each_response_of_each_call_has_its_own_row(function):
    turns = ({"role": "user", "content": "?"},)
    prompt = Prompt("p", "?", "[0, 1]", row={"tests": [0, 1]}, turns=turns, ground_truth=[0, 1])
    original = copy.deepcopy(prompt)
    token_ids = torch.ones(2)
    reward = WeightedReward({"a": Part(function), "b": Part(function)}, verdict="a")
    scores = reward([prompt] * 2, ["x", "y"], [False] * 2, [token_ids] * 2)
    assert scores.rewards.tolist() == [2.0, 2.0]
    assert prompt == original
    assert token_ids.all()


def test_missing_reference_answer_is_none():
    def is_missing(completions, answer, ground_truth):
        return [float(answer == ground_truth == [None])]

    assert to_weighted(is_missing)([Prompt("p", "?", "")], ["x"], [False]).rewards.tolist() == [1]


@pytest.mark.slow
@pytest.mark.parametrize(
    "cell",
    [
        datetime.date(2020, 1, 2),
        datetime.datetime(2020, 1, 2, 3, tzinfo=datetime.UTC),
        [datetime.time(3, 4), None, "2020-01-02"],
        {"wait": datetime.timedelta(-1, 2, 3)},
        Decimal("0.10"),
        {1: (2, 3)},
    ],
)
def test_rescoring_keeps_the_whole_prompt(cell, tmp_path):
    def is_unchanged(completions, due):
        return [float(x == cell) for x in due]

    prompt = replace(
        PROMPT,
        row={"due": cell},
        solution="6 * 7",
        completion=({"role": "assistant", "content": "6 * 7"},),
        template_arguments={"enable_thinking": False},
        row_hash=2**63 + 1,
    )
    rollouts = replace(score(zero, ["42"]), prompts=[prompt])
    write_without_media(tmp_path / "part_0.parquet", rollouts, TOKENIZER, for_rescore=True)
    (tmp_path / CONDITIONS).write_text("{}")
    rescore(tmp_path, tmp_path / "again", to_weighted(is_unchanged), TOKENIZER, {})
    rescored = read_rollouts(tmp_path / "again" / "part_0.parquet", 0)
    assert rescored.rewards.tolist() == [1.0]
    assert rescored.prompts == [prompt]
    write_without_media(tmp_path / "step.parquet", rollouts, TOKENIZER)
    assert read_rollouts(tmp_path / "step.parquet", 0).prompts[0].solution is None


@pytest.mark.slow
@pytest.mark.parametrize("value, has_verdicts", [(1.0, True), (-3.7, False)])
def test_rescoring_takes_verdicts_from_the_new_reward(value, has_verdicts, tmp_path):
    def constant(completions):
        return [value] * len(completions)

    assert score(constant, ["42"]).has_verdicts == has_verdicts
    stored = replace(score(zero, ["42"]), has_verdicts=not has_verdicts)
    write_rollouts(tmp_path / "part_0.parquet", stored, TOKENIZER)
    (tmp_path / CONDITIONS).write_text("{}")
    rescore(tmp_path, tmp_path / "again", to_weighted(constant), TOKENIZER, {})
    assert read_rollouts(tmp_path / "again" / "part_0.parquet", 0).has_verdicts == has_verdicts


@pytest.mark.slow
@pytest.mark.parametrize("size", [4, 4000])
def test_rescoring_refuses_a_reward_that_reads_binary_cells(size, tmp_path):
    def reads_audio(completions, audio=None):
        return [float(len(cell) == size) for cell in audio]

    prompt = replace(PROMPT, row={"audio": bytes(size)})
    path = tmp_path / "part_0.parquet"
    write_without_media(path, replace(score(zero, ["42"]), prompts=[prompt]), TOKENIZER)
    (tmp_path / CONDITIONS).write_text("{}")
    with pytest.raises(UserError, match="binary data in column 'audio'"):
        rescore(tmp_path, tmp_path / "refused", to_weighted(reads_audio), TOKENIZER, {})
    rescore(tmp_path, tmp_path / "again", to_weighted(lambda solution_str: 1.0), TOKENIZER, {})
    stored = json.dumps(read_rollouts(path, 0).prompts[0].row)
    assert changed_column(stored, prompt) is None
    assert changed_column(stored, replace(prompt, row={"audio": bytes(size + 1)})) == "audio"


def test_responses_are_read_from_a_relative_folder_with_a_colon(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    path = Path("grpo-12:30/part_0.parquet")
    write_rollouts(path, score(zero, ["42"]), TOKENIZER)
    assert not stored_file(path).damage
    assert len(read_columns(path.parent, "prompt_id")) == 1
