"""Registers the DNS name POD.NAMESPACE.DOMAIN for each pod of this node, while it runs and has an address.

Only records that this module registered, in this process or a previous one, are changed.
"""

import contextlib
import logging
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from ipaddress import IPv4Network, IPv6Address, ip_address
from typing import Any, NamedTuple

from dns.service import NameService
from weave_py.ipam.inet6 import extract_ipv4
from weave_py.kube.client import KubeClient
from weave_py.kube.config import ApiConfig
from weave_py.kube.resource import PODS
from weave_py.kube.watch import Applied, Deleted, Synced, watch

_FINISHED_PHASES = ("Succeeded", "Failed")
# Unlike `weave:`, this prefix lets DNS remove a record when its address is gone, which covers missed pod deletions.
_HOLDER = "pod:"


class PodRecord(NamedTuple):
    """A DNS record of a pod: its name, the identifier for which it is registered, and its address."""

    hostname: str
    holder: str
    address: str


def trim_pod(pod: Mapping[str, Any]) -> dict[str, Any] | None:
    """Reduce a Pod to the fields that are needed; None if it has no address of its own."""
    meta, spec, status = pod["metadata"], pod.get("spec", {}), pod.get("status", {})
    if spec.get("hostNetwork") or not status.get("podIP") or status.get("phase") in _FINISHED_PHASES:
        return None
    metadata = {key: meta[key] for key in ("name", "namespace", "uid") if key in meta}
    addresses = [entry["ip"] for entry in status.get("podIPs") or () if entry.get("ip")]
    trimmed: dict[str, Any] = {"addresses": addresses or [status["podIP"]]}
    if restarts := sum(entry.get("restartCount", 0) for entry in status.get("containerStatuses") or ()):
        trimmed["restarts"] = restarts
    return {"metadata": metadata, "status": trimmed}


@dataclass(slots=True)
class PodNames:
    """The registered records. Only addresses in `universe`, the overlay's range, get one. `domain` ends with a dot."""

    universe: IPv4Network
    domain: str
    _registered: dict[tuple[str, str], tuple[PodRecord, ...]] = field(default_factory=dict)
    _restarts: dict[tuple[str, str], int] = field(default_factory=dict)

    def on_applied(self, pod: Mapping[str, Any]) -> Iterator[tuple[bool, PodRecord]]:
        """Handle an added or modified pod. Yields the records to remove (False) and to register (True)."""
        records, restarts = tuple(self._make_records(pod)), pod["status"].get("restarts", 0)
        if records != self._registered.get(_pod_key(pod), ()):
            yield from self.on_deleted(pod)
        elif restarts == self._restarts.get(_pod_key(pod)):
            return
        # A new sandbox may get the old one's address, whose release removed the records, so register them again.
        if records:
            self._registered[_pod_key(pod)], self._restarts[_pod_key(pod)] = records, restarts
        for record in records:
            yield True, record

    def on_deleted(self, pod: Mapping[str, Any]) -> Iterator[tuple[bool, PodRecord]]:
        """Handle a pod that was deleted or is now ignored."""
        self._restarts.pop(_pod_key(pod), None)
        for record in self._registered.pop(_pod_key(pod), ()):
            yield False, record

    def find_stale(self, names: Iterable[tuple[str, str, str]]) -> list[PodRecord]:
        """After a complete list, find the records that a previous process registered for pods that no longer exist."""
        current = {record for records in self._registered.values() for record in records}
        return [
            record
            for record in map(PodRecord._make, names)
            if record.holder.startswith(_HOLDER) and record not in current
        ]

    def _make_records(self, pod: Mapping[str, Any]) -> Iterator[PodRecord]:
        """Yield a pod's records, one for each address that comes from the IPAM ring."""
        name, namespace = pod["metadata"]["name"], pod["metadata"]["namespace"]
        for address in map(ip_address, pod["status"]["addresses"]):
            number = extract_ipv4(address) if isinstance(address, IPv6Address) else address
            if number in self.universe:
                holder = f"{_HOLDER}{pod['metadata'].get('uid', name)}"
                yield PodRecord(f"{name}.{namespace}.{self.domain}", holder, str(address))


def _pod_key(pod: Mapping[str, Any]) -> tuple[str, str]:
    return pod["metadata"]["namespace"], pod["metadata"]["name"]


async def sync_pod_records(
    config: ApiConfig, node: str, service: NameService, universe: str, log: logging.Logger
) -> None:
    """Keep the names of a node's pods registered, until cancelled."""
    names = PodNames(IPv4Network(universe), service.domain)
    query = {"fieldSelector": f"spec.nodeName={node}"}
    async with KubeClient(config) as client, contextlib.aclosing(watch(client, PODS, trim_pod, query=query)) as events:
        async for event in events:
            changes = []
            match event:
                case Applied(pod):
                    changes = list(names.on_applied(pod))
                case Deleted(pod):
                    changes = list(names.on_deleted(pod))
                case Synced():
                    changes = [(False, record) for record in names.find_stale(service.own_names())]
            for registers, record in changes:
                _apply_change(service, registers, record, log)


def _apply_change(service: NameService, registers: bool, record: PodRecord, log: logging.Logger) -> None:
    try:
        if registers:
            service.add(*record)
        else:
            service.delete(hostname=record.hostname, container=record.holder, address=record.address)
    except ValueError as error:
        # A pod's name may be too long for a DNS label.
        log.info("unable to register a pod's DNS name: %s", error)
