"""A policy sharded by FSDP over two gloo ranks reaches the engines whole, tensor by tensor."""

from pathlib import Path

import pytest
import torch
import torch.distributed as dist
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from transformers import PreTrainedModel

from rlzoo.engines.base import weights_checksum
from rlzoo.engines.transformers.engine import TransformersEngine
from rlzoo.models.gather import full_state
from rlzoo.models.lora.adapters import merged_weights
from tests.conftest import make_tiny_model
from tests.engines.vllm.vllm_families import make_policy as make_family
from tests.helpers import forked


def make_policy(family: str, folder: Path | str) -> PreTrainedModel:
    """gemma4_text has weights that are buffers."""
    return make_tiny_model(seed=3) if family == "qwen2" else make_family(family, folder)


def sync_on_a_rank(rank: int, family: str, folder: str) -> None:
    dist.init_process_group("gloo", init_method=f"file://{folder}/store", rank=rank, world_size=2)
    policy = make_policy(family, f"{folder}/{rank}")
    mesh = init_device_mesh("cpu", (2,))
    for layer in policy.model.layers:
        fully_shard(layer, mesh=mesh)
    fully_shard(policy, mesh=mesh)
    held = sum(parameter.to_local().numel() for parameter in policy.parameters())
    engine = TransformersEngine(lambda: make_policy(family, folder), [0], 1, device="cpu")
    for weight in engine.weights.values():
        weight.zero_()
    engine.load_weights(merged_weights(policy), 1)
    torch.save((held, engine.checksum()), f"{folder}/{rank}.pt")
    dist.destroy_process_group()


@pytest.mark.slow
@pytest.mark.parametrize("family", ["qwen2", "gemma4_text"])
def test_each_rank_holds_half_and_its_engine_gets_all(family: str, tmp_path: Path):
    forked.on_ranks(sync_on_a_rank, (family, str(tmp_path)), 2)
    whole = make_policy(family, tmp_path)
    size = sum(parameter.numel() for parameter in whole.parameters())
    for rank in range(2):
        held, checksum = torch.load(tmp_path / f"{rank}.pt", weights_only=True)
        assert 0.45 * size < held < 0.55 * size
        assert checksum == weights_checksum(merged_weights(whole))


def test_the_full_state_has_extra_state_that_is_no_tensor():
    class Counting(torch.nn.Linear):
        def get_extra_state(self):
            return {"steps": 3}

    assert full_state(Counting(1, 1), keep=True)["_extra_state"] == {"steps": 3}
    assert full_state(Counting(1, 1), keep=False) == {}
