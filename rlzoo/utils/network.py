"""The network interface by which other machines reach this one."""

import logging
import os
import socket
from collections.abc import Mapping, Sequence
from contextlib import suppress
from ipaddress import ip_address

import psutil

log = logging.getLogger(__name__)


def set_gloo_interface(main_address: str) -> None:
    """Keeps gloo off the loopback in a run on several machines, unless the user has chosen.

    gloo listens at the address of the machine's name. Debian and Ubuntu often resolve that name to
    127.0.1.1, and gloo also takes the loopback if the name has no address here.

    Args:
        main_address: MASTER_ADDR of the run.
    """
    if os.environ.get("GLOO_SOCKET_IFNAME") or is_loopback(main_address):
        return
    route_address = None
    with suppress(OSError):  # the process group reports an address that it cannot reach
        route_address = source_address(main_address)
    interface = choose_interface(interface_addresses(), host_addresses(), route_address)
    if interface is not None:
        os.environ["GLOO_SOCKET_IFNAME"] = interface
        log.info(f"gloo uses the network interface {interface}. GLOO_SOCKET_IFNAME sets another.")


def choose_interface(
    interfaces: Mapping[str, str], name_addresses: Sequence[str], route_address: str | None
) -> str | None:
    """Returns the interface for gloo, or None if gloo's own choice is sound or there is no other.

    Args:
        interfaces: the name of the interface by each address of this machine.
        name_addresses: what the machine's name resolves to, in order.
        route_address: the address from which this machine reaches the main one.
    """
    usable = {address: name for address, name in interfaces.items() if is_reachable(address)}
    bindable = [x for x in name_addresses if x in interfaces or is_loopback(x)]
    if bindable and bindable[0] in usable:
        return None
    if route_address is not None and route_address in usable:
        return usable[route_address]
    # The main machine reaches its own name through the loopback, so it has no route to go by.
    return next(iter(usable.values()), None)


def is_loopback(host: str) -> bool:
    """Tells whether an address or a name means the local machine, whichever machine reads it."""
    try:
        return ip_address(host).is_loopback
    except ValueError:
        return host == "localhost"


def is_reachable(address: str) -> bool:
    """Tells whether other machines can use an IP address of this one."""
    return not (is_loopback(address) or ip_address(address).is_link_local)


def interface_addresses() -> dict[str, str]:
    """Returns the name of the interface by each IP address, for the interfaces that are up."""
    active = {name for name, status in psutil.net_if_stats().items() if status.isup}
    return {
        entry.address: name
        for name, entries in psutil.net_if_addrs().items()
        for entry in entries
        if name in active and entry.family in (socket.AF_INET, socket.AF_INET6)
    }


def host_addresses() -> list[str]:
    """Returns the addresses of this machine's name, which may have none."""
    try:
        entries = socket.getaddrinfo(socket.gethostname(), None, type=socket.SOCK_STREAM)
    except OSError:
        return []
    return [str(address[0]) for *_, address in entries]


def source_address(host: str | None, family: int = socket.AF_UNSPEC) -> str:
    """Returns this machine's address as a host sees it. No packet is sent to that host.

    Raises:
        OSError: the name does not resolve, or there is no route to it.
    """
    family, kind, _, _, address = socket.getaddrinfo(host, 9, family, socket.SOCK_DGRAM)[0]
    with socket.socket(family, kind) as route:
        route.connect(address)
        return str(route.getsockname()[0])
