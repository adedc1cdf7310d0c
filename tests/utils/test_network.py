"""The choice of gloo's interface. tests/multinode trains with it in two network namespaces."""

import os
import socket
from unittest import mock

import pytest

from rlzoo.utils import network

INTERFACES = {
    "127.0.0.1": "lo",
    "169.254.3.1": "usb0",
    "192.0.2.5": "eth0",
    "198.51.100.5": "ib0",
    "::1": "lo",
    "fe80::5%eth0": "eth0",
    "2001:db8::5": "eth1",
}
ROUTES = {
    "192.0.2.5": "eth0",
    "198.51.100.5": "ib0",
    "2001:db8::5": "eth1",
    "127.0.0.1": "eth0",
    None: "eth0",
}
OTHER_MACHINE = "203.0.113.9"


@pytest.mark.parametrize(
    "name_addresses",
    [[], ["127.0.1.1"], ["::1"], ["127.0.1.1", "192.0.2.5"], ["fe80::5%eth0"], [OTHER_MACHINE]],
)
def test_unusable_host_name_gives_way_to_the_route(name_addresses):
    for route, expected in ROUTES.items():
        assert network.choose_interface(INTERFACES, name_addresses, route) == expected
    assert network.choose_interface({"127.0.0.1": "lo"}, name_addresses, "127.0.0.1") is None


@pytest.mark.parametrize(
    "name_addresses", [["198.51.100.5"], ["2001:db8::5", "::1"], [OTHER_MACHINE, "192.0.2.5"]]
)
def test_usable_host_name_is_left_to_gloo(name_addresses):
    for route in ROUTES:
        assert network.choose_interface(INTERFACES, name_addresses, route) is None


@pytest.mark.parametrize(
    "main_address, chosen, expected",
    [("node0", "", "ib0"), ("node0", "lo", "lo"), ("localhost", "", ""), ("127.0.0.2", "", "")],
)
def test_users_interface_and_local_runs_stay(main_address, chosen, expected, monkeypatch):
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", chosen)
    with mock.patch.multiple(
        network,
        interface_addresses=lambda: INTERFACES,
        host_addresses=lambda: ["127.0.1.1"],
        source_address=lambda host: "198.51.100.5",
    ):
        network.set_gloo_interface(main_address)
    assert os.environ["GLOO_SOCKET_IFNAME"] == expected


def test_source_address_belongs_to_an_interface():
    address = network.source_address("127.0.0.1", socket.AF_INET)
    assert network.interface_addresses()[address] in ("lo", "lo0")
