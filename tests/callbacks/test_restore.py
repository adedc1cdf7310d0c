"""`resume=weights` keeps every weight that the run has moved, also those of frozen models."""

import pytest
import torch

import rlzoo
from rlzoo.logs.loggers import read_rows
from rlzoo.models.checkpoints import full_weights, read_state
from rlzoo.models.frozen import checkpoint_key
from rlzoo.models.gather import full_state
from tests.helpers import toy_runs, warm
from tests.loop.whole_runs import ONLY_TRAINING, run

pytestmark = [pytest.mark.slow, pytest.mark.deepspeed]


class Moving(rlzoo.PPO):
    """Moves all frozen models in its second step. A resume writes what it starts from."""

    def build_models(self):
        super().build_models()
        self.frozen["copy"] = self.policy_source.build()

    def select(self, rollouts):
        if self.rollout_step == 1:
            for name in self.frozen:
                self.reset_reference(0.5, name)
        return super().select(rollouts)

    def on_train_start(self):
        models = {"trained": self, **self.frozen}
        states = {name: full_state(model, keep=True) for name, model in models.items()}
        if self.global_rank == 0:
            torch.save(states, self.trainer.checkpoint_callback.folder.parent / "start.pt")


def ranks(strategy):
    return () if strategy == "one" else ("trainer.devices=2", f"strategy={strategy}")


@pytest.mark.sweep("one-one-full")
@pytest.mark.parametrize(
    "first, second, kind",
    [
        ("one", "one", "full"),
        ("one", "fsdp", "lora"),
        ("fsdp", "deepspeed_zero3", "full"),
        ("deepspeed_zero3", "deepspeed_zero2", "lora"),
        ("deepspeed_zero2", "ddp", "full"),
    ],
)
def test_resume_weights_keeps_frozen_models_and_critic(first, second, kind, tmp_path):
    folder = tmp_path / "run"
    settings = [x for x in warm.TOY if not x.startswith("sampler")]
    settings += [*ONLY_TRAINING, "algo=tests.callbacks.test_restore.Moving"]
    settings += ["sampler=uniform", "algo.kl_coef=0.1", "datamodule.responses_per_step=8"]
    settings += ["model.lora={r: 2}"] if kind == "lora" else []
    run(folder, *settings, *ranks(first), "lr=1e-3", "limits.max_responses=16")
    initial = torch.load(folder / "start.pt")
    last = folder / "checkpoints" / "last.ckpt"
    saved = {name: read_state(last)[checkpoint_key(name)] for name in [*initial][1:]}
    saved["trained"] = full_weights(last)
    resume = ("ckpt_path=last", "resume=weights", "lr=5e-4", "limits.max_responses=24")
    run(folder, *settings, *ranks(second), *resume)
    resumed = torch.load(folder / "start.pt")
    assert [*resumed] == ["trained", *(["ref"] if kind == "full" else []), "copy"]
    after = read_state(last)
    for name, weights in saved.items():
        assert any(not torch.equal(x, initial[name][key]) for key, x in weights.items()), name
        assert all(torch.equal(x, resumed[name][key]) for key, x in weights.items()), name
        assert name == "trained" or checkpoint_key(name) in after


class ByEpoch(rlzoo.GRPO):
    def configure_optimizers(self):
        optimizer = torch.optim.SGD(self.policy.parameters(), 1e-4)
        halving = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.5)
        plateau = torch.optim.lr_scheduler.ReduceLROnPlateau(optimizer)
        return [optimizer], [halving, {"scheduler": plateau, "monitor": "reward"}]


def test_resume_weights_continues_a_schedule_by_epochs(tmp_path):
    """An epoch has two steps, so the run resumes at the end of one and within one."""
    for steps in (2, 3, 5):
        toy_runs.train(tmp_path, steps, algo=ByEpoch, ckpt_path="auto", resume="weights")
    rates = [float(row["lr"]) for row in read_rows(tmp_path / "metrics.csv")[1:]]
    assert rates == pytest.approx([1e-4, 1e-4, 5e-5, 5e-5, 2.5e-5])
