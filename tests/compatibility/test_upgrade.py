"""Checkpoints and configurations of released versions get today's keys when they are read."""

import copy
import subprocess
import sys

import pytest
import torch

from rlzoo.config.composition import compose_in_program
from rlzoo.errors import UserError
from rlzoo.logs.run_settings import latest_settings
from rlzoo.migration.checkpoints import migrate_checkpoint, migrate_data_state
from rlzoo.migration.component_states import add_data_position
from rlzoo.migration.settings import migrate_settings
from rlzoo.models.checkpoints import data_state, read_state, run_state
from rlzoo.models.paths import training_settings
from rlzoo.rollouts.saved import restore_rollouts
from rlzoo.types import Prompt
from tests.helpers.released import FIXTURES, FORMATS

# Released checkpoints have these keys, which selected behaviors that no longer exist.
REMOVED_SWITCHES = {
    *("first_release", "splits_long_groups"),
    *("has_released_sampler", "has_released_discount"),
}


def recorded_state(version):
    return read_state(FIXTURES / version / "checkpoints" / "last.ckpt")


@pytest.mark.slow
@pytest.mark.parametrize("version", FORMATS)
def test_a_released_checkpoint_is_read_with_the_keys_of_the_last_release(version):
    state = recorded_state(version)
    last = recorded_state(FORMATS[-1])
    assert run_state(state).keys() >= run_state(last).keys() - REMOVED_SWITCHES
    assert state.keys() >= {"first_gap", "frozen_updates", "policy_origin"}
    data = data_state(state)
    add_data_position(data, steps_per_epoch=2, prompts_per_epoch=8, num_prompts=16)
    assert data.keys() >= data_state(last).keys() - REMOVED_SWITCHES
    assert data["shard"].keys() == data_state(last)["shard"].keys()


@pytest.mark.slow
@pytest.mark.parametrize("version", FORMATS)
def test_a_second_upgrade_changes_nothing(version):
    state = recorded_state(version)
    before = repr(state)
    migrate_checkpoint(state)
    assert repr(state) == before
    settings = latest_settings(FIXTURES / version)
    upgraded = copy.deepcopy(settings)
    migrate_settings(upgraded)
    assert upgraded == settings


def test_the_settings_of_a_released_run_are_read_with_todays_keys():
    folder = FIXTURES / "format_1"
    for settings in (latest_settings(folder), training_settings(folder / "rollouts")):
        assert settings["sampler"]["pilots"] == 2
        assert "accuracy" in settings["reward"]["parts"]


@pytest.mark.slow
@pytest.mark.parametrize("override", ["overlong_filter=true", "+algo.overlong_filter=true"])
def test_overlong_filter_is_stored_as_the_release_stored_it(override):
    cfg = compose_in_program([override, "run_dir=unused"], "train")
    assert cfg.reward.truncated == "drop" and "overlong_filter" not in cfg.algo


def test_a_checkpoint_of_another_program_is_not_resumed():
    with pytest.raises(UserError, match="has no rollout step"):
        run_state({"callbacks": {}})


@pytest.mark.parametrize("shard, end", [(None, [1, 8]), ([4, 3], [4, 3])])
def test_an_old_position_in_the_data_is_kept(shard, end):
    state = {"rollout_step": 6, "total_budget": 32, "shard": shard}
    migrate_data_state(state)
    add_data_position(state, steps_per_epoch=2, prompts_per_epoch=8, num_prompts=20)
    assert state["shard"]["end"] == end
    assert state["steps_per_plan"] == 2


def test_prefetched_rollouts_with_old_fields_are_restored():
    logprobs = [torch.tensor([-0.5])]
    ahead = {
        "prompts": ["a"],
        "group_ids": torch.tensor([0]),
        "responses": [torch.tensor([3])],
        "sampler_logprobs": logprobs,
        "truncated": torch.tensor([False]),
        "rewards": torch.tensor([1.0]),
        "verdicts": torch.tensor([1], dtype=torch.int8),
        "policy_version": 0,
        "rollout_step": 0,
        "num_unparsed_golds": 2,
    }
    checkpoint = {"callbacks": {"Loop": {"ahead": ahead}}}
    migrate_checkpoint(checkpoint)
    state = run_state(checkpoint)
    rollouts = restore_rollouts(state["queue"][0]["finished"], [Prompt("a", "1 + 1?", "2")])
    assert rollouts.engine_logprobs == logprobs
    assert rollouts.num_unparsed_references == 2


def test_the_package_imports_no_large_library():
    program = "import sys, rlzoo.migration.checkpoints; print(*{'torch'} & {*sys.modules})"
    assert not subprocess.check_output([sys.executable, "-c", program], text=True).strip()
