"""Keeps the sockets of a single-node run on the loopback interface.

torch's stores, gloo and NCCL authenticate nobody, and ranks exchange pickles through them. By
default they accept connections from other machines.
"""

import errno
import os
import socket
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from datetime import timedelta

import psutil
import torch.distributed as dist
from lightning.fabric.plugins.environments.cluster_environment import ClusterEnvironment
from torch._C._distributed_c10d import TCPStore

from rlzoo.utils.network import LOCALHOST

GLOO_INTERFACE = "GLOO_SOCKET_IFNAME"
NCCL_INTERFACE = "NCCL_SOCKET_IFNAME"


def interface_variables(remote_nccl: bool = False) -> dict[str, str]:
    """Returns the environment variables that put gloo and NCCL on the loopback interface.

    An interface that the user has set is left out.

    Args:
        remote_nccl: whether NCCL may have to reach another machine. It is then left out too,
            since it uses one interface for all groups of a process.
    """
    variables = [GLOO_INTERFACE] if remote_nccl else [GLOO_INTERFACE, NCCL_INTERFACE]
    return {
        variable: interface
        for interface, entries in psutil.net_if_addrs().items()
        if any(entry.address == LOCALHOST for entry in entries)
        for variable in variables
        if not os.environ.get(variable)
    }


def loopback_store(port: int = 0, timeout: timedelta = timedelta(minutes=5)) -> TCPStore:
    """Starts a store's server on 127.0.0.1. Port 0 picks a free port.

    While the store lives, `init_process_group` in this process uses the same server for that port,
    instead of starting one on all interfaces.
    """
    listener = socket.create_server((LOCALHOST, port))
    port = listener.getsockname()[1]
    return TCPStore(
        LOCALHOST,
        port,
        is_master=True,
        timeout=timeout,
        wait_for_workers=False,
        multi_tenant=True,
        master_listen_fd=listener.detach(),
    )


@contextmanager
def loopback_rendezvous(environment: ClusterEnvironment) -> Iterator[None]:
    """Makes the ranks meet at 127.0.0.1. All ranks must create their process group in the block."""
    os.environ["MASTER_ADDR"] = LOCALHOST
    store = None
    if hosts_store(environment):
        try:
            store = loopback_store(environment.main_port)
        except OSError as error:
            # torch reuses the port if an earlier store of this process holds it. Otherwise it
            # reports the conflict itself.
            if error.errno != errno.EADDRINUSE:
                raise
    yield
    # From here on, only the process group keeps the server alive.
    del store


def hosts_store(environment: ClusterEnvironment) -> bool:
    """Returns whether this process is about to host a store that the ranks reach on loopback."""
    has_agent_store = os.environ.get("TORCHELASTIC_USE_AGENT_STORE") == "True"
    if has_agent_store or dist.is_initialized():
        return False
    # Lightning's plugins for LSF and MPI ignore MASTER_ADDR.
    return environment.local_rank() == 0 and environment.main_address == LOCALHOST


@contextmanager
def on_loopback(environment: ClusterEnvironment | None, remote_nccl: bool) -> Iterator[None]:
    """Keeps the process groups that are created in the block on the loopback interface.

    The environment variables are restored afterwards, since a later run may need the network.

    Args:
        environment: the strategy's cluster environment, or None if it creates no process group.
        remote_nccl: see `interface_variables`.
    """
    variables = interface_variables(remote_nccl)
    before = {name: os.environ.get(name) for name in (*variables, "MASTER_ADDR")}
    os.environ.update(variables)
    try:
        with nullcontext() if environment is None else loopback_rendezvous(environment):
            yield
    finally:
        for name, value in before.items():
            if value is None:
                os.environ.pop(name, None)
            else:
                os.environ[name] = value
