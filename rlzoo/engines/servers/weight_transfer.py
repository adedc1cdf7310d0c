"""How `engine=vllm_server` sends weights from GPU to GPU, by vLLM's own NCCL transfer.

Each weight sync creates a group with one server after the other. The trainer is rank 0. It calls
start, update and finish at the server over HTTP, and broadcasts during the update.

This follows vLLM's source; no GPU has run it yet (docs/engines.md).
"""

import logging
import socket
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from typing import Any, NamedTuple
from urllib.parse import urlsplit

import torch
from torch import Tensor

from rlzoo.engines.vllm.base import cuda_stream, import_vllm, isolated, vllm_release
from rlzoo.utils.network import source_address
from rlzoo.utils.private_names import require_private

log = logging.getLogger(__name__)


class Replica(NamedTuple):
    address: str
    backend: str | None  # of its --weight-transfer-config
    gpus: int  # tensor x pipeline x data parallel


@dataclass
class WeightSource:
    """The tensors of a weight sync, as the `WeightSource` of vLLM 0.32."""

    weights: Mapping[str, Tensor]  # on any device
    device: str = "cuda"  # that NCCL sends from
    dtypes: Mapping[str, torch.dtype] | None = None  # to send the weights in; None: their own

    def dtype(self, name: str) -> torch.dtype:
        return self.weights[name].dtype if self.dtypes is None else self.dtypes[name]

    def metadata(self) -> list[Any]:
        from vllm.distributed.weight_transfer import ParamMeta

        return [
            ParamMeta(name, self.dtype(name), tuple(t.shape)) for name, t in self.weights.items()
        ]

    def __iter__(self) -> Iterator[tuple[str, Tensor]]:
        for name, tensor in self.weights.items():
            yield name, tensor.to(self.device, self.dtype(name))


@dataclass
class FullWeightSource:
    """The same as the `WeightSource` of later releases."""

    source: WeightSource

    @cached_property
    def metadata(self) -> list[Any]:
        return self.source.metadata()

    def implements_iter_full(self) -> bool:
        return True

    def iter_full(self) -> Iterator[tuple[str, Tensor]]:
        return iter(self.source)


def weight_source(
    weights: Mapping[str, Tensor],
    release: tuple[int, int],
    dtypes: Mapping[str, torch.dtype] | None = None,
) -> WeightSource | FullWeightSource:
    """The tensors of a weight sync, as a release of vLLM reads them."""
    source = WeightSource(weights, dtypes=dtypes)
    return source if release < (0, 33) else FullWeightSource(source)


def sync_client(address: str, timeout: float, key: str | None) -> Any:
    """vLLM's client for the calls of a weight sync, with a key in every request."""
    import requests
    from vllm.distributed.weight_transfer.clients import HTTPVLLMWeightSyncClient

    require_private(HTTPVLLMWeightSyncClient, "_post", "vLLM")

    class Client(HTTPVLLMWeightSyncClient):  # type: ignore[misc]  # vLLM may be missing
        def _post(self, path: str, json: dict[str, Any] | None = None) -> Any:
            headers = {"Authorization": f"Bearer {key}"} if key else {}
            options: Any = {"proxies": dict.fromkeys(("http", "https", "all")), "timeout": timeout}
            answer = requests.post(f"{address}/{path}", json=json, headers=headers, **options)
            if not answer.ok:
                message = f"{address} failed in a weight sync: {answer.status_code} {answer.text}"
                log.error(message)  # the trainer may wait for the server in NCCL
                raise RuntimeError(message)
            return answer.json()

    return Client(address, timeout)


def send_by_nccl(
    weights: Mapping[str, Tensor],
    replicas: Sequence[Replica],
    timeout: float,
    key: str | None,
    log_file: Path,
    dtypes: Mapping[str, torch.dtype] | None = None,
) -> None:
    """Sends full tensors from this process's GPU to all replicas.

    Raises:
        RuntimeError, OSError: the transfer failed; replicas may need a restart.
    """
    with isolated(log_file):
        import_vllm(log_file)
        from vllm.distributed.weight_transfer import WeightTransferTrainerFactory
    if torch.cuda.is_initialized():
        torch.cuda.synchronize()  # vLLM packs on its own streams, which do not wait for the update
    source = weight_source(weights, vllm_release(), dtypes)
    for replica in replicas:
        client = sync_client(replica.address, timeout, key)
        client.shutdown_weight_transfer_engine()  # of a sync that failed
        with cuda_stream():  # vLLM sets another one
            engine = WeightTransferTrainerFactory.trainer_init(
                trainer_info(replica), client=client, source=source
            )
        try:
            if not engine.model_update_group.available:
                raise RuntimeError("vLLM does not find the NCCL library, so it would send nothing.")
            engine.send_weights()
        finally:
            engine.shutdown()
        client.shutdown_weight_transfer_engine()


def trainer_info(replica: Replica) -> Any:
    """vLLM's NCCLTrainerInitInfo for a group of the trainer and the GPUs of a replica.

    Raises:
        OSError: the replica's name does not resolve, or there is no route to it.
    """
    from vllm.distributed.weight_transfer.nccl_engine import NCCLTrainerInitInfo

    with socket.socket() as probe:
        probe.bind((source_address(urlsplit(replica.address).hostname, socket.AF_INET), 0))
        host, port = probe.getsockname()
    return NCCLTrainerInitInfo(
        rank=0, master_address=host, master_port=port, world_size=1 + replica.gpus
    )
