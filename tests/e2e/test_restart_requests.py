"""A restart delays requests instead of failing them. The cases with ESP need `script/test-guest`."""

from socket import SOCK_DGRAM

import pytest

from lab.net import inside, load_factor, run
from lab.releases import LATEST_RELEASE
from lab.request_load import Endpoint, RequestLoad
from lab.router import socket_in, wait_until
from tests.clusters import Cluster
from tests.e2e.esp import NO_ESP
from tests.e2e.fast_links import all_fast, fastdp
from tests.e2e.restarts import get_address, named_mesh, replace_routers, start_router
from tests.e2e.test_esp_in_udp import DROP_ESP, set_firewall
from tests.releases import require_release

pytestmark = pytest.mark.timeout(1500)


def assert_no_failure(load: RequestLoad) -> None:
    print(f"{load.sent} requests, the slowest in {load.longest_delay:.2f} s")
    assert load.sent > 100 and not load.failures


@pytest.mark.parametrize("sleeve", ["", "python"], ids=["default", "python"])
def test_replacing_one_or_two_routers_on_sleeve_fails_no_request(sleeve: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("WEAVE_SLEEVE", sleeve)
    with named_mesh([None] * 3) as (testbed, endpoints):
        with RequestLoad(endpoints, timeout=5 * load_factor()) as load:
            for numbers in ([1], [2], [3], [1, 2], [2, 3], [1, 2, 3]):
                replace_routers(testbed, *numbers)
        assert_no_failure(load)
        for router in testbed.routers.values():
            assert not [line for line in router.log.splitlines() if line.startswith(("WARN", "ERRO"))]


def test_replacing_routers_on_fastdp_fails_no_request() -> None:
    with named_mesh([None] * 3, password=None, fastdp=True) as (testbed, endpoints):
        wait_until("all links use fastdp", lambda: all_fast(testbed), 60)
        with RequestLoad(endpoints, timeout=5 * load_factor()) as load:
            for numbers in ([1], [2], [2, 3], [1, 2, 3]):
                replace_routers(testbed, *numbers)
        assert_no_failure(load)


@pytest.mark.skipif(bool(NO_ESP), reason="this kernel has no ESP: a kernel with CONFIG_INET_ESP")
@pytest.mark.parametrize("in_udp", [False, True], ids=["plain", "udp"])
def test_replacing_routers_with_esp_fails_no_request(in_udp: bool) -> None:
    def drop_esp(testbed: Cluster) -> None:
        for number in (1, 2) if in_udp else ():
            set_firewall(testbed, number, DROP_ESP)

    def is_in_kernel() -> bool:
        links = [link["ESP"] for number in (1, 2) for link in fastdp(testbed, number)["Links"] or ()]
        return all_fast(testbed) and [link["ReceivesInUDP"] for link in links] == [in_udp] * 2

    with named_mesh([None] * 2, fastdp=True, prepare=drop_esp) as (testbed, _):
        wait_until("the kernel encrypts", is_in_kernel, 60, 1.0)
        # An emulated guest is too slow for more requests, and for the usual timeout. Its routers may also take longer
        # to reconnect than a query waits for their names, so only the tests above resolve names.
        endpoints = [Endpoint(inside(testbed.underlay.container(n)), get_address(testbed, n), "") for n in (1, 2)]
        with RequestLoad(endpoints, rate=6, timeout=60) as load:
            for numbers in ([1], [2], [1, 2]):
                replace_routers(testbed, *numbers)
                wait_until("the kernel encrypts", is_in_kernel, 60, 1.0)
        assert_no_failure(load)


@pytest.mark.parametrize("crashes", [False, True], ids=["stop on sleeve", "crash on fastdp"])
def test_names_of_an_absent_router_outlast_the_reports_of_its_peers(crashes: bool) -> None:
    def has_left() -> bool:
        return [len(router.report()["Router"]["Peers"]) for router in testbed.routers.values()] == [2, 2]

    with named_mesh([None] * 3, password=None, fastdp=crashes) as (testbed, (one, two, three)):
        wait_until("all links use fastdp", lambda: not crashes or all_fast(testbed), 60)
        with RequestLoad((one, two, three)):
            pass
        testbed.routers.pop(2).stop(kill=crashes)
        wait_until("host 2 has left the topology", has_left, 30, 0.05)
        assert all(run(*peer.enter, "dig", "+short", f"@{peer.name_server}", two.name) for peer in (one, three))


def test_frames_that_wait_for_one_router_outlast_the_restart_of_their_own() -> None:
    with named_mesh([None] * 2) as (testbed, endpoints):
        with RequestLoad(endpoints):
            pass
        one, two = (testbed.underlay.container(number) for number in (1, 2))
        with socket_in(one, SOCK_DGRAM) as sender, socket_in(two, SOCK_DGRAM) as receiver:
            receiver.bind((get_address(testbed, 2), 0))
            receiver.settimeout(30)
            testbed.routers[2].stop()
            for serial in range(20):
                sender.sendto(bytes((serial,)), receiver.getsockname())
            del testbed.routers[2]
            replace_routers(testbed, 1)
            start_router(testbed, 2)
            assert [receiver.recv(1)[0] for _ in range(20)] == list(range(20))


def test_restart_beside_the_previous_release_fails_no_request_among_the_others() -> None:
    with named_mesh([require_release(LATEST_RELEASE), None, None]) as (testbed, endpoints):
        with RequestLoad(endpoints[1:], timeout=5 * load_factor()) as load:
            for numbers in ([2], [3], [1]):
                replace_routers(testbed, *numbers)
        assert_no_failure(load)
        with RequestLoad(endpoints):
            pass
