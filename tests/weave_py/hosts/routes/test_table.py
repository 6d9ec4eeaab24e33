"""The routes through the mesh in the kernel."""

import socket
from ipaddress import ip_network

import pytest

from tests.namespaces import namespace, run, within
from weave_py.hosts.routes.table import TABLE, write_routes

_BRIDGE_INDEX = 77


@pytest.mark.parametrize("reads_table", [False, True], ids=["difference", "whole table"])
@pytest.mark.parametrize(
    ("family", "mesh", "target"),
    [(socket.AF_INET, "10.32.0.{}", "192.168.50.9"), (socket.AF_INET6, "fd32::{}", "fd50::9")],
    ids=["IPv4", "IPv6"],
)
def test_change_of_gateway_frees_a_socket_whose_packets_wait_for_the_dead_one(family, mesh, target, reads_table):
    dead, standby = ({ip_network(target): mesh.format(number)} for number in (2, 3))
    with namespace() as host, within(host, lambda: socket.socket(family, socket.SOCK_DGRAM)) as sock:
        version, cache = ("-4", "arp_cache") if family == socket.AF_INET else ("-6", "ndisc_cache")
        for command in (
            f"link add weave index {_BRIDGE_INDEX} up type veth peer far",
            "link set far up",
            f"address add {mesh.format(1)}/24 dev weave{' nodad' * (family == socket.AF_INET6)}",
            f"{version} rule add lookup {TABLE}",
            # The kernel does not give up the dead gateway by itself during the test.
            f"ntable change name {cache} dev weave retrans 600000",
        ):
            run("ip", "-n", host, *command.split())
        within(host, lambda: write_routes(dead, _BRIDGE_INDEX, None))
        sock.setblocking(False)
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 1)
        with pytest.raises(BlockingIOError):
            [sock.sendto(b"x", (target, 9)) for _ in range(100)]
        within(host, lambda: write_routes(standby, _BRIDGE_INDEX, None if reads_table else dead))
        assert sock.sendto(b"x", (target, 9)) == 1
