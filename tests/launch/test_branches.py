"""A run that continues a checkpoint of another one: its scores, its checkpoints and its report."""

import copy
import itertools
from pathlib import Path

import pytest

import rlzoo
from rlzoo import RolloutDataModule
from rlzoo.callbacks.score_changes import ScoreBasis, score_changes
from rlzoo.engines.base import SamplingParams
from rlzoo.evaluation.report.runs import Fork, read_run
from rlzoo.logs.loggers import RESTARTED, REWARD_RESTARTED, first_comparable_row, read_rows
from rlzoo.records.effects import Caller
from rlzoo.records.record import make_record
from tests.helpers import warm
from tests.loop.run_files import contents

VERIFIER = "rlzoo.rewards.math.verifier.MathReward"
REWARD = {
    "verdict": "accuracy",
    "truncated": "score",
    "parts": {
        "accuracy": {"_target_": VERIFIER, "weight": 1.0, "wrong": 0.0, "strict": False},
        "tidy": {"_target_": "m.tidy", "limit": 3},
    },
}
EDITS = (  # key in the reward, new value, and the mark that it leads to
    ("parts.accuracy.num_workers", 4, None),
    ("verdict", ["accuracy"], None),
    ("parts.tidy.weight", 1.0, None),
    ("parts.tidy.weight", 3.0, REWARD_RESTARTED),
    ("parts.tidy.limit", 4, REWARD_RESTARTED),
    ("parts.accuracy.weight", 2.0, REWARD_RESTARTED),
    ("parts.accuracy.wrong", -1.0, REWARD_RESTARTED),
    ("parts.short", {"_target_": "m.short"}, REWARD_RESTARTED),
    ("parts.tidy", None, REWARD_RESTARTED),
    ("parts.accuracy.strict", True, RESTARTED),
    ("parts.accuracy._target_", "m.Other", RESTARTED),
    ("verdict", ["accuracy", "tidy"], RESTARTED),
    ("truncated", "wrong", RESTARTED),
)


def basis_of(settings: dict) -> ScoreBasis:
    return ScoreBasis(None, make_record(settings, Caller.EXACT))


@pytest.mark.slow
@pytest.mark.parametrize("place", ["reward", "reward_by_source"])
def test_gravest_change_of_a_reward_decides_what_restarts(place):
    def basis(reward: dict) -> ScoreBasis:
        return basis_of({place: reward if place == "reward" else {"sums": reward}})

    for edits in itertools.combinations_with_replacement(EDITS, 2):
        reward = copy.deepcopy(REWARD)
        for key, value, _ in edits:
            *path, name = key.split(".")
            node = reward
            for parent in path:
                node = node[parent]
            node[name] = value
        marks = {mark for _, _, mark in edits}
        expected = [mark for mark in (RESTARTED, REWARD_RESTARTED) if mark in marks][:1]
        assert [*score_changes(basis(REWARD), basis(reward), "val/avg_at_8")] == expected, edits


@pytest.mark.parametrize("name", SamplingParams._fields)
def test_every_sampling_setting_restarts_the_score(name):
    before, now = (
        basis_of({"datamodule": {"_target_": RolloutDataModule, name: value}})
        for value in (None, 1)
    )
    assert score_changes(before, now, "val/avg_at_8") == {RESTARTED: [f"datamodule.{name}"]}


def test_new_reward_restarts_the_score_only_without_accuracies():
    metrics = {RESTARTED: [None, 1, None, None], REWARD_RESTARTED: [None, None, 1, None]}
    assert first_comparable_row(metrics) == 2
    metrics["val/avg_at_8"] = [0.5] * 4
    assert first_comparable_row(metrics) == 1
    assert first_comparable_row(metrics, "val/reward") == 2


KEEP = "callbacks.checkpoint.keep_every_n_steps"
SHAPED = ("reward=accuracy_format", "val_every=1")


@pytest.fixture(scope="module")
def trunk(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Three steps, of which the second is kept although none is due by `every`."""
    folder = tmp_path_factory.mktemp("branches") / "trunk"
    keep = (f"{KEEP}=2", "callbacks.checkpoint.every=null", "callbacks.checkpoint.keep_best=3")
    output = warm.passed(folder, *SHAPED, *keep, "limits.max_responses=48")
    header, *_, last = (x for x in output.splitlines() if x.split()[:1] in (["step"], ["3"]))
    assert header.split()[-2:] == ["accuracy", "format"] and len(last) == len(header)
    assert last.endswith(f"{read_run(folder).values('reward/format')[-1]:.3f}")
    return folder


def branch_from(trunk: Path, folder: Path, *settings: str) -> str:
    fork = f"ckpt_path={trunk}/checkpoints/step_000002.ckpt"
    return warm.passed(folder, fork, "val_every=1", "limits.max_responses=48", *settings)


def saved_steps(run_dir: Path) -> list[int]:
    return sorted(int(path.stem[5:]) for path in run_dir.glob("checkpoints/step_*"))


@pytest.mark.slow
@pytest.mark.heavy
def test_branch_without_a_shaping_part_keeps_the_accuracies(trunk, tmp_path):
    before = contents(trunk)
    folder = tmp_path / "branch"
    output = branch_from(trunk, folder, "resume=weights")
    assert contents(trunk) == before
    assert "accuracies still are" in output and "score changed at" not in output
    run = read_run(folder)
    assert run.fork == Fork("trunk", 2) and read_run(trunk).fork is None
    assert run.metrics["rollout_step"] == [0, 1, 2, 2, 3]
    scores = run.values("val/avg_at_2")
    assert scores[:4] == [read_run(trunk).values("val/avg_at_2")[i] for i in (0, 1, 2, 2)]
    assert run.result(("branch",)).values("rollout_step") == [0, 1, 2, 3]
    table = rlzoo.compare(trunk, folder)
    assert [*table["variant"]] == ["trunk", "branch"]
    assert [*table["first"]] == [100 * scores[0]] * 2
    assert run.summary["val_avg_at_2_first"] == scores[0]
    assert run.summary["val_reward_first"] == scores[3], "without the part, at the fork"
    best = run.metrics["rollout_step"][scores.index(max(scores[1:]), 1)]
    weights = (folder / "checkpoints" / "best.ckpt").resolve(strict=True)
    assert weights == folder / "checkpoints" / f"weights_{best:06.0f}.ckpt"


@pytest.mark.slow
@pytest.mark.heavy
def test_branch_with_another_score_begins_at_its_fork(trunk, tmp_path):
    branch_from(trunk, tmp_path, *SHAPED, "resume=weights", "datamodule.max_response_tokens=2")
    assert read_run(tmp_path).history().steps == [2, 3]
    assert list(rlzoo.compare({"a": trunk, "b": tmp_path})["first"] > 0) == [True, False]
    best = f"ckpt_path={tmp_path}/checkpoints/best.ckpt"  # saved at the fork, before any update
    settings = (*SHAPED, "resume=weights", "datamodule.max_response_tokens=2")
    warm.passed(tmp_path / "again", best, *settings, "limits.max_responses=48")
    rows = [read_rows(x / "metrics.csv") for x in (tmp_path, tmp_path / "again")]
    first, second = ([(x["rollout_step"], x["tokens"], x["reward"]) for x in each] for each in rows)
    assert first == second


@pytest.mark.slow
def test_kept_checkpoints_resume_exactly_and_outlast_the_setting(trunk, tmp_path):
    assert saved_steps(trunk) == [2, 3]
    branch_from(trunk, tmp_path, *SHAPED, f"{KEEP}=1")
    for name in ("rollout_step", "loss", "val/reward"):
        assert read_run(tmp_path).metrics[name] == read_run(trunk).metrics[name]
    warm.passed(tmp_path, *SHAPED, "ckpt_path=last", "limits.max_responses=80")
    assert saved_steps(tmp_path) == [3, 5]
    assert read_run(tmp_path).fork == Fork("trunk", 2)
