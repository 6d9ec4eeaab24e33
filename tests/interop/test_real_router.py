"""Mixed meshes with Weave Net 2.8 routers, whose path is in WEAVE_NET_ROUTER."""

import os
import re
import time

import pytest

from lab.router import wait_until
from lab.traffic import ping
from tests.clusters import Cluster, chain_links, cluster, mesh_links
from tests.traffic import assert_all_traffic_passes, assert_arp_resolves_again

REAL = os.environ.get("WEAVE_NET_ROUTER", "")
pytestmark = pytest.mark.skipif(not REAL, reason="no Weave Net 2.8 router: WEAVE_NET_ROUTER=/path/to/weaver")
STAY = float(os.environ.get("WEAVE_INTEROP_STAY", "180"))
SIZE = int(os.environ.get("WEAVE_INTEROP_BYTES", "100000000"))

PLACES = [
    pytest.param([1], False, id="mesh-one-real"),
    pytest.param([1, 3], False, id="mesh-two-real"),
    pytest.param([2], True, id="chain-real-in-the-middle"),
    pytest.param([1, 3], True, id="chain-ours-in-the-middle"),
]


def agree(testbed: Cluster) -> bool:
    """Return whether all routers report the same nickname, UID, short id, version and connections for every peer."""
    views = set()
    for router in testbed.routers.values():
        peers = router.report()["Router"]["Peers"]
        views.add(
            tuple(
                sorted(
                    (
                        peer["Name"],
                        peer["NickName"],
                        peer["UID"],
                        peer["ShortID"],
                        peer["Version"],
                        tuple(sorted((link["Name"], link["Established"]) for link in peer["Connections"] or ())),
                    )
                    for peer in peers
                )
            )
        )
    return len(views) == 1 and len(next(iter(views))) == len(testbed.routers)


@pytest.mark.timeout(900)
@pytest.mark.parametrize("password", [None, "secret"], ids=["plain", "encrypted"])
@pytest.mark.parametrize(("foreign", "chain"), PLACES)
def test_mixed_mesh_carries_all_traffic_and_stays_connected(
    foreign: list[int], chain: bool, password: str | None
) -> None:
    with cluster(foreign, REAL) as testbed:
        testbed.start_all(3, chain=chain, password=password)
        links = chain_links(3) if chain else mesh_links(3)
        testbed.await_links(links)
        established = time.monotonic()
        containers = {number: testbed.container(number) for number in testbed.routers}
        testbed.await_routes()
        wait_until("the topologies agree", lambda: agree(testbed), 40)
        terminations = [router.report()["Router"]["TerminationCount"] for router in testbed.routers.values()]
        assert_all_traffic_passes(containers, SIZE)
        assert_arp_resolves_again(containers)
        while time.monotonic() - established < STAY:
            assert {number: testbed.neighbours(number) for number in testbed.routers} == links
            time.sleep(5)
        assert agree(testbed)
        after = [router.report()["Router"]["TerminationCount"] for router in testbed.routers.values()]
        assert after == terminations, "no connection ended meanwhile"


@pytest.mark.parametrize("victim", [1, 2], ids=["real-restarts", "ours-restarts"])
@pytest.mark.parametrize("password", [None, "secret"], ids=["plain", "encrypted"])
def test_killed_router_rejoins_a_mixed_mesh(victim: int, password: str | None) -> None:
    with cluster([1], REAL) as testbed:
        testbed.start_all(3, password=password)
        testbed.await_links(mesh_links(3))
        containers = {number: testbed.container(number) for number in testbed.routers}
        for _ in range(2):
            testbed.routers[victim].stop(kill=True)
            wait_until("the peers detect the dead router", lambda: testbed.neighbours(3) == {3 - victim}, 15)
            testbed.start(victim, [other for other in (1, 2, 3) if other != victim], password=password)
            testbed.await_links(mesh_links(3), timeout=60)
        testbed.await_routes()
        wait_until("the topologies agree", lambda: agree(testbed), 40)
        for one, other in ((1, 2), (2, 1), (3, victim), (victim, 3)):
            assert ping(containers[one], f"10.32.0.{other}", count=10), f"{one} -> {other}"


DECRYPT = "Unable to decrypt TCP msg"
RESET = "connection reset by peer|EOF|broken pipe"
UNEXPECTED_ENCRYPTION = "no password specificed, but peer requested an encrypted connection"
MISSING_ENCRYPTION = "password specified, but peer requested an unencrypted connection"


@pytest.mark.parametrize("dialer", [1, 2], ids=["real-dials", "ours-dials"])
@pytest.mark.parametrize(
    ("dialer_password", "acceptor_password", "dialer_error", "acceptor_error"),
    [
        ("a", "b", f"{DECRYPT}|{RESET}", f"{DECRYPT}|{RESET}"),
        (None, "b", UNEXPECTED_ENCRYPTION, f"{MISSING_ENCRYPTION}|{RESET}"),
        # The end that first reads the other's encryption flag resets the connection. The other may see only the reset.
        ("a", None, f"{MISSING_ENCRYPTION}|{RESET}", f"{UNEXPECTED_ENCRYPTION}|{RESET}"),
    ],
    ids=["wrong", "missing-at-dialer", "missing-at-acceptor"],
)
def test_password_mismatch_is_reported_at_both_ends(
    dialer: int, dialer_password: str | None, acceptor_password: str | None, dialer_error: str, acceptor_error: str
) -> None:
    acceptor = 3 - dialer
    with cluster([1], REAL) as testbed:
        testbed.start(acceptor, [], password=acceptor_password)
        testbed.start(dialer, [acceptor], password=dialer_password)
        # A reset may hide the reason at one attempt; others follow.
        failed = re.compile(f"failed.*({dialer_error})")
        wait_until("the error shows", lambda: failed.search(testbed.routers[dialer].get("/status/connections")), 30)
        wait_until("the acceptor logs it", lambda: "shutting down" in testbed.routers[acceptor].log, 10)
        assert re.search(acceptor_error, testbed.routers[acceptor].log)
        assert not testbed.neighbours(acceptor)


@pytest.mark.parametrize("order", [("new", "old"), ("old", "new")], ids=["new-first", "old-first"])
@pytest.mark.parametrize("dialer", [1, 2], ids=["real-dials", "ours-dials"])
def test_router_with_two_passwords_connects_to_weave_net_with_one(dialer: int, order: tuple[str, str]) -> None:
    """During a rotation ours accept both; 2.8 knows one."""
    with cluster([1], REAL) as testbed:
        file = testbed.directory / "passwords"
        file.write_text("\n".join(order))
        acceptor = 3 - dialer
        for number, peers in ((acceptor, []), (dialer, [acceptor])):
            if number == 1:
                testbed.start(1, peers, password="old")
            else:
                testbed.start(2, peers, "--password-file", str(file))
        testbed.await_links(mesh_links(2))


def test_minimum_protocol_version_two_connects_to_weave_net() -> None:
    """Weave Net also offers version 1, which our router refuses here."""
    with cluster([1], REAL) as testbed:
        testbed.start(1, [])
        testbed.start(2, [1], "--min-protocol-version", "2")
        testbed.await_links(mesh_links(2))


@pytest.mark.parametrize(("foreign", "chain"), PLACES)
def test_fastdp_among_our_routers_coexists_with_sleeve_to_weave_net(foreign: list[int], chain: bool) -> None:
    """The Weave Net routers have no Open vSwitch here."""
    with cluster(foreign, REAL, fastdp=True) as testbed:
        testbed.start_all(3, chain=chain)
        testbed.await_links(chain_links(3) if chain else mesh_links(3))
        containers = {number: testbed.container(number) for number in testbed.routers}
        testbed.await_routes()
        assert_all_traffic_passes(containers, 1_000_000)
        assert_arp_resolves_again(containers)
