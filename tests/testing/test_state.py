"""Every run and probe of `check_algorithm` starts from the same state, wherever that is kept."""

from dataclasses import dataclass

import pytest
import torch
from lightning import Trainer

from rlzoo import GRPO
from rlzoo.errors import UserError
from rlzoo.loop.supervised import SFT
from rlzoo.testing import check_algorithm
from rlzoo.testing.runs import Subject, quiet_process
from rlzoo.testing.state import Snapshot, comparable_attributes, copy_values, differing_attributes


@dataclass
class Record:
    value: object = None


class Module(torch.nn.Module):
    value = None


class Stateful(GRPO):
    def __init__(self, *args, holder=None):
        super().__init__(*args)
        self.holder = holder


@pytest.mark.slow
@pytest.mark.parametrize("kind", [None, Record, Module])
@pytest.mark.parametrize("values", [(0.0, 0.5), ("explore", "exploit")])
def test_state_is_compared_and_restored(kind, values):
    algo = Stateful("tiny", holder=kind and kind())
    algo.trainer = Trainer(accelerator="cpu", barebones=True)
    (algo.holder or algo).value = values[0]
    before = comparable_attributes(algo)
    snapshot = Snapshot(algo)
    (algo.holder or algo).value = values[1]
    assert len(differing_attributes(before, comparable_attributes(algo))) == 1
    snapshot.restore()
    assert (algo.holder or algo).value == values[0]


def test_runs_share_no_arguments():
    subject = Subject(Stateful, {"holder": Module()}, {})
    with quiet_process():
        subject.build().holder.value = 1
        assert subject.build().holder.value is None


def test_supervised_class_breaks_no_law():
    with pytest.raises(UserError, match="written solutions"):
        check_algorithm(SFT)


def test_copies_share_what_the_originals_share():
    history = []
    copies = copy_values({"history": history, "record": Record(history)})
    assert copies["record"].value is copies["history"] is not history
