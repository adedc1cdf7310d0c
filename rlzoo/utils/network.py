"""Finds the network interface through which other machines can reach this one."""

import logging
import os
import socket
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from ipaddress import ip_address
from urllib.parse import urlsplit

import psutil

log = logging.getLogger(__name__)

LOCALHOST = "127.0.0.1"


def set_gloo_interface(main_address: str) -> None:
    """Stops gloo from using the loopback interface in a run on several machines.

    An interface that the user has chosen is kept.

    gloo listens on the address that the hostname resolves to. Debian and Ubuntu often resolve it to
    127.0.1.1. gloo also falls back to the loopback if the hostname has no address on this machine.

    Args:
        main_address: the run's MASTER_ADDR.
    """
    if os.environ.get("GLOO_SOCKET_IFNAME") or is_loopback(main_address):
        return
    route_address = None
    # An unreachable `main_address` is ignored here, because the process group reports it later.
    with suppress(OSError):
        route_address = source_address(main_address)
    interface = choose_interface(interface_addresses(), host_addresses(), route_address)
    if interface is not None:
        os.environ["GLOO_SOCKET_IFNAME"] = interface
        log.info(
            f"gloo uses the network interface {interface}. Set GLOO_SOCKET_IFNAME to change it."
        )


def choose_interface(
    interfaces: Mapping[str, str], name_addresses: Sequence[str], route_address: str | None
) -> str | None:
    """Chooses the network interface for gloo.

    Returns None if gloo's default works, or if there is no better interface.

    Args:
        interfaces: the interface name for each IP address of this machine.
        name_addresses: the addresses that the hostname resolves to, in order.
        route_address: the local address from which this machine reaches the main machine.
    """
    usable = {address: name for address, name in interfaces.items() if is_reachable(address)}
    bindable = [x for x in name_addresses if x in interfaces or is_loopback(x)]
    if bindable and bindable[0] in usable:
        return None
    if route_address is not None and route_address in usable:
        return usable[route_address]
    # Fall back to the first usable interface. The machine at MASTER_ADDR needs this fallback,
    # because its route to itself goes through the loopback interface.
    return next(iter(usable.values()), None)


def is_loopback(host: str) -> bool:
    """Returns whether a host is a loopback address or "localhost"."""
    try:
        return ip_address(host).is_loopback
    except ValueError:
        return host == "localhost"


def has_remote_host(addresses: Iterable[str]) -> bool:
    """Returns whether any of these server addresses is not on loopback. http:// may be omitted."""
    hosts = (urlsplit(x if "://" in x else f"http://{x}").hostname for x in addresses)
    return not all(is_loopback(host or "") for host in hosts)


def is_reachable(address: str) -> bool:
    """Returns whether other machines can reach an address: it is not loopback or link-local."""
    return not (is_loopback(address) or ip_address(address).is_link_local)


def interface_addresses() -> dict[str, str]:
    """Maps each IP address of the active network interfaces to the interface's name."""
    active = {name for name, status in psutil.net_if_stats().items() if status.isup}
    return {
        entry.address: name
        for name, entries in psutil.net_if_addrs().items()
        for entry in entries
        if name in active and entry.family in (socket.AF_INET, socket.AF_INET6)
    }


def host_addresses() -> list[str]:
    """Returns the addresses that this machine's hostname resolves to, which may be none."""
    try:
        entries = socket.getaddrinfo(socket.gethostname(), None, type=socket.SOCK_STREAM)
    except OSError:
        return []
    return [str(address[0]) for *_, address in entries]


def source_address(host: str | None, family: int = socket.AF_UNSPEC) -> str:
    """Returns the local address that this machine uses to reach `host`, without sending a packet.

    Raises:
        OSError: the name does not resolve, or there is no route to it.
    """
    family, kind, _, _, address = socket.getaddrinfo(host, 9, family, socket.SOCK_DGRAM)[0]
    with socket.socket(family, kind) as route:
        route.connect(address)
        return str(route.getsockname()[0])
