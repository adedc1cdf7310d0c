"""However a run is stopped, its last checkpoint continues the epoch with the trained weights."""

import faulthandler
import os

import pytest
import torch
from lightning.pytorch.callbacks import EarlyStopping, WeightAveraging

from rlzoo import GRPO
from rlzoo.callbacks import Checkpoint, Validation
from rlzoo.models.checkpoints import read_state
from tests.helpers import forked
from tests.helpers.torchrun import variables_of_rank
from tests.lightning_table.programs import fit, make_algo, make_data, weights

pytestmark = [pytest.mark.slow, pytest.mark.heavy]


class Stopping(GRPO):
    stop_at = None

    def on_train_batch_end(self, *args):
        if self.global_step == self.stop_at:
            self.trainer.should_stop = True


def train(folder, *callbacks, stop_at=None, **settings):
    algo = make_algo(Stopping)
    algo.stop_at = stop_at
    data = make_data(max_response_tokens=4)
    saves = Checkpoint(folder, every=None, monitor=None)
    settings |= {"max_epochs": 2, "num_sanity_val_steps": 0}
    return fit(folder, WeightAveraging(), saves, *callbacks, algo=algo, data=data, **settings)


def early_stop():
    return EarlyStopping("val/length", stopping_threshold=1000)


@pytest.fixture(scope="module")
def uninterrupted(tmp_path_factory):
    return weights(train(tmp_path_factory.mktemp("whole")).lightning_module)


@pytest.mark.parametrize(
    ("callbacks", "settings", "updates"),
    [
        ([early_stop], {"val_check_interval": 2}, 2),
        ([early_stop], {}, 4),
        ([Validation], {"stop_at": 2}, 4),
    ],
)
def test_resume_between_steps_is_exact(tmp_path, uninterrupted, callbacks, settings, updates):
    assert train(tmp_path, *(make() for make in callbacks), **settings).global_step == updates
    resumed = train(tmp_path, ckpt_path="last", **settings)
    assert resumed.global_step == 8
    assert torch.equal(weights(resumed.lightning_module), uninterrupted)


@pytest.mark.parametrize(
    ("callbacks", "settings"), [([], {"max_steps": 3}), ([early_stop], {"val_check_interval": 3})]
)
def test_resume_within_a_step_makes_all_updates(tmp_path, callbacks, settings):
    assert train(tmp_path, *(make() for make in callbacks), **settings).global_step == 3
    state = read_state(tmp_path / "checkpoints" / "last.ckpt")
    trained = state["current_model_state"]
    assert not all(torch.equal(x, state["state_dict"][name]) for name, x in trained.items())
    assert train(tmp_path, ckpt_path="last").global_step == 8


def stop_on_second_rank(rank, folder, port):
    os.environ.update(variables_of_rank(rank, port))
    faulthandler.dump_traceback_later(300, exit=True)
    # The first update is within a step, and the second is its last.
    for update in (1, 2):
        stop_at = update if rank == 1 else None
        trainer = train(folder / str(update), stop_at=stop_at, devices=2, strategy="ddp")
        assert trainer.global_step == 2


def test_stop_on_one_rank_ends_all_after_that_step(tmp_path):
    forked.on_ranks(stop_on_second_rank, (tmp_path, forked.free_port()), 2)
