"""The trainer's side of vLLM's NCCL transfer, without a GPU: vLLM's own classes, and servers that
record requests. test_vllm_server.py uses real servers, and test_vllm_gpu.py sends weights."""

import json
import socket
from dataclasses import asdict
from pathlib import Path

import pytest
import torch
import torch.distributed as dist

from rlzoo.engines.servers.vllm_server import VLLMServerEngine
from rlzoo.engines.servers.weight_transfer import (
    Replica,
    WeightSource,
    sync_client,
    trainer_info,
)
from rlzoo.errors import UserError
from rlzoo.models.policy import load_policy
from tests.engines.servers.recording_server import LENGTHS, recorder
from tests.helpers import forked

pytestmark = pytest.mark.vllm
TINY = str(Path(__file__).parents[3] / "rlzoo" / "models" / "tiny")


def replica(address: str, gpus: int = 1) -> Replica:
    return Replica(address, "nccl", gpus)


def test_the_group_has_the_trainer_and_the_gpus_of_a_server():
    info = trainer_info(replica("http://127.0.0.1:1", 2))
    assert (info.rank, info.world_size, info.is_sender, info.backend) == (0, 3, True, "nccl")
    assert info.master_address == "127.0.0.1"
    with socket.create_server((info.master_address, info.master_port)):
        pass


@pytest.mark.skipif(torch.cuda.is_available(), reason="with CUDA, vLLM waits for real workers")
def test_vllms_own_start_asks_the_server_to_join():
    from vllm.distributed.weight_transfer import WeightTransferTrainerFactory
    from vllm.distributed.weight_transfer.nccl_common import NCCLWeightTransferInitInfo

    with recorder() as server:
        client, info = (
            sync_client(server.address, 30.0, None),
            trainer_info(replica(server.address, 2)),
        )
        with pytest.raises(RuntimeError, match="accelerator|driver"):  # our end needs a GPU
            WeightTransferTrainerFactory.trainer_init(info, client=client, source=WeightSource({}))
    ((path, body),) = server.heard
    received = NCCLWeightTransferInitInfo(**body["init_info"])
    assert path == "/init_weight_transfer_engine"
    assert (received.rank_offset, received.world_size, received.packed) == (1, 3, info.packed)
    assert (received.master_address, received.master_port) == (
        info.master_address,
        info.master_port,
    )


def test_a_sync_calls_start_update_and_finish():
    from vllm.distributed.weight_transfer.nccl_engine import NCCLWeightTransferUpdateInfo

    weights = {"a.weight": torch.zeros(3, 2, dtype=torch.bfloat16), "b": torch.ones(4)}
    meta = WeightSource(weights, "cpu").metadata()
    update = asdict(
        NCCLWeightTransferUpdateInfo(
            names=[m.name for m in meta],
            dtype_names=[str(m.dtype).split(".")[-1] for m in meta],
            shapes=[list(m.shape) for m in meta],
        )
    )
    with recorder() as server:
        client = sync_client(server.address, 30.0, None)
        client.start_weight_update()
        client.update_weights(update)
        client.finish_weight_update()
    expected = {"names": ["a.weight", "b"], "dtype_names": ["bfloat16", "float32"]}
    assert server.heard == [
        ("/start_weight_update", None),
        ("/update_weights", {"update_info": expected | {"shapes": [[3, 2], [4]]}}),
        ("/finish_weight_update", None),
    ]


def test_what_is_declared_is_what_is_sent_by_vllms_own_check():
    from vllm.distributed.weight_transfer.nccl_engine import NCCLTrainerWeightTransferEngine

    weights = {name: p.detach() for name, p in load_policy("tiny").named_parameters()}
    source = WeightSource(weights, "cpu")
    sent = dict(NCCLTrainerWeightTransferEngine._checked_iter(source, source.metadata()))
    assert list(sent) == list(weights)
    assert all(torch.equal(sent[name], weights[name]) for name in sent)


def test_a_server_that_fails_is_named_and_logged(caplog):
    with recorder(lambda path, body: (500, {"error": "out of memory"})) as server:
        with pytest.raises(RuntimeError, match=f"{server.address} .* 500 .*out of memory"):
            sync_client(server.address, 60.0, None).update_weights({})
        assert server.address in caplog.text


def test_prefixes_that_a_server_keeps_stop_a_sync(tmp_path):
    def answer(path: str, body: dict | None) -> tuple[int, object]:
        return 200, {
            "results": [{"version": 5, "unset": []}],
            "success": path != "/reset_prefix_cache",
        }

    with recorder(answer) as server:
        engine = make(server.address, tmp_path)
        with pytest.raises(RuntimeError, match="not reset its prefix cache"):
            engine.load_weights(load_policy("tiny").named_parameters(), 5)
    assert [path for path, _ in server.heard] == ["/collective_rpc", "/reset_prefix_cache"]
    engine.close()
    assert not list(tmp_path.iterdir())


def test_nccl_needs_the_same_version_at_both_ends(tmp_path):
    import vllm

    engine = make("http://localhost:1", tmp_path, log_file=str(tmp_path / "vllm.log"))
    engine._check_same_version({"first": {"vllm": vllm.__version__}})
    with pytest.raises(UserError, match="second has vLLM 0.31.0.* engine.transfer=folder"):
        engine._check_same_version({"second": {"vllm": "0.31.0"}})


def make(address: str, folder: Path, **options: object) -> VLLMServerEngine:
    return VLLMServerEngine(TINY, [0], addresses=[address], folder=str(folder), **LENGTHS | options)


def gathered(seen: list[str]):
    """Named weights whose every step is collective, as FSDP's are."""
    for name, parameter in load_policy("tiny").named_parameters():
        dist.all_reduce(torch.zeros(1))
        seen.append(name)
        yield name, parameter


def sync_on_a_rank(rank: int, addresses: list[str], folder: str) -> None:
    dist.init_process_group("gloo", init_method=f"file://{folder}/store", rank=rank, world_size=2)
    engine, seen, problems = make(addresses[rank], Path(folder)), [], []
    for version in (5, 6):  # the server fails in the second
        try:
            engine.load_weights(gathered(seen), version)
        except RuntimeError as error:
            problems.append(str(error))
    Path(folder, f"{rank}.json").write_text(json.dumps([len(seen), problems, engine.version]))
    dist.destroy_process_group()


def test_failed_transfer_is_an_error_on_all_ranks(tmp_path):
    def answer(path: str, body: dict | None) -> tuple[int, object]:
        return 200, {"results": [], "success": len(first.heard) < 4}

    with recorder(answer) as first, recorder(answer) as second:
        arguments = ([first.address, second.address], str(tmp_path))
        forked.on_ranks(sync_on_a_rank, arguments, 2)
    ranks = [json.loads((tmp_path / f"{rank}.json").read_text()) for rank in range(2)]
    assert ranks[0] == ranks[1]
    walked, problems, version = ranks[0]
    assert walked == 2 * len(list(load_policy("tiny").named_parameters())) and version == 5
    assert len(problems) == 1 and "not reset its prefix cache" in problems[0]
    assert len(first.heard) == 4 and second.heard == []
