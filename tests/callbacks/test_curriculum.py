"""Training on easy prompts first, on arithmetic, which has levels 1 to 5."""

import json
from pathlib import Path
from types import SimpleNamespace
from unittest import mock

import pandas as pd
import pytest
import torch

from rlzoo.callbacks.curriculum import Curriculum
from rlzoo.data.tasks.arithmetic import ArithmeticPrompts
from rlzoo.datamodule import RolloutDataModule
from rlzoo.errors import UserError
from rlzoo.models.tokenizer import load_tokenizer
from rlzoo.samplers import Uniform
from rlzoo.types import Prompt, Rollouts
from tests.helpers import warm
from tests.loop.supervised.sft_runs import PAIRS, data_of
from tests.loop.whole_runs import ONLY_TRAINING

SETTINGS = (
    "+callbacks.curriculum={_target_: rlzoo.callbacks.curriculum.Curriculum, threshold: 0.3}",
    "data.num_train=80",
    *ONLY_TRAINING,
)


def make(callback: Curriculum, num_train: int = 80) -> RolloutDataModule:
    """Plans of 8 prompts, each for one rollout step of 16 responses."""
    source = ArithmeticPrompts(num_train=num_train, num_val=4)
    sizes = {"prompts_per_epoch": 8, "responses_per_prompt": 2, "responses_per_step": 16}
    data = RolloutDataModule(source, load_tokenizer("tiny"), Uniform(), **sizes)
    data.setup("fit")
    callback.setup(SimpleNamespace(datamodule=data), None, "fit")
    return data


def step(callback: Curriculum, data: RolloutDataModule, num_correct: int) -> tuple[set[int], float]:
    """A rollout step in which some responses to each prompt are correct, of 2.

    Returns:
        The levels of its prompts, and the logged one.
    """
    prompts = list(data.allocation_prompts())
    rollouts = mock.Mock(spec=Rollouts, prompts=prompts)
    rollouts.group_ids = torch.arange(8).repeat_interleave(2)
    rollouts.verdicts = torch.tensor([1, 1] if num_correct == 2 else [num_correct, 0]).repeat(8)
    rollouts.correct = rollouts.verdicts == 1
    rollouts.judged = torch.ones(16, dtype=torch.bool)
    rollouts.without_added.return_value = rollouts
    run = SimpleNamespace(rollouts=rollouts, row={}, bars=mock.Mock())
    data.set_budgets({prompt.id: 2 for prompt in prompts})
    data.step_drawn()
    callback.on_boundary(run, None)
    return {prompt.row["level"] for prompt in prompts}, run.row["curriculum/level"]


@pytest.mark.slow
def test_the_next_level_is_added_once_the_highest_is_solved():
    callback = Curriculum(threshold=0.6)
    data = make(callback)
    assert step(callback, data, 1) == ({1}, 1)
    assert step(callback, data, 2) == ({1}, 1)
    levels, highest = step(callback, data, 1)
    assert levels <= {1, 2} and highest == 2
    for _ in range(20):
        levels, highest = step(callback, data, 2)
        assert max(levels) <= highest
    assert highest == 5
    assert step(callback, make(callback), 1) == ({1}, 1), "another run begins anew"


def test_supervised_training_is_refused():
    with pytest.raises(UserError, match="supervised training"):
        Curriculum().setup(SimpleNamespace(datamodule=data_of(PAIRS)), None, "fit")


@pytest.mark.slow
def test_a_restored_callback_continues_at_its_level():
    callback, restored = Curriculum(), Curriculum()
    data = make(callback)
    for _ in range(12):
        step(callback, data, 2)
    other = make(restored)
    restored.load_state_dict(callback.state_dict())
    other.load_state_dict(data.state_dict())
    assert [p.id for p in other.allocation_prompts()] == [p.id for p in data.allocation_prompts()]
    assert max(prompt.row["level"] for prompt in other.allocation_prompts()) > 1


def test_data_without_levels_are_refused():
    with pytest.raises(
        UserError, match="column=grade: a training prompt .* Columns: family, level"
    ):
        make(Curriculum(column="grade"))


def ordered_levels(values: list, ckpt_path=None, **arguments) -> list:
    """The level of each prompt, in the order in which the prompts are added."""
    prompts = [Prompt(str(i), "?", "1", row={"level": x}) for i, x in enumerate(values)]
    callback = Curriculum(**arguments)
    callback.setup(SimpleNamespace(datamodule=mock.Mock(train_prompts=prompts)), None, "fit")
    callback.on_train_start(SimpleNamespace(ckpt_path=ckpt_path), None)
    assert [callback.levels[i] for i in callback.level_of] == values
    return callback.levels


@pytest.mark.parametrize(
    "levels",
    [[-1, 2, 10], ["-2", "-1", "1.25", "1.5", "10"], ["level-2", "level-10"], [2, "3", 10]]
    + [["1 (easy)", "2 (medium)", "3 (hard)"], ["Level 1", "Level 2", "Level ?"]],
)
def test_levels_sort_by_their_numbers(levels, caplog):
    assert ordered_levels(levels[::-1]) == levels
    assert not caplog.text


def test_words_as_levels_need_an_order(caplog):
    values = ["medium", "hard", "easy"]
    order = ["trivial", "easy", "medium", "hard"]
    assert ordered_levels(values, order=order) == order[1:]
    assert not caplog.text
    with pytest.raises(UserError, match="easy, hard, medium.*callbacks.curriculum.order"):
        ordered_levels(values)
    assert ordered_levels(values, ckpt_path="last.ckpt") == ["easy", "hard", "medium"]
    with pytest.raises(UserError, match="order=.* missing the level 'hard'"):
        ordered_levels(values, order=order[:3])


def test_small_lowest_level_is_named_as_the_cause():
    data = make(Curriculum(), num_train=20)
    with pytest.raises(UserError, match=r"needs 8 .* curriculum .* only \d of the 20"):
        data.allocation_prompts()


def steps(run_dir: Path) -> pd.DataFrame:
    """A row for each response, with the level of its prompt and the highest one of its step."""
    files = sorted((run_dir / "rollouts").glob("*.parquet"))
    responses = pd.concat([pd.read_parquet(file) for file in files])
    responses["level"] = responses["row"].map(lambda row: json.loads(row)["level"])
    metrics = pd.read_csv(run_dir / "metrics.csv").set_index("rollout_step")
    highest = (responses["rollout_step"] + 1).map(metrics["curriculum/level"])
    return responses.assign(highest=highest)


@pytest.mark.slow
def test_a_resumed_run_has_the_same_prompts_and_levels(tmp_path: Path):
    whole, resumed = tmp_path / "whole", tmp_path / "resumed"
    warm.passed(whole, *SETTINGS, "limits.max_responses=64")
    warm.passed(resumed, *SETTINGS, "limits.max_responses=32")
    warm.passed(resumed, *SETTINGS, "limits.max_responses=64", "ckpt_path=last")
    responses = steps(whole)
    assert (responses["level"] <= responses["highest"]).all() and responses["level"].max() > 1
    columns = ["rollout_step", "prompt_id", "response", "highest"]
    pd.testing.assert_frame_equal(steps(resumed)[columns], responses[columns])


@pytest.mark.parametrize("num_unjudged", [0, 2])
def test_accuracy_is_that_of_the_judged_responses(num_unjudged):
    prompts = [SimpleNamespace(row={"level": 1})] * (3 + num_unjudged)
    rollouts = mock.Mock(spec=Rollouts, prompts=prompts)
    indices = torch.arange(10 * len(prompts))
    rollouts.group_ids = indices // 10
    rollouts.judged = rollouts.group_ids < 3
    rollouts.correct = rollouts.judged & (indices % 10 < 7)
    rollouts.verdicts = rollouts.correct.long()
    assert Curriculum().accuracy(rollouts, 1) == 0.7


def test_column_may_be_nested():
    prompts = [Prompt(str(x), "?", "1", row={"info": {"level": x}}) for x in (2, 1)]
    callback = Curriculum(column="info.level")
    callback.setup(SimpleNamespace(datamodule=mock.Mock(train_prompts=prompts)), None, "fit")
    assert callback.level_of.tolist() == [1, 0]


def test_validation_needs_no_levels():
    data = mock.Mock(train_prompts=[Prompt("0", "?", "1")])
    Curriculum().setup(SimpleNamespace(datamodule=data), None, "validate")
    data.restrict.assert_not_called()
