"""Registers names for the pods of this node: POD.NAMESPACE below the domain, while a pod runs and has an address.

Only names that this module registered, in this run or an earlier one, are changed.
"""

import contextlib
import logging
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from ipaddress import IPv4Network, IPv6Address, ip_address
from typing import Any, NamedTuple

from dns.service import NameService
from weave_py.ipam.inet6 import ring_number
from weave_py.kube.client import Client
from weave_py.kube.config import Config
from weave_py.kube.resource import PODS
from weave_py.kube.watch import Applied, Deleted, Synced, watch

_OVER = ("Succeeded", "Failed")
# Unlike `weave:`, this prefix lets the name service remove names whose address has gone, for pods that ended unseen.
_HOLDER = "pod:"


class Named(NamedTuple):
    """A name, the identifier it is registered for, and its address."""

    hostname: str
    holder: str
    address: str


def trim(pod: Mapping[str, Any]) -> dict[str, Any] | None:
    """The needed part of a pod; None if it has no address of its own."""
    meta, spec, status = pod["metadata"], pod.get("spec", {}), pod.get("status", {})
    if spec.get("hostNetwork") or not status.get("podIP") or status.get("phase") in _OVER:
        return None
    kept = {key: meta[key] for key in ("name", "namespace", "uid") if key in meta}
    addresses = [each["ip"] for each in status.get("podIPs") or () if each.get("ip")]
    trimmed: dict[str, Any] = {"addresses": addresses or [status["podIP"]]}
    if restarts := sum(each.get("restartCount", 0) for each in status.get("containerStatuses") or ()):
        trimmed["restarts"] = restarts
    return {"metadata": kept, "status": trimmed}


@dataclass(slots=True)
class PodNames:
    """The registered names. `universe`: the overlay's range, other addresses get no name; `domain` ends with a dot."""

    universe: IPv4Network
    domain: str
    _registered: dict[tuple[str, str], tuple[Named, ...]] = field(default_factory=dict)
    _restarts: dict[tuple[str, str], int] = field(default_factory=dict)

    def applied(self, pod: Mapping[str, Any]) -> Iterator[tuple[bool, Named]]:
        """A trimmed pod is new or changed: the names to remove (False) and to register (True)."""
        wanted, restarts = tuple(self._named(pod)), pod["status"].get("restarts", 0)
        if wanted != self._registered.get(_key(pod), ()):
            yield from self.deleted(pod)
        elif restarts == self._restarts.get(_key(pod)):
            return
        # A new sandbox may get the address of the old one, whose lease took the names with it.
        if wanted:
            self._registered[_key(pod)], self._restarts[_key(pod)] = wanted, restarts
        for named in wanted:
            yield True, named

    def deleted(self, pod: Mapping[str, Any]) -> Iterator[tuple[bool, Named]]:
        """A pod was deleted, or is ignored now."""
        self._restarts.pop(_key(pod), None)
        for named in self._registered.pop(_key(pod), ()):
            yield False, named

    def find_stale(self, names: Iterable[tuple[str, str, str]]) -> list[Named]:
        """After a complete list: those of this host's names that an earlier run registered for pods that are gone."""
        current = {named for each in self._registered.values() for named in each}
        return [named for named in map(Named._make, names) if named.holder.startswith(_HOLDER) and named not in current]

    def _named(self, pod: Mapping[str, Any]) -> Iterator[Named]:
        """The names of a pod, one for each address out of the ring."""
        name, namespace = pod["metadata"]["name"], pod["metadata"]["namespace"]
        for address in map(ip_address, pod["status"]["addresses"]):
            number = ring_number(address) if isinstance(address, IPv6Address) else address
            if number in self.universe:
                holder = f"{_HOLDER}{pod['metadata'].get('uid', name)}"
                yield Named(f"{name}.{namespace}.{self.domain}", holder, str(address))


def _key(pod: Mapping[str, Any]) -> tuple[str, str]:
    return pod["metadata"]["namespace"], pod["metadata"]["name"]


async def follow_pods(config: Config, node: str, service: NameService, universe: str, log: logging.Logger) -> None:
    """Keep the names of a node's pods registered, until cancelled."""
    names = PodNames(IPv4Network(universe), service.domain)
    query = {"fieldSelector": f"spec.nodeName={node}"}
    async with Client(config) as client, contextlib.aclosing(watch(client, PODS, trim, query=query)) as events:
        async for event in events:
            changes = []
            match event:
                case Applied(pod):
                    changes = list(names.applied(pod))
                case Deleted(pod):
                    changes = list(names.deleted(pod))
                case Synced():
                    changes = [(False, named) for named in names.find_stale(service.own_names())]
            for registers, named in changes:
                _follow(service, registers, named, log)


def _follow(service: NameService, registers: bool, named: Named, log: logging.Logger) -> None:
    try:
        if registers:
            service.add(*named)
        else:
            service.delete(hostname=named.hostname, container=named.holder, address=named.address)
    except ValueError as error:
        # A pod's name may be too long for a DNS label.
        log.info("no name for a pod: %s", error)
