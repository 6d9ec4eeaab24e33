"""A container forges a VXLAN packet from behind its host's NAT, to a peer that trusts that host."""

import contextlib
import signal
import socket
import struct

import pytest

from fastdp.codec import make_vni
from fastdp.ipsec import find_esp_problem
from lab.net import inside, load_factor, run
from lab.router import peer_name, socket_in, wait_until, weave
from tests.clusters import Cluster, cluster
from tests.e2e.fast_links import started

NO_ESP = find_esp_problem()
FORGED = b"\xff" * 6 + bytes.fromhex("02aabbccddee") + b"\x88\xb5" + b"forged" * 10
# Emulated machines are slow.
BACK = 40.0
_ETH_P_ALL = 3


def arrives(testbed: Cluster, source: str, target: str, identifier: int) -> bool:
    """Send up to ten forged frames, and return whether one reaches the container on the other host."""
    with (
        socket_in(target, socket.SOCK_RAW, socket.AF_PACKET) as receiver,
        socket_in(source, socket.SOCK_DGRAM) as sender,
    ):
        receiver.bind(("ethwe", _ETH_P_ALL))
        receiver.settimeout(0.1 * load_factor())
        packet = struct.pack(">II", 0x08000000, identifier << 8) + FORGED
        for _ in range(10):
            sender.sendto(packet, (testbed.underlay.host(2).address, 6784))
            with contextlib.suppress(TimeoutError):
                while receiver.recv(2048) != FORGED:
                    pass
                return True
    return False


@pytest.mark.gate("None")
@pytest.mark.parametrize(
    "password", [None, pytest.param("secret", marks=pytest.mark.skipif(bool(NO_ESP), reason=f"no ESP: {NO_ESP}"))]
)
def test_container_cannot_inject_vxlan_with_its_hosts_address(password: str | None) -> None:
    with cluster(fastdp=True) as testbed:
        attached = started(testbed, 2, password=password, within=BACK)
        host = testbed.underlay.host(1)
        run(*inside(host.namespace, "sysctl", "-qw", "net.ipv4.ip_forward=1"))
        weave(host, "expose", "10.32.0.254/12")
        run("ip", "-n", attached[1], "route", "replace", "default", "via", "10.32.0.254")
        short_ids = {peer["Name"]: peer["ShortID"] for peer in testbed.routers[1].report()["Router"]["Peers"]}
        identifier = make_vni(short_ids[peer_name(1)], short_ids[peer_name(2)])
        assert not arrives(testbed, attached[1], attached[2], identifier)
        assert testbed.routers[1].report()["Exposure"]["Drops"]["to-mesh-ports"] >= 5

        # With ESP, a second rule drops forwarded packets that the IPsec policy selects.
        chains = ["weave forward", *(["weave_esp senders"] if password else [])]
        # A running router would restore the rules at once.
        router = testbed.routers[1].process
        router.send_signal(signal.SIGSTOP)
        try:
            run(*inside(host.namespace, "nft", "; ".join(f"flush chain inet {chain}" for chain in chains)))
            wait_until("the frame arrives", lambda: arrives(testbed, attached[1], attached[2], identifier), BACK)
        finally:
            router.send_signal(signal.SIGCONT)


@pytest.mark.skipif(not NO_ESP, reason="this kernel has ESP: a kernel without CONFIG_INET_ESP")
def test_programs_that_run_only_for_the_cache_exchange_no_vxlan_with_a_former_peer() -> None:
    with cluster(fastdp=True) as testbed:
        attached = started(testbed, 2, within=BACK)

        def arrives_from(host: int) -> bool:
            with (
                socket_in(attached[host], socket.SOCK_DGRAM) as sender,
                socket_in(attached[3 - host], socket.SOCK_DGRAM) as receiver,
                contextlib.suppress(TimeoutError),
            ):
                receiver.bind(("", 9))
                receiver.settimeout(0.5)
                sender.sendto(b"cleartext", (f"10.32.0.{3 - host}", 9))
                return bool(receiver.recv(99))
            return False

        wait_until("datagrams pass", lambda: arrives_from(1) and arrives_from(2), BACK)
        # The kernel of host 1 goes on to send and accept VXLAN.
        for router in testbed.routers.values():
            router.stop(kill=True)
        testbed.start(2, [], "--flow-cache=on", password="secret")
        wait_until("the cache is set up", lambda: testbed.routers[2].report()["FlowCache"]["Protocols"], BACK)
        assert not arrives_from(1) and not arrives_from(2)
        assert testbed.routers[2].get("/status/fastdp").startswith("off: encrypted without ESP")
