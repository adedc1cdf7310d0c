"""`reset_reference(rate=...)` makes a frozen model a moving average of the policy."""

import os
from types import SimpleNamespace

import pytest
import torch
from lightning import Trainer, seed_everything
from lightning.pytorch.plugins import MixedPrecision

from rlzoo import GRPO, RolloutDataModule
from rlzoo.errors import UserError
from rlzoo.models.frozen import FrozenModels, full_weight, lasting_weights
from rlzoo.testing.ranks import STRATEGIES
from tests.conftest import make_tiny_model
from tests.helpers.forked import free_port, on_ranks
from tests.helpers.zoo import build
from tests.models.saved_policies import directory, random_model

KEY = "model.layers.0.mlp.up_proj.weight"


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_small_steps_add_up_also_after_a_resume(dtype):
    frozen = FrozenModels(teacher=make_tiny_model().to(dtype))
    start = frozen["teacher"].get_parameter(KEY).detach().float().clone()
    policy = make_tiny_model()
    policy.get_parameter(KEY).data = 1.1 * start  # a step is below half of bfloat16's spacing
    for step in range(40):
        if step == 15:
            state = frozen.moved_state("teacher")
            frozen = FrozenModels(teacher=make_tiny_model().to(dtype))
            frozen.load_moved_state("teacher", state)
        frozen.move_towards("teacher", policy, 0.01)
    average = frozen.moved_state("teacher")[KEY]
    torch.testing.assert_close(average, start * (1.1 - 0.1 * 0.99**40))
    assert frozen["teacher"].get_parameter(KEY).equal(average.to(dtype))
    assert bool(frozen.averages["teacher"]) == (dtype == torch.bfloat16)

    frozen.move_towards("teacher", policy, 1.0)
    assert not frozen.averages["teacher"] and frozen.moved_state("teacher")[KEY].dtype == dtype


@pytest.mark.slow
@pytest.mark.parametrize(
    "arguments, message",
    [
        ({"rate": 1.5}, "from 0 to 1"),
        ({"rate": float("nan")}, "from 0 to 1"),
        ({"model": "mentor"}, "match any frozen model"),
        ({"model": "other"}, "has no weight"),
    ],
)
def test_wrong_arguments_are_refused(arguments, message):
    algo = build("grpo", kl_coef=0.1)
    algo.frozen["other"] = torch.nn.Linear(2, 2)
    with pytest.raises(UserError, match=message):
        algo.reset_reference(**arguments)


class Averaging(GRPO):
    """Computes the average of one weight itself, and has a parameter that it forgets."""

    expected = None

    def build_models(self):
        super().build_models()
        self.forgotten = torch.nn.Linear(2, 2)

    def auxiliary_loss(self, scores, batch):
        return self.forgotten(torch.ones(2, dtype=self.forgotten.weight.dtype)).sum()

    def select(self, rollouts):
        if self.expected is None:
            self.expected = weight_of(self.frozen["ref"]).float()
        self.expected = self.expected.lerp(weight_of(self.policy).float(), 0.1)
        self.reset_reference(rate=0.1)
        assert weight_of(self.frozen["ref"]).equal(self.expected.bfloat16())
        return super().select(rollouts)

    def compute_advantages(self, rollouts):
        return torch.ones(len(rollouts))


def weight_of(model):
    return full_weight(lasting_weights(model)[KEY]).clone()


def no_reward(completions, **columns):
    return [0.0] * len(completions)


def average_and_resume(rank, port, strategy, model, checkpoint):
    os.environ.update(MASTER_ADDR="127.0.0.1", MASTER_PORT=str(port), LOCAL_RANK=str(rank))
    os.environ.update(WORLD_SIZE="2", DS_ACCELERATOR="cpu", RLZOO_CHECKS="warn")
    expected = None
    for epochs, ckpt_path in ((2, None), (3, checkpoint)):
        seed_everything(0)
        algo = Averaging(model, kl_coef=0.1, updates=1, lr=1e-3, scheduler=None)
        algo.expected = expected
        sizes = {"prompts_per_epoch": 2, "responses_per_prompt": 2, "responses_per_step": 4}
        data = RolloutDataModule(
            reward=no_reward, engine="transformers", num_train=8, max_response_tokens=4, **sizes
        )
        trainer = Trainer(
            accelerator="cpu",
            devices=2,
            strategy=STRATEGIES[strategy](timeout=120),
            precision="bf16-mixed",
            max_epochs=epochs,
            limit_val_batches=0,
            logger=False,
            enable_checkpointing=False,
        )
        trainer.fit(algo, datamodule=data, ckpt_path=ckpt_path)
        if ckpt_path is None:
            trainer.save_checkpoint(checkpoint)
        expected = algo.expected
    assert algo.rollout_step == 2 and not expected.equal(expected.bfloat16().float())
    if rank == 0:
        assert algo.frozen.averages["ref"][KEY].equal(expected)
        assert [*algo.warn_once.mistakes()] == [("parameters", "forgotten")]


@pytest.mark.slow
@pytest.mark.heavy
@pytest.mark.deepspeed
@pytest.mark.parametrize("strategy", ["ddp", "fsdp", "deepspeed_zero2", "deepspeed_zero3"])
def test_two_ranks_average_and_resume_in_half_precision(strategy, tmp_path):
    model = directory(random_model(0, initializer_range=0.1), tmp_path / "model")
    on_ranks(average_and_resume, (free_port(), strategy, model, tmp_path / "step.ckpt"), 2)


@pytest.mark.parametrize(
    "first, second", [(None, "bf16-true"), ("bf16-mixed", "32-true"), ("32-true", "bf16-mixed")]
)
def test_reference_follows_the_precision_of_a_later_trainer(first, second):
    def trainer(precision):
        plugin = MixedPrecision(precision, "cpu") if "mixed" in precision else None
        return SimpleNamespace(precision=precision, precision_plugin=plugin, strategy=None)

    dtypes = []
    for earlier in (first, second):
        frozen = FrozenModels(ref=make_tiny_model())
        frozen.freeze(earlier and trainer(earlier))
        frozen.prepare_fit(trainer(second))
        dtypes.append([weight.dtype for weight in frozen["ref"].parameters()])
    assert dtypes[0] == dtypes[1]


def test_resume_from_before_the_reference_moved_is_refused():
    frozen = FrozenModels(ref=make_tiny_model())
    frozen.move_towards("ref", make_tiny_model(seed=1), 1.0)
    frozen.check_restorable({"reset_reference": frozen.moved_state("ref")})
    with pytest.raises(UserError, match="new algorithm object"):
        frozen.check_restorable({})
