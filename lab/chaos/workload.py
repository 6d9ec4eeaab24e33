"""Attaches, moves, names and ends containers as users do, and tracks the state that the mesh must therefore have.

The real command line creates the interfaces. Addresses and names are requested over HTTP, which is cheaper.
"""

import contextlib
import itertools
import time
from dataclasses import dataclass, field
from ipaddress import IPv4Address, IPv6Address

from lab.chaos.cluster import PREFIX6, Cluster
from lab.chaos.delivery import Endpoint
from lab.chaos.flows import Flows
from lab.chaos.plan import ALLOCATING, Action, Release, Verb
from lab.chaos.probes import GROUPS, Prober
from lab.net import LabError, attach_veth, run
from lab.router import RANGE

_MAX_PER_HOST = 3
_REMOVING = frozenset((Verb.DETACH, Verb.END, Verb.MOVE, Verb.REPLACE))
# During a fault an allocation may have to wait for an unreachable peer, so it has this timeout.
_ALLOCATION_TIMEOUT_S = 2.0
_PREFIX_LENGTH, _PREFIX_LENGTH6 = RANGE.partition("/")[2], 96 + int(RANGE.partition("/")[2])


@dataclass(eq=False, slots=True)
class Container(Endpoint):
    """A container. Each of its `names` resolves to all `named_addresses`; `removed_names` must no longer resolve."""

    named_addresses: tuple[str, ...] = ()
    names: set[str] = field(default_factory=set)
    removed_names: set[str] = field(default_factory=set)


class Workload:
    """The containers: `living` ones are attached; `ended` ones exited without a detach and may still hold a lease.

    `conflicts` has a line for each allocated address that was already in use by another container.
    """

    def __init__(self, cluster: Cluster, prober: Prober, flows: Flows) -> None:
        self._cluster = cluster
        self._prober = prober
        self._flows = flows
        self._numbers = itertools.count(1)
        self._failed_requests: list[tuple[int, str, str]] = []
        self.living: list[Container] = []
        self.ended: list[Container] = []
        self.conflicts: list[str] = []

    def list_containers(self, host: int) -> list[Container]:
        """The living containers of a host, the oldest first."""
        return [container for container in self.living if container.host == host]

    def list_lasting(self) -> dict[int, Container]:
        """The oldest container of each host. It has the long-lived flows, and only a reboot ends it."""
        return {host: containers[0] for host in self._cluster.nodes if (containers := self.list_containers(host))}

    def perform(self, action: Action) -> None:
        """Carry out an action, or its nearest substitute that leaves a host its oldest container and up to two more."""
        verb, containers = action.verb, self.list_containers(action.host)
        if not containers:
            return
        if verb in _REMOVING and len(containers) == 1:
            verb = Verb.ATTACH if verb in ALLOCATING else Verb.GROUP
        elif verb is Verb.ATTACH and len(containers) >= _MAX_PER_HOST:
            verb = Verb.DETACH
        candidates = containers[1:] if verb in _REMOVING else containers
        chosen = candidates[action.choice % len(candidates)]
        match verb:
            case Verb.ATTACH:
                self.attach(action.host)
            case Verb.DETACH:
                self._detach_container(chosen)
            case Verb.END:
                self.end(chosen)
            case Verb.SHORT_LIVED:
                if (job := self.attach(action.host)) is not None:
                    self.end(job)
            case Verb.MOVE | Verb.REPLACE:
                self._detach_container(chosen)
                target = action.other if verb is Verb.MOVE else action.host
                if self.attach(target, chosen.address) is None:
                    self.attach(target)
            case Verb.NAME:
                self._add_name(chosen, f"service{action.choice % 3}.weave.local.")
            case Verb.UNNAME if chosen.names:
                self._remove_name(chosen, sorted(chosen.names)[action.choice % len(chosen.names)])
            case Verb.GROUP:
                self._prober.toggle_group(chosen, GROUPS[1:][action.choice % len(GROUPS[1:])])

    # --- containers ---

    def attach(self, host: int, address: str = "", *, timeout: float = _ALLOCATION_TIMEOUT_S) -> Container | None:
        """Attach a new container with a name, and with this address or any; None if the router gives no address."""
        node, number = self._cluster.nodes[host], next(self._numbers)
        name = self._cluster.underlay.container(number)
        try:
            if address:
                node.request_ok("PUT", f"/ip/{name}/{address}/{_PREFIX_LENGTH}", timeout=timeout)
            else:
                address = node.allocate(name, timeout=timeout).partition("/")[0]
        except LabError:
            self._try_request(host, "DELETE", f"/ip/{name}")
            run("ip", "netns", "del", name)
            return None
        container = Container(name, host, address, str(IPv6Address(PREFIX6) + int(IPv4Address(address))))
        for holder in self.living:
            if holder.address == address:
                self.conflicts.append(f"{container} was given {address}, which {holder} has")
        cidr = f"{address}/{_PREFIX_LENGTH}"
        if node.release is Release.WEAVE_NET:
            container.named_addresses = (address,)
            attach_veth(node.host.namespace, name, number, [cidr])
            run("ip", "-n", name, "addr", "add", f"{container.address6}/{_PREFIX_LENGTH6}", "dev", "ethwe", "nodad")
        else:
            container.named_addresses = (address, container.address6)
            node.run_cli("attach", f"ip:{cidr}", name)
        self.living.append(container)
        self._prober.add(container)
        self._add_name(container, f"{name}.weave.local.")
        return container

    def end(self, container: Container) -> None:
        """End a container without notice to its router."""
        self._prober.remove(container)
        self._flows.remove(container)
        self.living.remove(container)
        self.ended.append(container)
        run("ip", "netns", "del", container.name)

    def _detach_container(self, container: Container) -> None:
        self._prober.remove(container)
        self.living.remove(container)
        node = self._cluster.nodes[container.host]
        disk_full = node.filler.exists()
        node.run_cli("detach", container.name, check=not disk_full)
        if disk_full:
            # The router may be unable to store the release, and then has to notice the end by itself.
            self.ended.append(container)
        run("ip", "netns", "del", container.name)

    def extend_grace(self, host: int) -> None:
        """Restart the grace period in which a host must free the leases of ended containers, after a fault there."""
        for container in self.ended:
            if container.host == host:
                container.until = time.monotonic()

    # --- names ---

    def _add_name(self, container: Container, name: str) -> None:
        container.names.add(name)
        container.removed_names.discard(name)
        for address in container.named_addresses:
            self._try_request(container.host, "PUT", f"/name/{container.name}/{address}?fqdn={name}&check-alive=true")

    def _remove_name(self, container: Container, name: str) -> None:
        container.names.discard(name)
        container.removed_names.add(name)
        self._try_request(container.host, "DELETE", f"/name/{container.name}?fqdn={name}")

    def remove_names(self, container: Container) -> None:
        """Remove all names of a container."""
        for name in sorted(container.names):
            self._remove_name(container, name)

    def register_names_again(self, host: int) -> None:
        """Repeat the commands for the names of a host's containers, as an operator does after its state was lost."""
        for container in self.list_containers(host):
            for name in sorted(container.names):
                self._add_name(container, name)
            for name in sorted(container.removed_names):
                self._remove_name(container, name)

    def repeat_failed_requests(self) -> None:
        """Repeat the removals that failed during a fault. Raises LabError if one fails again."""
        requests, self._failed_requests = self._failed_requests, []
        for host, method, path in requests:
            if path.startswith("/name/"):
                self.register_names_again(host)
            else:
                # The identifier may have no address, which is an error.
                self._cluster.nodes[host].request(method, path)
        if self._failed_requests:
            failed, self._failed_requests = self._failed_requests, []
            raise LabError(f"requests still fail after the healing: {failed}")

    def _try_request(self, host: int, method: str, path: str) -> None:
        with contextlib.suppress(LabError):
            self._cluster.nodes[host].request_ok(method, path)
            return
        self._failed_requests.append((host, method, path))
