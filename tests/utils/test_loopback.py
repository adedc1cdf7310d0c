"""A run on one node listens only on loopback. Each process lists its own sockets."""

import os
import socket
from ipaddress import ip_address

import psutil
import pytest
import torch
from lightning import Callback
from lightning.pytorch.plugins.environments import LightningEnvironment
from omegaconf import OmegaConf

from rlzoo import FSDP, GRPO, DeepSpeed, RolloutDataModule
from rlzoo.algos.base.trainer_patches import loopback_if_single_node
from rlzoo.callbacks import RankWatch
from rlzoo.engines.capabilities import capabilities
from rlzoo.engines.servers.command import ServerSettings
from rlzoo.engines.servers.vllm_server import VLLMServerEngine
from rlzoo.evaluation.runner import start_processes
from rlzoo.models.loading import TINY
from rlzoo.utils.loopback import interface_variables, on_loopback
from rlzoo.utils.ranks import all_gather
from rlzoo.utils.server_split import ServerSplit
from tests.api.plain_trainers import TOY_SIZES, plain_trainer
from tests.engines.servers.recording_server import LENGTHS
from tests.helpers import forked
from tests.helpers.torchrun import variables_of_rank

INTERFACES = ("GLOO_SOCKET_IFNAME", "NCCL_SOCKET_IFNAME")
LOOPBACK = ("lo", "lo0")
STRATEGIES = {"ddp": lambda: "ddp", "fsdp": FSDP, "deepspeed": DeepSpeed}


@pytest.fixture(autouse=True)
def without_interfaces(monkeypatch):
    for name in INTERFACES:
        monkeypatch.delenv(name, raising=False)


def forget_interfaces():
    for name in INTERFACES:
        os.environ.pop(name, None)


def assert_only_loopback(minimum):
    connections = psutil.Process().net_connections()
    listeners = [x.laddr for x in connections if x.status == psutil.CONN_LISTEN]
    assert len(listeners) >= minimum
    assert all(ip_address(x.ip).is_loopback for x in listeners), listeners
    # gloo's default follows the hostname, which may happen to resolve to loopback here.
    assert all(os.environ[name] in LOOPBACK for name in INTERFACES)


class ChecksSockets(Callback):
    has_checked = False

    def on_train_batch_end(self, trainer, *arguments):
        # Each rank has gloo's socket. Rank 0 also has torch's store and that of RankWatch.
        assert_only_loopback(1 + trainer.world_size if trainer.is_global_zero else 1)
        self.has_checked = True


def fit_rank(rank, strategy, devices, port, folder):
    forget_interfaces()
    # Job scripts set the node's name even for a single node. Nothing may look this one up.
    os.environ.update(MASTER_ADDR="node.invalid", MASTER_PORT=str(port), LOCAL_RANK=str(rank))
    torch.set_num_threads(1)
    check = ChecksSockets()
    ranks = {"strategy": STRATEGIES[strategy](), "plugins": LightningEnvironment()}
    trainer = plain_trainer(
        folder,
        check,
        RankWatch(),
        max_epochs=1,
        enable_checkpointing=False,
        devices=devices,
        **ranks,
    )
    trainer.fit(GRPO("tiny"), datamodule=RolloutDataModule(**TOY_SIZES))
    assert check.has_checked
    assert os.environ["MASTER_ADDR"] == "node.invalid" and not {*INTERFACES} & {*os.environ}


@pytest.mark.slow
@pytest.mark.sweep("ddp-2")
@pytest.mark.parametrize(
    ("strategy", "devices"),
    [
        ("ddp", 2),
        ("fsdp", 2),
        pytest.param("deepspeed", 1, marks=pytest.mark.deepspeed),
        pytest.param("deepspeed", 2, marks=pytest.mark.deepspeed),
    ],
)
def test_trainer_listens_only_on_loopback(strategy, devices, tmp_path):
    forked.on_ranks(fit_rank, (strategy, devices, forked.free_port(), tmp_path), devices)


def start_evaluation_rank(rank, port):
    forget_interfaces()
    os.environ.update(variables_of_rank(rank, port))
    start_processes(OmegaConf.create({"accelerator": "cpu", "devices": 2, "num_nodes": 1}))
    assert_only_loopback(2 - rank)
    all_gather(None)


@pytest.mark.slow
def test_evaluation_listens_only_on_loopback():
    forked.on_ranks(start_evaluation_rank, (forked.free_port(),), 2)


def test_users_interface_is_kept(monkeypatch):
    assert {*interface_variables()} == {*INTERFACES}
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "ib0")
    with on_loopback(None, remote_nccl=False):
        assert os.environ["GLOO_SOCKET_IFNAME"] == "ib0"
        assert os.environ["NCCL_SOCKET_IFNAME"] in LOOPBACK
    assert os.environ["GLOO_SOCKET_IFNAME"] == "ib0" and "NCCL_SOCKET_IFNAME" not in os.environ


def test_port_stays_free_for_the_store_of_torchrun(monkeypatch):
    port = forked.free_port()
    monkeypatch.setenv("MASTER_PORT", str(port))
    monkeypatch.setenv("TORCHELASTIC_USE_AGENT_STORE", "True")
    with on_loopback(LightningEnvironment(), remote_nccl=False):
        socket.create_server(("127.0.0.1", port)).close()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("addresses", "is_remote"),
    [(["localhost:1", "http://[::1]:2/v1"], False), (["localhost:1", "node.invalid:2"], True)],
)
def test_remote_servers_keep_nccls_interface(addresses, is_remote, tmp_path):
    """No server is contacted, since no run starts."""
    engine = VLLMServerEngine(str(TINY), [0], addresses=addresses, folder=str(tmp_path), **LENGTHS)
    by_name = {"engine": "vllm_server", "engine.addresses": addresses}
    for settings in ({"engine": engine}, by_name):
        trainer = plain_trainer(tmp_path)
        trainer.datamodule = RolloutDataModule(**settings)
        with loopback_if_single_node(trainer):
            assert os.environ["GLOO_SOCKET_IFNAME"] in LOOPBACK
            assert ("NCCL_SOCKET_IFNAME" not in os.environ) == is_remote


def test_users_engine_in_another_process_may_be_remote():
    class Mine:
        runs_in_own_process = True

    assert capabilities(Mine()).has_remote_servers and not capabilities(None).has_remote_servers


@pytest.mark.parametrize("host", ["127.0.0.1", "0.0.0.0"])
@pytest.mark.parametrize("uses_nccl", [False, True])
def test_server_opens_nccl_only_to_a_remote_trainer(host, uses_nccl):
    variables = ServerSettings(ServerSplit(1), "float32", 8, uses_nccl, {}).variables([], host)
    assert variables["GLOO_SOCKET_IFNAME"] in LOOPBACK
    assert ("NCCL_SOCKET_IFNAME" not in variables) == (uses_nccl and host == "0.0.0.0")
