"""Runs a router with one container on the hosts of a wide-area network, and observes the traffic between them."""

import contextlib
import itertools
import os
import signal
import tempfile
import time
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from lab.net import LabError, attach_veth
from lab.router import Router, wait_until
from lab.wan.network import Network, SiteHost
from lab.wan.probes import Flow, Pinger, Trace, trace_flows

PASSWORD = "a password for the lab"
_RANGE = "10.48.0.0/12"
_TIMEOUT_S = 60.0
_numbers = itertools.count(1)


@dataclass(frozen=True, slots=True)
class Program:
    """A router: that of this checkout, that of the checkout `build`, or the Weave Net 2.8 at the path `foreign`."""

    build: Path | None = None
    foreign: str | None = None


class Wan(Network):
    """A network with routers. `password` and `fastdp` apply to all of them; Weave Net 2.8 always uses sleeve."""

    def __init__(self, prefix: str, directory: Path, password: str | None, fastdp: bool) -> None:
        super().__init__(prefix)
        self.directory = directory
        self._password = password
        self._fastdp = fastdp
        # The program that each host starts, by the host's name.
        self.programs: defaultdict[str, Program] = defaultdict(Program)
        # Whether routers have an address range and DNS, as after `weave launch`, and containers have names.
        self.has_services = False
        self.routers: dict[SiteHost, Router] = {}
        # The namespace that has each host's overlay address.
        self.containers: dict[SiteHost, str] = {}

    def start(
        self,
        host: SiteHost,
        peers: Sequence[SiteHost] = (),
        *flags: str,
        program: Program | None = None,
        dns: bool = False,
        wait: bool = True,
    ) -> Router:
        """Start or restart a router that knows `peers`. With `wait`, call `attach`."""
        program = program or self.programs[host.name]
        router = self.routers[host] = Router(
            host,
            self.directory / host.name,
            foreign=program.foreign,
            build=program.build,
            password=self._password,
            ipam=_RANGE if self.has_services else "",
            dns=dns or self.has_services,
            fastdp=self._fastdp and program.foreign is None,
            nickname=host.name,
        )
        router.start([_choose_address(host, peer) for peer in peers], *flags)
        if wait:
            self.attach(host)
        return router

    def attach(self, host: SiteHost) -> None:
        """Wait until a router responds, and attach a container with the address `host.overlay` if it has none."""
        router = self.routers[host]
        wait_until(f"{host.name} responds", lambda: router.is_responding() or router.has_exited(), _TIMEOUT_S, 0.1)
        if router.has_exited():
            raise LabError(f"the router of {host.name} ended; its log ends: {router.log[-600:]}")
        if host in self.containers:
            return
        container = self.containers[host] = self.add_namespace(f"c{host.number}")
        if router.foreign is None and router.build is None:
            router.weave("attach", f"{host.overlay}/12", container)
        else:
            attach_veth(host.namespace, container, host.number, [f"{host.overlay}/12"])

    def start_star(
        self, hubs: Sequence[SiteHost], *flags: str, programs: Mapping[SiteHost, Program] | None = None
    ) -> float:
        """Start all routers, attach containers, and connect each router to the hubs. Returns the time of the latter."""
        self.programs.update({host.name: program for host, program in (programs or {}).items()})
        for host in self.hosts:
            # Routers start without peers, so each would otherwise create a ring of its own.
            quorum = [f"--ipalloc-init=consensus={len(self.hosts)}"] if self.has_services else []
            self.start(host, (), *flags, *quorum, wait=False)
        for host in self.hosts:
            self.attach(host)
        connected = time.monotonic()
        for host in self.hosts:
            self.connect(host, hubs[: hubs.index(host)] if host in hubs else hubs)
        if self.has_services:
            for host in self.hosts:
                self._name_container(host)
        return connected

    def _name_container(self, host: SiteHost) -> None:
        """Give a host's container an address from the range, and a name."""
        router, container = self.routers[host], self.containers[host]
        router.weave("attach", container)
        router.weave("dns-add", container, "-h", f"{host.name}.weave.local")

    def connect(self, host: SiteHost, peers: Sequence[SiteHost]) -> None:
        """Give a router more peers, as `weave connect` does."""
        if peers:
            query = "&".join(f"peer={_choose_address(host, peer)}" for peer in peers)
            self.routers[host].request_ok("POST", f"/connect?{query}")

    def kill(self, host: SiteHost) -> None:
        """Kill a host's router."""
        self.routers[host].stop(kill=True)

    @contextlib.contextmanager
    def suspend(self, host: SiteHost) -> Iterator[None]:
        """Suspend a host's router within the `with` block."""
        group = self._find_process_group(host)
        os.killpg(group, signal.SIGSTOP)
        try:
            yield
        finally:
            os.killpg(group, signal.SIGCONT)

    def _find_process_group(self, host: SiteHost) -> int:
        return self.routers[host].pid

    def trace(self, source: SiteHost, target: SiteHost) -> Trace:
        """Return how pings between two hosts' containers travel. Only one trace may run at a time."""
        return self.trace_pairs([(source, target)])[0]

    def trace_pairs(self, pairs: Sequence[tuple[SiteHost, SiteHost]]) -> list[Trace]:
        """Trace several pairs at once, which shows only whether each is direct."""
        flows = [Flow(self.containers[one], other.overlay, one.public, other.public) for one, other in pairs]
        return trace_flows(flows, self.core, {host.public: host.name for host in reversed(self.hosts)})

    def await_way(
        self, source: SiteHost, target: SiteHost, way: str, *, protocol: str = "", timeout: float = _TIMEOUT_S
    ) -> float:
        """Wait until pings take this way (see `Trace`), carried by only this protocol if given. Return the seconds."""
        traces: list[Trace] = []

        def has_way() -> bool:
            traces.append(self.trace(source, target))
            return traces[-1].way == way and (not protocol or traces[-1].protocols == {protocol})

        try:
            return wait_until(f"{source.name} to {target.name}: {way} {protocol}".strip(), has_way, timeout, 0.1)
        except LabError as error:
            raise LabError(f"{error}; the last trace: {traces[-1]}") from None

    def ping(self, source: SiteHost, target: SiteHost) -> Pinger:
        """Return a context manager that pings between two hosts' containers."""
        return Pinger(self.containers[source], target.overlay)

    def describe_routers(self) -> str:
        """Return each router's connections and the end of its log."""
        lines = []
        for host, router in self.routers.items():
            lines.append(f"=== {host.name} ({host.address}, public {host.public})")
            with contextlib.suppress(OSError):
                lines.append(router.get("/status/connections"))
            lines += router.log.splitlines()[-25:]
        return "\n".join(lines)

    def remove(self) -> None:
        """Kill the routers, and delete all namespaces."""
        for router in self.routers.values():
            with contextlib.suppress(OSError):
                router.stop(kill=True)
        super().remove()


def _choose_address(host: SiteHost, peer: SiteHost) -> str:
    return peer.address if peer.public == host.public else peer.public


@contextlib.contextmanager
def create_wan(*, password: str | None = PASSWORD, fastdp: bool = True, kind: type[Wan] = Wan) -> Iterator[Wan]:
    """Yield a network without sites. An exception that leaves the block gets the routers' state as a note."""
    with tempfile.TemporaryDirectory(prefix="weave-wan-") as directory:
        wan = kind(f"ww{os.getpid()}-{next(_numbers)}", Path(directory), password, fastdp)
        try:
            yield wan
        except Exception as error:
            error.add_note(wan.describe_routers())
            raise
        finally:
            wan.remove()
