"""The command line of the systemd unit treats Docker's bridge as `weave launch` does, whenever the bridge appears."""

import shlex
import socket
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path

import pytest

from lab.net import inside, run
from lab.router import RANGE, Router, socket_in, wait_until
from lab.traffic import lookup
from tests.clusters import cluster
from weave_py.router.bridge.firewall.dns_port import SERVER_PORT

pytestmark = pytest.mark.release

UNIT = Path(__file__).parents[3] / "deploy/systemd/weave.service"
SOON = 30.0


def read_unit_flags() -> list[str]:
    """The flags in ExecStart."""
    line = next(line for line in UNIT.read_text().splitlines() if line.startswith("ExecStart="))
    return shlex.split(line)[1:]


@pytest.fixture(params=["unit", "launch"])
def router(request: pytest.FixtureRequest) -> Iterator[Router]:
    """A router that has not been started yet."""
    with cluster(ipam=RANGE, dns=True) as made:
        made.routers[1] = Router(made.underlay.host(1), made.directory / "h1", ipam=RANGE, dns=True)
        yield made.routers[1]


@pytest.fixture
def start(router: Router, request: pytest.FixtureRequest) -> Callable[[], None]:
    def start_router() -> None:
        if request.node.callspec.params["router"] == "launch":
            router.launch([])
        else:
            own = ("--socket", str(router.directory / "weaver.sock"), "--resolv-conf", "/dev/null")
            router.start([], *read_unit_flags(), *own)
            wait_until("the router answers", router.is_responding, SOON)

    return start_router


def ip(router: Router, *commands: str) -> None:
    run("ip", "-n", router.host.namespace, "-batch", "-", stdin="\n".join(commands))


def list_dns_sockets(router: Router) -> set[str]:
    lines = run(*inside(router.host.namespace, "ss", "-Hlun", "sport", "=", str(SERVER_PORT))).splitlines()
    return {line.split()[3].rpartition(":")[0] for line in lines}


def await_dns_sockets(router: Router, first: str, *others: str) -> None:
    wait_until(f"names are served on {first}", lambda: list_dns_sockets(router) == {first, *others}, SOON)
    wait_until("clients are given that address", lambda: router.request("GET", "/dns-address").text == first, SOON)
    router.add_name("db.weave.local", "weave:extern", "192.0.2.7")
    for address in (first, *others):
        query = partial(lookup, router.host.namespace, "db.weave.local", address)
        wait_until(f"{address} answers", lambda query=query: query() == ["192.0.2.7"], SOON)  # type: ignore[misc]


def test_names_follow_a_bridge_that_appears_later_and_changes(router: Router, start: Callable[[], None]) -> None:
    start()
    ip(router, "link add docker0 up type bridge", "addr add 172.17.0.1/16 dev docker0")
    await_dns_sockets(router, "172.17.0.1")
    assert 'iifname "docker0" oifname "weave" drop' in run(*inside(router.host.namespace, "nft", "list", "ruleset"))
    ip(router, "link del docker0", "link add docker0 up type bridge", "addr add 172.26.0.1/16 dev docker0")
    await_dns_sockets(router, "172.26.0.1")


def test_address_on_our_bridge_stays_served_beside_dockers(router: Router, start: Callable[[], None]) -> None:
    start()
    router.await_ring()
    await_dns_sockets(router, "10.32.0.1")
    ip(router, "link add docker0 up type bridge", "addr add 172.17.0.1/16 dev docker0")
    await_dns_sockets(router, "172.17.0.1", "10.32.0.1")
    router.stop()
    start()
    await_dns_sockets(router, "172.17.0.1", "10.32.0.1")


def test_another_server_on_dockers_bridge_does_not_stop_the_router(router: Router, start: Callable[[], None]) -> None:
    ip(router, "link add docker0 up type bridge", "addr add 172.17.0.1/16 dev docker0")
    with socket_in(router.host.namespace, socket.SOCK_DGRAM) as other:
        other.bind(("172.17.0.1", SERVER_PORT))
        start()
        router.await_ring()
        wait_until("names are served on our bridge", lambda: "10.32.0.1" in list_dns_sockets(router), SOON)
        assert f"172.17.0.1:{SERVER_PORT}" in router.report()["DNS"]["Error"]


def test_unit_keeps_its_state_private() -> None:
    assert "StateDirectoryMode=0700" in UNIT.read_text().splitlines()
