"""What a run and its resume take from `init_from` and from teachers."""

import shutil

import pytest
import torch

from rlzoo.errors import UserError
from rlzoo.models.checkpoints import full_weights
from tests.helpers.toy_runs import LAST, assert_same_policy, copy_of_tiny, edit_last_token, train

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def first_stage(tmp_path_factory):
    return train(tmp_path_factory.mktemp("first"), 2, algo="ppo").path / LAST


@pytest.fixture
def start(first_stage, tmp_path):
    return shutil.copy(first_stage, tmp_path / "start.ckpt")


def test_reference_must_have_the_same_values(start, first_stage, tmp_path):
    settings = {"init_from": str(start), "algo.kl_coef": 0.05, "ckpt_path": "auto"}
    run = train(tmp_path / "run", 1, **settings)
    start.unlink()
    with pytest.raises(UserError, match="init_from=.*missing.*reference model"):
        train(run.path, 2, **settings)
    start.symlink_to(run.path / LAST)
    with pytest.raises(UserError, match="init_from has different weights"):
        train(run.path, 2, **settings)
    train(run.path, 2, **settings | {"init_from": str(first_stage)})


CASES = {
    "grpo": {},
    "auto": {"engine": "auto"},
    "critic": {"algo": "ppo", "algo.load_critic": True},
    "lora": {"lora": {"r": 2}, "algo.kl_coef": 0.05},
    "qlora": {"lora": {"r": 2}, "model.quantization": "nf4"},
}


@pytest.mark.sweep("grpo")
@pytest.mark.parametrize("case", CASES)
def test_resume_without_a_reference_needs_no_init_from(case, start, tmp_path):
    settings = {"init_from": str(start)} | CASES[case]
    expected = train(tmp_path / "expected", 2, **settings)
    run = train(tmp_path / "run", 1, **settings)
    start.unlink()
    train(run.path, 2, ckpt_path="last", **settings)
    assert_same_policy(run.policy_path, expected.policy_path)


def test_edited_teacher_is_refused(tmp_path):
    settings = {"algo": "opd", "algo.teacher": copy_of_tiny(tmp_path / "teacher")}
    run = train(tmp_path / "run", 1, **settings)
    edit_last_token(tmp_path / "teacher")
    with pytest.raises(UserError, match="algo.teacher has different weights"):
        train(run.path, 2, ckpt_path="last", **settings)


def test_dropped_critic_is_warned_of(first_stage, tmp_path, caplog):
    train(tmp_path, 1, algo="ppo", init_from=str(first_stage))
    assert caplog.text.count("trained critic, which this run discards") == 1


@pytest.mark.sweep("full")
@pytest.mark.parametrize("lora", [None, {"r": 2}], ids=["full", "lora"])
def test_critic_is_loaded(lora, first_stage, tmp_path):
    settings = {"algo.load_critic": True, "critic_lr": 1e-12, "lora": lora}
    train(tmp_path, 1, algo="ppo", init_from=str(first_stage), **settings)
    weights = {k.replace(".base_layer", ""): x for k, x in full_weights(tmp_path / LAST).items()}
    critic = {k: x for k, x in full_weights(first_stage).items() if k.startswith("critic.")}
    assert critic["critic.head.weight"].abs().max() > 1e-6
    torch.testing.assert_close({name: weights[name] for name in critic}, critic, rtol=0, atol=1e-9)


@pytest.mark.sweep("shared")
@pytest.mark.parametrize(
    "change, message",
    [({"algo.critic": "shared"}, "Set algo.critic=separate"), ({"init_from": "tiny"}, "no critic")],
    ids=["shared", "directory"],
)
def test_critic_that_cannot_be_loaded_is_refused(change, message, first_stage, tmp_path):
    settings = {"algo.load_critic": True, "init_from": str(first_stage)} | change
    with pytest.raises(UserError, match=message):
        train(tmp_path, 1, algo="ppo", **settings)
