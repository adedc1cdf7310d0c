"""The responses on the page of a run: parts of the reward, means of groups, calls of episodes."""

import random
from math import nan
from pathlib import Path

import pyarrow.parquet as pq
import pytest
import torch

from rlzoo.evaluation.report import responses
from rlzoo.evaluation.report.responses import part_scores, rollout_data
from rlzoo.evaluation.report.runs import Run, read_run
from rlzoo.rewards.base import Verdict
from rlzoo.types.episodes import Episode
from tests.evaluation.report.generated import Call, write_episodes

PROMPT = "<|user|>Plan it."


def random_calls(rng: random.Random) -> list[Call]:
    """Calls of up to three sequences, which alternate."""
    calls: list[Call] = []
    for _ in range(rng.randrange(7)):
        sequence = rng.randrange(3)
        is_first = sequence == 0 and all(call.sequence for call in calls)
        read = "" if is_first and rng.random() < 0.5 else f"{rng.randrange(999)}+"
        reward = rng.choice([None, 0.0, -0.25])
        calls.append(Call(sequence, read, str(rng.randrange(999)), reward, rng.choice([None, "s"])))
    return calls


def test_calls_have_what_they_read_wrote_and_earned(tmp_path):
    episodes = [random_calls(random.Random(seed)) for seed in range(60)]
    page = rollout_data(read_run(write_episodes(tmp_path / "run", episodes)))
    assert page["prompts"]["p"]["text"] == PROMPT
    for calls, row in zip(episodes, page["rows"], strict=True):
        histories = {0: PROMPT}
        shown = {None: ""}  # all that a call read and wrote, by its number
        for number, (call, x) in enumerate(zip(calls, row["calls"], strict=True), start=1):
            history = histories.get(call.sequence, "") + call.read + call.wrote
            histories[call.sequence] = history
            before = PROMPT if x["reads_prompt"] else shown[x["continues"]]
            shown[number] = before + x["read"] + x["wrote"]
            assert shown[number] == history
            assert (x["read"], x["wrote"], x["reward"], x["state"]) == call[1:]


def test_file_without_turns_has_a_call_for_each_answer(tmp_path):
    calls = [Call(0, "", "12"), Call(0, "=3", "45")]
    run = read_run(write_episodes(tmp_path / "run", [calls], turns=()))
    (row,) = rollout_data(run)["rows"]
    assert [(x["continues"], x["read"], x["wrote"]) for x in row["calls"]] == [
        (None, "", "12"),
        (1, "=3", "45"),
    ]


def test_episode_says_what_ended_its_agent(tmp_path):
    endings = [{}, {"error": "KeyError"}, {"limit": "context"}, {"error": "E", "failed": "down"}]
    episodes = [Episode(**fields) for fields in endings]
    run = write_episodes(tmp_path / "run", [[Call(0, "", "1")]] * 4, episodes=episodes)
    rows = rollout_data(read_run(run))["rows"]
    assert [row["aborted_by"] for row in rows] == [None, "KeyError", "the limit context", None]
    assert [row["environment_error"] for row in rows] == [None, None, None, "down"]


def test_tokens_that_were_read_count_for_the_size_of_the_page(tmp_path, monkeypatch):
    run = read_run(write_episodes(tmp_path / "run", [[Call(1, "1+" * 5000, "2")]]))
    monkeypatch.setattr(responses, "MAX_TOKENS", 10)
    assert rollout_data(run)["description"].startswith("0 of 1 responses")


def test_means_of_a_group_leave_out_the_unscored(tmp_path):
    verdicts = [Verdict.WRONG, Verdict.WRONG, Verdict.UNVERIFIABLE]
    run = write_episodes(
        tmp_path / "run",
        [[Call(0, "", "1")]] * 3,
        rewards=torch.tensor([0.8, 0.6, 0.0]),
        verdicts=torch.tensor(verdicts, dtype=torch.int8),
        parts={"judge": torch.tensor([0.8, 0.6, nan]), "other": torch.full((3,), nan)},
        advantages=torch.tensor([1e-4, -1e-4, 0.0]),
    )
    rows = rollout_data(read_run(run))["rows"]
    assert rows[2]["group_means"] == {"reward": 0.7, "reward/judge": 0.7, "reward/other": None}
    assert [row["is_favoured"] for row in rows] == [True, False, False]


@pytest.mark.parametrize(
    ("reward", "columns", "expected"),
    [
        (2.5, {"a": 1.0, "b": 0.5}, [("a", 1.0, 1.0), ("b", 0.5, 3.0)]),
        (1.5, {"a": 1.0, "b": 0.5}, [("a", 1.0, None), ("b", 0.5, None)]),  # weights have changed
        (1.0, {"a": 1.0, "b": nan, "b/failed": 0.0}, [("a", 1.0, 1.0)]),
        (1.0, {"a": 1.0, "b": nan, "b/failed": 1.0}, [("a", 1.0, 1.0), ("b", None, 3.0)]),
        (1.0, {"a": 1.0, "a/inner": 7.0}, [("a", 1.0, 1.0), ("a/inner", 7.0, None)]),
    ],
)
def test_parts_have_weights_only_if_they_give_the_reward(reward, columns, expected):
    parts = {"a._target_": "m.a", "b._target_": "m.b", "b.weight": 3.0, "removed": None}
    run = Run(Path("run"), {f"reward.parts.{key}": x for key, x in parts.items()}, {}, {}, {})
    assert run.part_weights == {"a": 1.0, "b": 3.0}
    stored = {"reward": reward} | {f"reward/{name}": x for name, x in columns.items()}
    scores = part_scores(stored, run.part_weights, dict.fromkeys(stored, 0.0))
    assert [(x["name"], x["score"], x["weight"]) for x in scores] == expected


@pytest.mark.parametrize(("weight", "above"), [(2.0, [1, 0, 1]), (-2.0, [0, 1, 0])])
def test_part_stands_out_where_it_pays_more_than_in_the_group(tmp_path, weight, above):
    scores = torch.tensor([0.6, 0.1, nan, 0.3])  # it pays nothing where it does not apply
    fields = {
        "rewards": weight * scores.nan_to_num() + 1,
        "parts": {"a": scores, "b": torch.ones(4)},
    }
    run = read_run(write_episodes(tmp_path / "run", [[Call(0, "", "1")]] * 4, **fields))
    run.config.update({"reward.parts.a.weight": weight, "reward.parts.b.weight": 1.0})
    parts = [x for row in rollout_data(run)["rows"] for x in row["parts"]]
    assert [x["is_above"] for x in parts if x["name"] == "a"] == above
    assert not any(x["is_above"] for x in parts if x["name"] == "b")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("settings", "part", "other"),
    [
        ({"reward.parts.a.weight": -1.0}, "a", "agent"),
        (
            {"reward_by_source.code.parts.a.weight": -1.0, "reward_by_source.code.parts.b.x": 1},
            "code.a",
            "code.b",
        ),
        (
            {"reward_by_source.s.parts.a.weight": -1.0, "data.sources.s.name": "my code"},
            "my_code.a",
            "my_code.agent",
        ),
    ],
    ids=["beside an agent", "of a source", "of a renamed source"],
)
def test_penalty_stands_out_where_it_spares_a_response(tmp_path, settings, part, other):
    scores = torch.tensor([1.0, 0.0])
    fields = {"rewards": 3 - scores, "parts": {part: scores, other: torch.full((2,), 3.0)}}
    run = read_run(write_episodes(tmp_path / "run", [[Call(0, "", "1")]] * 2, **fields))
    run.config.update(settings)
    parts = [x for row in rollout_data(run)["rows"] for x in row["parts"] if x["name"] == part]
    assert [(x["weight"], x["is_above"]) for x in parts] == [(-1.0, False), (-1.0, True)]


def test_validation_keeps_its_question_if_training_has_the_same_id(tmp_path):
    folder = write_episodes(tmp_path / "run", [[Call(0, "", "12")]])
    table = pq.read_table(next(folder.glob("rollouts/step_*")))
    table = table.drop_columns("question").append_column("question", [["held out"]])
    (folder / "validation").mkdir(exist_ok=True)
    for step in (0, 1):
        pq.write_table(table, folder / f"validation/step_{step}.parquet")
    page = rollout_data(read_run(folder))
    questions = [page["prompts"][row["prompt_id"]]["question"] for row in page["validated"]]
    assert questions == ["held out"] * 2
