"""An environment's `get_reward` is the default reward, also if a setting names the environment."""

import pytest

from rlzoo.config.answers import adapt_to_rewards
from rlzoo.config.composition import compose_config
from rlzoo.config.placeholders import written_values
from rlzoo.config.schema import check_settings
from rlzoo.config.settings import to_yaml

pytestmark = pytest.mark.slow

GAME = "environment=rlzoo.environments.examples.GuessNumber"


def reward_of(*overrides):
    cfg = compose_config(overrides, "train")
    check_settings(cfg)
    adapt_to_rewards(cfg)
    return written_values(cfg.reward)


@pytest.mark.parametrize(
    "overrides", [(GAME,), ("environment=guess_number",), (GAME, "reward.truncated=wrong")]
)
def test_get_reward_is_the_default(overrides):
    assert reward_of(*overrides) == reward_of("reward=environment", *overrides)


@pytest.mark.parametrize(
    "overrides",
    [
        ("environment=calculator",),
        (GAME, "reward=math"),
        (GAME, "reward.parts.accuracy.wrong=-1"),
        (GAME, "experiment=gsm8k_lora"),
    ],
)
def test_chosen_reward_stays(overrides):
    assert "environment" not in reward_of(*overrides)["parts"]


@pytest.mark.parametrize("reward", ["math", "environment"])
def test_resumed_run_keeps_its_reward(tmp_path, reward):
    trained = reward_of(GAME, f"reward={reward}")
    (tmp_path / "checkpoints").mkdir()
    (tmp_path / "config.yaml").write_text(to_yaml({"reward": trained, "datamodule": {}}))
    assert reward_of(GAME, f"run_dir={tmp_path}", "ckpt_path=last") == trained
