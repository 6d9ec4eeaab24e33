"""Sleeve carries streams intact while the path MTU, the key or the route changes."""

from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from lab.router import peer_name, wait_until
from lab.traffic import send_tcp_stream
from tests.clusters import Cluster, cluster, find_encrypted_overhead, mesh_links
from tests.e2e.fast_links import terminations

SIZE = 150_000_000


def while_streams_run(testbed: Cluster, change: Callable[[], None]) -> None:
    """Apply a change while TCP streams run in both directions between containers 1 and 2."""
    one, two = (router.host.namespace.replace("-h", "-c") for router in (testbed.routers[1], testbed.routers[2]))
    with ThreadPoolExecutor(2) as pool:
        runs = [
            pool.submit(send_tcp_stream, one, two, "10.32.0.2", SIZE),
            pool.submit(send_tcp_stream, two, one, "10.32.0.1", SIZE),
        ]
        # Wait for both streams, because one that is still connecting would fail during the change.
        wait_until(
            "both streams flow", lambda: min(bytes_out(testbed, 1), bytes_out(testbed, 2)) > SIZE // 50, 30, 0.05
        )
        change()
        for done in runs:
            done.result()


def bytes_out(testbed: Cluster, number: int) -> int:
    """Return the bytes that a router has sent over sleeve."""
    links = testbed.routers[number].report()["Router"]["Sleeve"]["Links"] or ()
    return sum(link["Counts"].get("bytes-out", 0) for link in links)


def mtus(testbed: Cluster) -> set[int]:
    """Return the verified MTUs of the links."""
    links = [link for number in (1, 2) for link in testbed.routers[number].report()["Router"]["Sleeve"]["Links"]]
    return {link["MTU"] for link in links if link["MTUVerified"]}


@pytest.mark.parametrize("implementation", ["native", "python"])
def test_streams_survive_a_shrinking_path_mtu(implementation: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("WEAVE_SLEEVE", implementation)
    with cluster() as testbed:
        testbed.start_all(2, password="secret")
        testbed.await_links(mesh_links(2))
        for number in (1, 2):
            testbed.container(number)
        testbed.await_routes()
        overhead = find_encrypted_overhead(testbed)
        wait_until("path MTUs are verified", lambda: mtus(testbed) == {1500 - overhead}, 20)
        # Both may have dialled at the same time, and one connection given way.
        before = terminations(testbed)

        def shrink() -> None:
            for number in (1, 2):
                testbed.underlay.set_mtu(number, 1400)

        while_streams_run(testbed, shrink)
        wait_until("the smaller MTU is verified", lambda: mtus(testbed) == {1400 - overhead}, 20)
        assert terminations(testbed) == before
        implementations = {r.report()["Router"]["Sleeve"]["Implementation"] for r in testbed.routers.values()}
        assert implementations == {implementation}


def test_link_uses_the_best_cipher_that_both_ends_support(monkeypatch: pytest.MonkeyPatch) -> None:
    """Two C extensions negotiate AEGIS. The Python implementation, like Weave Net, has only secretbox."""
    with cluster() as testbed:
        for number, implementation in ((1, "native"), (2, "native"), (3, "python")):
            monkeypatch.setenv("WEAVE_SLEEVE", implementation)
            testbed.start(number, [other for other in (1, 2) if other < number], password="secret")
        testbed.await_links(mesh_links(3))
        ends = [testbed.container(number) for number in (1, 2, 3)]
        testbed.await_routes()
        own = "aegis-256" if " aes " in Path("/proc/cpuinfo").read_text() else "xsalsa20-poly1305"
        for one, other, cipher in ((1, 2, own), (1, 3, "xsalsa20-poly1305"), (2, 3, "xsalsa20-poly1305")):
            for here, there in ((one, other), (other, one)):
                links = testbed.routers[here].report()["Router"]["Sleeve"]["Links"]
                name = peer_name(there)
                assert {link["Cipher"] for link in links if link["Peer"] == name} == {cipher}
            send_tcp_stream(ends[one - 1], ends[other - 1], f"10.32.0.{other}", 1_000_000)


def test_streams_survive_reconnections_with_new_keys() -> None:
    with cluster() as testbed:
        testbed.start_all(2, password="secret")
        testbed.await_links(mesh_links(2))
        for number in (1, 2):
            testbed.container(number)
        testbed.await_routes()

        def reconnect() -> None:
            for _ in range(2):
                testbed.routers[2].stop(kill=True)
                wait_until("the other notices", lambda: not testbed.neighbours(1), 15)
                testbed.start(2, [1], password="secret")
                testbed.await_links(mesh_links(2))

        while_streams_run(testbed, reconnect)


def test_relay_forwards_streams_in_the_c_extension() -> None:
    with cluster() as testbed:
        testbed.start_all(3, chain=True, password="secret")
        for number in (1, 2, 3):
            testbed.container(number)
        testbed.await_routes()
        one, three = (testbed.routers[number].host.namespace.replace("-h", "-c") for number in (1, 3))
        send_tcp_stream(one, three, "10.32.0.3", 20_000_000)
        counts = testbed.routers[2].report()["Router"]["Sleeve"]["Counts"]
        assert counts["core-relayed"] > 10_000
        assert counts["core-to-python"] < 1000, "the C extension relays without Python"
