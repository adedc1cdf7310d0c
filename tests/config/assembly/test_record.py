"""The record of a run is what trains, on the command line and in a Trainer."""

import logging

import pytest
import torch
import yaml
from lightning import Trainer
from omegaconf import OmegaConf

from rlzoo import GRPO, PPO, RAFT, IterativeDPO, RolloutDataModule
from rlzoo.algos.base.settings import algorithm_arguments
from rlzoo.errors import UserError
from rlzoo.launch.overview import describe_algorithm
from rlzoo.logs.trackers import TensorBoard
from rlzoo.migration import SCHEMA_KEY
from rlzoo.records.descriptions import plain_items
from rlzoo.utils.introspection import constructor_signature
from rlzoo.utils.targets import build
from tests.config.assembly.records import resolve_command
from tests.helpers import warm

pytestmark = pytest.mark.slow

DATA = {
    "num_train": 12,
    "num_val": 2,
    "responses_per_prompt": 2,
    "max_response_tokens": 8,
    "engine": "transformers",
}
ONE_STEP = {"prompts_per_epoch": 4, "responses_per_step": 8}


class Penalized(GRPO):
    def __init__(self, *args, strength: float = 0.25, **kwargs):
        super().__init__(*args, **kwargs)


class Narrow(GRPO):
    def __init__(self, policy, **kwargs):
        super().__init__(policy, clip_low=0.125, lr=3e-5, **kwargs)


def config_of(algo, **settings):
    return resolve_command(algo, **DATA | settings).config


def fit(folder, algo, ckpt_path=None, callbacks=(), **settings):
    trainer = Trainer(
        accelerator="cpu",
        max_epochs=1 if ckpt_path is None else 2,
        callbacks=[*callbacks],
        default_root_dir=folder,
        limit_val_batches=0,
        logger=False,
        enable_checkpointing=False,
        enable_progress_bar=False,
        enable_model_summary=False,
    )
    with warm.process_kept():
        trainer.fit(algo, datamodule=RolloutDataModule(**DATA | settings), ckpt_path=ckpt_path)
    return trainer


def test_record_has_own_and_inherited_arguments():
    record = config_of(Penalized, kl_coef=0.5)
    expected = {"strength": 0.25, "kl_coef": 0.5, "clip_low": 0.2, "lr": 1e-4}
    assert expected.items() <= record["algo"].items()
    assert describe_algorithm(record) == "Penalized, learning rate 0.0001"


@pytest.mark.parametrize("cls", [GRPO, PPO, RAFT, IterativeDPO, Penalized, Narrow])
def test_hparams_have_the_values_of_the_record(cls):
    algo = cls("tiny", seed=3, updates=5)
    recorded = plain_items(algorithm_arguments(algo))
    assert {"seed": 3, "updates": 5}.items() <= recorded.items()
    taken = recorded.keys() & constructor_signature(cls).parameters.keys()
    assert {name: algo.hparams[name] for name in taken} == {name: recorded[name] for name in taken}


def test_arguments_that_a_class_sets_are_recorded_apart():
    record = config_of(Narrow)
    assert record["algo_fixed"] == {"clip_low": 0.125, "lr": 3e-5}
    assert "clip_low" not in record["algo"] and record["algo"]["clip_high"] == 0.2


class Hinted(GRPO):
    def __init__(self, policy, hint=r"Use ${1 \over 2}$ or ${x}$.", **kwargs):
        super().__init__(policy, **kwargs)


def test_text_in_a_default_is_no_reference(tmp_path):
    logger = TensorBoard(tmp_path, name="", version="")
    logger.log_hyperparams(Hinted("tiny").hparams)
    logger.save()
    assert "over 2" in (tmp_path / "hparams.yaml").read_text()
    record = OmegaConf.to_container(OmegaConf.create(config_of(Hinted)), resolve=True)
    assert algorithm_arguments(build(record["algo"]))["hint"] == r"Use ${1 \over 2}$ or ${x}$."


class Merged(GRPO):
    def __init__(self, *args, **kwargs):
        super().__init__(*args, **({"clip_low": 0.125} | kwargs))


class SameAsDefault(Penalized):
    def __init__(self, *args, **kwargs):
        super().__init__(*args, strength=0.25, clip_high=0.2, **kwargs)


@pytest.mark.parametrize("cls", [Penalized, Narrow, Merged, SameAsDefault])
def test_recorded_node_builds_the_same_algorithm(cls):
    record = config_of(cls)
    arguments = algorithm_arguments(build(record["algo"]))
    recorded = record.get("algo_fixed", {}) | record["algo"]
    for name in ("clip_low", "clip_high", "updates", "strength"):
        assert arguments.get(name) == recorded.get(name)
    assert "updates" in record["algo"]


def test_config_file_and_checkpoint_hold_the_record(tmp_path):
    output = warm.passed(
        tmp_path, *warm.TOY, f"algo={__name__}.Penalized", "limits.max_responses=16", small=False
    )
    config = yaml.safe_load((tmp_path / "config.yaml").read_text())
    state = torch.load(tmp_path / "checkpoints" / "last.ckpt")
    assert config["algo"]["strength"] == state["hyper_parameters"]["strength"] == 0.25
    assert config["algo"] == state["callbacks"]["Loop"]["record"]["config"]["algo"]
    assert "algorithm   Penalized" in output


@pytest.fixture(scope="module")
def checkpoint(tmp_path_factory):
    folder = tmp_path_factory.mktemp("trainer")
    fit(folder, Penalized("tiny", lr=1e-3), **ONE_STEP).save_checkpoint(folder / "first.ckpt")
    return folder / "first.ckpt"


REFUSED = {
    "lr: 0.001 -> 1e-06": lambda: {"algo": Penalized("tiny", lr=1e-6)},
    "Penalized -> GRPO": lambda: {"algo": GRPO("tiny", lr=1e-3)},
    "seed: 0 -> 1": lambda: {"algo": Penalized("tiny", lr=1e-3), "seed": 1},
}


@pytest.mark.parametrize("change", REFUSED)
def test_trainer_refuses_what_the_checkpoint_would_overwrite(change, checkpoint, tmp_path):
    with pytest.raises(UserError, match=change):
        fit(tmp_path, ckpt_path=checkpoint, **REFUSED[change](), **ONE_STEP)


def test_trainer_names_changes_that_take_effect(checkpoint, tmp_path, caplog):
    with caplog.at_level(logging.WARNING):
        fit(tmp_path, Penalized("tiny", lr=1e-3, strength=0.5), checkpoint, **ONE_STEP)
    assert "Resumed with" in caplog.text
    assert "algo.strength: 0.25 -> 0.5" in caplog.text


def test_checkpoint_without_record_is_compared_by_hparams(checkpoint, tmp_path):
    state = torch.load(checkpoint)
    state["callbacks"]["Loop"]["record"] = {}
    del state[SCHEMA_KEY]
    torch.save(state, tmp_path / "released.ckpt")
    with pytest.raises(UserError, match="lr: 0.001 -> 1e-06"):
        fit(tmp_path, Penalized("tiny", lr=1e-6), tmp_path / "released.ckpt", **ONE_STEP)
