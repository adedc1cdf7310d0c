"""Nothing in a sharded checkpoint is run, whoever made it."""

import glob
import pickle
from pathlib import Path

import pytest
import torch
import torch.distributed.checkpoint as dcp

from rlzoo.errors import UnreadableCheckpoint
from rlzoo.models import checkpoints
from rlzoo.models.checkpoints import FSDP_META, full_weights, read_state, weight_names
from rlzoo.models.serialization.loading import belongs_to


class Evil:
    """Leaves a mark where its pickle is read."""

    def __init__(self, mark: Path) -> None:
        self.mark = mark

    def __reduce__(self) -> tuple:
        return (Path.touch, (self.mark,))


def shards(folder: Path, **more: object) -> Path:
    """A folder as FSDP leaves it, written by one process."""
    weights = {"policy.head": torch.ones(3, 2, dtype=torch.bfloat16), "policy.bias": torch.zeros(2)}
    optimizer = {"param_groups": [{"lr": 0.1, "betas": (0.9, 0.95), "name": "policy"}]}
    dcp.save({"state_dict": weights, "optimizer_states": optimizer} | more, checkpoint_id=folder)
    torch.save({"loops": {}, "callbacks": {}}, folder / FSDP_META)
    return folder


@pytest.mark.filterwarnings("ignore:torch.distributed")
def test_an_ordinary_one_is_read(tmp_path):
    folder = shards(tmp_path / "good")
    assert read_state(folder) == {"loops": {}, "callbacks": {}}
    assert full_weights(folder)["policy.head"].tolist() == 3 * [[1, 1]]


@pytest.mark.filterwarnings("ignore:torch.distributed")
@pytest.mark.parametrize("read", [read_state, full_weights])
@pytest.mark.parametrize("where", ["metadata", "shard"])
def test_code_in_it_is_refused_and_not_run(where, read, tmp_path):
    mark = tmp_path / "run"
    if where == "shard":
        folder = shards(tmp_path / "bad", callbacks=Evil(mark))
    else:
        folder = shards(tmp_path / "bad")
        (folder / ".metadata").write_bytes(pickle.dumps(Evil(mark)))
    with pytest.raises(pickle.UnpicklingError):
        read(folder)
    assert not mark.exists()


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:torch.distributed")
@pytest.mark.parametrize("read", [read_state, full_weights, weight_names])
@pytest.mark.parametrize("lost", [".metadata", "the end of the shard"])
def test_an_incomplete_copy_is_refused(lost, read, tmp_path):
    folder = shards(tmp_path / "copy")
    (shard,) = folder.glob("*.distcp")
    if lost == ".metadata":
        (folder / lost).unlink()
    else:
        shard.write_bytes(shard.read_bytes()[:-100])
    with pytest.raises(UnreadableCheckpoint, match=f"incomplete.*{lost}"):
        read(folder)


@pytest.mark.parametrize("read", [full_weights, weight_names])
def test_bare_weights_are_no_checkpoint(read, tmp_path):
    torch.save({"head": torch.ones(2)}, tmp_path / "weights.pt")
    with pytest.raises(UnreadableCheckpoint, match="no state_dict"):
        read(tmp_path / "weights.pt")


@pytest.mark.parametrize("name", ["plain", "betas=[0.9,0.95]"])
def test_deepspeed_s_pattern_finds_the_shards_in_any_folder(name, tmp_path):
    folder = tmp_path / name
    folder.mkdir()
    (folder / "shard.pt").touch()
    with checkpoints.without_wildcards(folder) as path:
        (shard,) = glob.glob(f"{path}/*.pt")
        assert belongs_to(shard, folder)
    assert (folder / "shard.pt").exists()
