"""A resume maps its checkpoint's files, and no longer depends on them once it trains."""

import gc
import gzip
import io
from pathlib import Path

import pytest
import torch
from lightning import Callback, seed_everything
from lightning.fabric.utilities.cloud_io import get_filesystem

import rlzoo
from rlzoo.models.gather import full_state
from rlzoo.models.serialization.loading import libraries_load_safely
from rlzoo.models.serialization.mapping import mappable_path
from tests.helpers import forked, toy_runs
from tests.rollouts.plain import small_training as own

pytestmark = [pytest.mark.slow, pytest.mark.linux]

STRATEGIES = {
    "ddp": lambda: "ddp",
    "zero1": lambda: rlzoo.DeepSpeed(1),
    "zero2": lambda: rlzoo.DeepSpeed(2),
    "zero2_offload": lambda: rlzoo.DeepSpeed(2, offload=True),
    "zero3": lambda: rlzoo.DeepSpeed(3),
    "fsdp": rlzoo.FSDP,
}


def is_in_use(checkpoint):
    return str(checkpoint.resolve()) in Path("/proc/self/maps").read_text()


def is_mapped_from(checkpoint, tensor):
    lines = Path("/proc/self/maps").read_text().splitlines()
    spans = (line.split()[0].split("-") for line in lines if str(checkpoint.resolve()) in line)
    return any(int(start, 16) <= tensor.data_ptr() < int(end, 16) for start, end in spans)


class Overwriter(Callback):
    """Keeps parts of a restored checkpoint, and then overwrites its files in place."""

    def __init__(self, checkpoint=None):
        self.checkpoint = checkpoint
        self.counts = torch.arange(1, 5000).numpy()
        self.weights = {}

    def state_dict(self):
        return {"counts": torch.from_numpy(self.counts)}

    def load_state_dict(self, state):
        self.counts = state["counts"].numpy()

    def on_load_checkpoint(self, trainer, module, checkpoint):
        # One weight is kept, and another one is also taken out of the checkpoint.
        if state := checkpoint.get("state_dict"):
            kept, taken, *_ = state
            self.weights = {kept: state[kept], taken: state.pop(taken)}
        assert all(is_mapped_from(self.checkpoint, x) for x in self.weights.values())

    def on_train_start(self, trainer, module):
        if self.checkpoint is None:
            return
        # OmegaConf's caught exceptions leave finished frames, with their locals, in cycles.
        gc.collect()
        assert not is_in_use(self.checkpoint)
        for file in (self.checkpoint, *self.checkpoint.rglob("*")):
            if file.is_file():
                with file.open("r+b") as stream:
                    stream.write(bytes(file.stat().st_size))
        assert self.counts.all() and all(x.any() for x in self.weights.values())


class WithAdam(own.OwnModule):
    def configure_optimizers(self):
        return torch.optim.AdamW(self.parameters(), 1e-3)


def fit(kind, strategy, folder, max_steps, checkpoint=None, accelerator="cpu"):
    seed_everything(0, verbose=False)
    module = WithAdam() if kind == "own" else rlzoo.GRPO("tiny", updates=1, lr=1e-3, seed=0)
    options = {"strategy": STRATEGIES[strategy](), "callbacks": [Overwriter(checkpoint)]}
    trainer = own.make_trainer(folder, max_steps=max_steps, accelerator=accelerator, **options)
    sizes = {"prompts_per_epoch": 2, "max_response_tokens": 3, "temperature": 3.0}
    data = own.make_data(sampler="uniform", reward=toy_runs.varied, **sizes)
    trainer.fit(module, datamodule=data, ckpt_path=checkpoint)
    return trainer


def resume_and_overwrite(rank, kind, strategy, folder):
    checkpoint = folder / "first.ckpt"
    fit(kind, strategy, folder, 1).save_checkpoint(checkpoint)
    whole = full_state(fit(kind, strategy, folder, 2).lightning_module, keep=True)
    resumed = full_state(fit(kind, strategy, folder, 2, checkpoint).lightning_module, keep=True)
    torch.testing.assert_close(resumed, whole, rtol=0, atol=0)


@pytest.mark.deepspeed
@pytest.mark.sweep("own-ddp", "grpo-zero2")
@pytest.mark.parametrize("strategy", STRATEGIES)
@pytest.mark.parametrize("kind", ["grpo", "own"])
def test_resumed_run_survives_overwritten_files(kind, strategy, tmp_path):
    forked.on_ranks(resume_and_overwrite, (kind, strategy, tmp_path), 1)


@pytest.mark.heavy
def test_resumed_weights_survive_overwritten_files(tmp_path):
    toy_runs.train(tmp_path / "first", 1, callbacks=[Overwriter()])
    checkpoint = (tmp_path / "first" / toy_runs.LAST).resolve()
    settings = {"ckpt_path": str(checkpoint), "resume": "weights"}
    toy_runs.train(tmp_path / "second", 2, callbacks=[Overwriter(checkpoint)], **settings)


def test_only_weights_and_optimizer_states_are_mapped(tmp_path):
    keys = ("state_dict", "optimizer_states", "module", "reset_reference/average", "callbacks")
    keys += ("current_model_state",)  # Lightning's WeightAveraging adds this entry.
    state = {key: {"tensor": torch.ones(2)} for key in keys}
    path = tmp_path / "step.ckpt"

    def mapped_keys(file):
        with libraries_load_safely(path, is_strict=True, mmap=True):
            loaded = torch.load(file)
        assert all(loaded[key]["tensor"].tolist() == [1, 1] for key in keys)
        return {key for key in keys if is_mapped_from(path, loaded[key]["tensor"])}

    torch.save(state, path)
    with path.open("rb") as stream, get_filesystem(path).open(path) as lightnings:
        for file in (path, stream, lightnings):
            assert mapped_keys(file) == set(keys) - {"callbacks"}
    torch.save(state, path, _use_new_zipfile_serialization=False)
    assert mappable_path(path) is None
    # A user's CheckpointIO may compress the file. At level 0, it still looks like a zip archive.
    archive = io.BytesIO()
    torch.save(state, archive)
    path.write_bytes(gzip.compress(archive.getvalue(), compresslevel=0))
    with gzip.open(path) as stream:
        assert not mapped_keys(stream)
