"""Test clusters: hosts in network namespaces, with routers and containers. Everything is removed afterwards."""

import contextlib
import itertools
import os
import re
import tempfile
import time
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import pytest

from lab.environment import uses_offload
from lab.net import LabError, Underlay, attach_veth, load_factor
from lab.router import Router, peer_name, wait_until, weave

_numbers = itertools.count(1)
# Timeout in seconds for a router to start. Emulated machines set a longer one.
START_TIMEOUT_S = float(os.environ.get("WEAVE_TEST_START", "60"))
_ASKS_FOR_OFFLOAD = re.compile(r"--(flow-cache|direct-routing)[= ](?!off)")


@dataclass(frozen=True, slots=True)
class Attached:
    """An attached container: its namespace, which is also its identifier, and its addresses without prefix length."""

    namespace: str
    addresses: list[str]

    @property
    def address(self) -> str:
        return self.addresses[0]


@dataclass(slots=True)
class Cluster:
    """Hosts numbered from 1, each with a router. Containers are numbered too, and identified by their namespace.

    `foreign` holds the hosts that run the Weave Net router at `foreign_path`. `ipam` is the allocation range, if any.
    With `launched`, our routers are started by `weave launch`.
    """

    underlay: Underlay
    directory: Path
    foreign: frozenset[int] = frozenset()
    foreign_path: str = ""
    ipam: str = ""
    dns: bool = False
    launched: bool = False
    fastdp: bool = False
    routers: dict[int, Router] = field(default_factory=dict)

    def start(
        self,
        number: int,
        peers: Sequence[int | str],
        *flags: str,
        password: str | None = None,
        wait: bool = True,
        build: Path | None = None,
        without: Sequence[str] = (),
    ) -> Router:
        """Start the router of host `number` with these peers (host numbers or addresses), and wait until it answers."""
        if not uses_offload() and _ASKS_FOR_OFFLOAD.search(" ".join(flags)):
            pytest.skip("the flow cache and direct routing are off: unset WEAVE_TEST_OFFLOAD")
        router = Router(
            self.underlay.host(number),
            self.directory / f"h{number}",
            foreign=self.foreign_path if number in self.foreign else None,
            password=password,
            ipam=self.ipam,
            dns=self.dns,
            build=build,
            fastdp=self.fastdp,
            without=without,
        )
        addresses = [self.address(peer) if isinstance(peer, int) else peer for peer in peers]
        if self.launched and router.foreign is None:
            router.launch(addresses, *flags)
        else:
            router.start(addresses, *flags)
        self.routers[number] = router
        if wait:
            self._await_answer(number)
        return router

    def _await_answer(self, number: int) -> None:
        router = self.routers[number]
        try:
            wait_until(
                f"router {number} answers", lambda: router.is_responding() or router.has_exited(), START_TIMEOUT_S
            )
        except LabError as error:
            raise LabError(f"{error}; its log ends: {router.log[-600:]}") from error
        if router.has_exited():
            raise LabError(f"router {number} ended; its log ends: {router.log[-600:]}")

    def start_all(self, count: int, *flags: str, chain: bool = False, password: str | None = None) -> None:
        """Start a full mesh, or a chain in which each router has only the previous one as its peer."""
        for number in range(1, count + 1):
            peers = [other for other in range(1, count + 1) if other != number]
            host_flags = flags
            if chain:
                peers, host_flags = ([number - 1] if number > 1 else []), ("--no-discovery", *flags)
            # If dials cross, Weave Net may keep the forwarder of the dropped connection, and get no UDP for 60 s.
            self.start(number, peers, *host_flags, password=password, wait=bool(self.foreign))
        for number in self.routers:
            self._await_answer(number)

    def address(self, number: int) -> str:
        """Return a host's underlay address."""
        return self.underlay.host(number).address

    def attach(self, number: int, *addresses: str, container: int | None = None) -> Attached:
        """Attach a container to a host, with an allocated address or the given ones (`net:` or `ip:` forms)."""
        router, container_number = self.routers[number], container or number
        namespace = self.underlay.container(container_number)
        if number not in self.foreign:
            return Attached(namespace, router.weave("attach", *addresses, namespace).split())
        cidrs = [_obtain_address(router, namespace, form) for form in addresses or ("net:default",)]
        attach_veth(router.host.namespace, namespace, container_number, cidrs)
        return Attached(namespace, [cidr.partition("/")[0] for cidr in cidrs])

    def reset(self, number: int) -> None:
        """Remove a host from the mesh permanently: transfer its ranges, stop its router and delete its state."""
        router = self.routers.pop(number)
        if router.launched is not None:
            router.weave("reset")
            router.launched = None
            return
        router.request_ok("DELETE", "/peer")
        # Weave Net's own script also waits half a second for the peers to receive the transfer.
        time.sleep(0.5 * load_factor())
        router.stop()
        router.reset_host()

    def container(self, number: int) -> str:
        """Attach a container with the address 10.32.0.`number` to that host, and return its namespace."""
        name = self.underlay.container(number)
        host = self.underlay.host(number)
        if number in self.foreign:
            attach_veth(host.namespace, name, number, [f"10.32.0.{number}/12"])
        else:
            weave(host, "attach", f"10.32.0.{number}/12", name)
        return name

    def neighbours(self, number: int) -> set[int]:
        """The hosts to which a host has an established connection."""
        names = {peer_name(other): other for other in self.routers}
        return {names[name] for name in self.routers[number].list_established_peers() if name in names}

    def await_links(self, links: dict[int, set[int]], timeout: float = 60.0) -> float:
        """Wait until every host has exactly these established connections, and return the seconds waited."""
        return wait_until(
            f"connections {links}", lambda: all(self.neighbours(n) == others for n, others in links.items()), timeout
        )

    def await_routes(self, timeout: float = 40.0) -> float:
        """Wait until every router has a route to every other and all see the same links. Return the seconds waited.

        A link is announced up to a second after it is established. Until then a relay may duplicate a flooded frame.
        """

        def settled() -> bool:
            reports = [router.report()["Router"] for router in self.routers.values()]
            return all(len(report["UnicastRoutes"]) == len(reports) for report in reports) and (
                len({seen_links(report) for report in reports}) == 1
            )

        return wait_until("all routers have routes to all peers", settled, timeout)

    def stop(self) -> None:
        for router in self.routers.values():
            with contextlib.suppress(OSError):
                router.stop(kill=True)
        self.underlay.remove()


def _obtain_address(router: Router, ident: str, form: str) -> str:
    """Allocate or claim the address for a `net:` or `ip:` form over HTTP, for a Weave Net router."""
    kind, _, rest = form.rpartition(":")
    if kind == "net":
        return router.allocate(ident, "" if rest == "default" else rest)
    router.claim(ident, rest)
    return rest


def seen_links(report: Mapping[str, Any]) -> frozenset[tuple[str, str, bool]]:
    """Return the links in one router's topology as (source, target, established according to the source)."""
    return frozenset(
        (peer["Name"], link["Name"], link["Established"])
        for peer in report["Peers"]
        for link in peer["Connections"] or ()
    )


def mesh_links(count: int) -> dict[int, set[int]]:
    """The links of a full mesh."""
    return {n: {other for other in range(1, count + 1) if other != n} for n in range(1, count + 1)}


def chain_links(count: int) -> dict[int, set[int]]:
    """The links of a chain."""
    return {n: {other for other in (n - 1, n + 1) if 1 <= other <= count} for n in range(1, count + 1)}


@contextlib.contextmanager
def cluster(
    foreign: Sequence[int] = (),
    foreign_path: str = "",
    *,
    ipam: str = "",
    dns: bool = False,
    launched: bool = False,
    fastdp: bool = False,
) -> Iterator[Cluster]:
    """Yield an empty cluster with its own namespaces."""
    with tempfile.TemporaryDirectory(prefix="weave-test-") as directory:
        underlay = Underlay(f"wt{os.getpid()}-{next(_numbers)}")
        testbed = Cluster(underlay, Path(directory), frozenset(foreign), foreign_path, ipam, dns, launched, fastdp)
        try:
            yield testbed
        finally:
            testbed.stop()


def find_encrypted_overhead(testbed: Cluster) -> int:
    """Return the bytes that router 1's encrypted sleeve adds to a packet. Its cipher depends on the processor."""
    cipher = testbed.routers[1].report()["Router"]["Sleeve"]["Links"][0]["Cipher"]
    return {"xsalsa20-poly1305": 86, "aegis-256": 102}[cipher]
