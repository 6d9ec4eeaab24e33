"""Decides which DNS records this node's pods have. Sans-IO.

A pod has the name POD.NAMESPACE.DOMAIN while it runs and has an address. While it is ready, it also has the names in
its annotation, which are all below NAMESPACE.DOMAIN, so that no pod can take a name of another namespace. Only records
that were registered for pods, in this process or a previous one, are changed.
"""

import re
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from ipaddress import IPv4Network, IPv6Address, ip_address
from typing import Any, NamedTuple

from weave_py.router.cni.annotations import DNS_NAMES, split_list
from weave_py.shared.ipam.inet6 import extract_ipv4

# Every router of the mesh stores every name.
_MAX_REQUESTED_NAMES = 32
# This many problems fit into one Event.
_MAX_PROBLEMS = 4
_LABEL = re.compile(r"[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?")
_MAX_NAME_CHARACTERS, _MAX_QUOTED_CHARACTERS = 253, 80
FINISHED_PHASES = ("Succeeded", "Failed")
# Unlike `weave:`, this prefix lets DNS remove a record when its address is gone, which covers missed pod deletions.
_HOLDER = "pod:"


class PodRecord(NamedTuple):
    """A DNS record of a pod: its name, the identifier for which it is registered, and its address."""

    hostname: str
    holder: str
    address: str


class RequestedNames(NamedTuple):
    """The valid names of an annotation with their final dot, and its faults with their remedies, if any."""

    hostnames: tuple[str, ...]
    problem: str


def is_host_name(name: str) -> bool:
    """Whether a name in lower case and without a final dot is valid (RFC 1123 §2.1)."""
    return len(name) <= _MAX_NAME_CHARACTERS and all(map(_LABEL.fullmatch, name.split(".")))


def parse_requested_names(text: str, namespace: str, domain: str) -> RequestedNames:
    """Parse the annotation: single labels or full names, separated by commas or white space."""
    suffix = f".{namespace}.{domain.lower().removesuffix('.')}"
    hostnames: dict[str, None] = {}
    problems = []
    for entry in split_list(text):
        name = entry.lower().removesuffix(".") if "." in entry else entry.lower() + suffix
        quoted = ascii(entry[:_MAX_QUOTED_CHARACTERS])
        if not entry.isascii() or not is_host_name(name):
            problems.append(f"{quoted} is not a DNS name: use up to 63 letters, digits and hyphens, as in 'db, db-1'")
        elif not name.endswith(suffix):
            problems.append(f"{quoted} is outside this pod's namespace: use one label, or a name ending in {suffix}")
        else:
            hostnames[f"{name}."] = None
    if len(hostnames) > _MAX_REQUESTED_NAMES:
        problems.append(f"only the first {_MAX_REQUESTED_NAMES} of {len(hostnames)} names are used: remove the others")
    return RequestedNames(tuple(hostnames)[:_MAX_REQUESTED_NAMES], "; ".join(problems[:_MAX_PROBLEMS]))


def trim_pod(pod: Mapping[str, Any]) -> dict[str, Any] | None:
    """Reduce a Pod to the fields that are needed; None if it has neither an address of its own nor the annotation."""
    meta, spec, status = pod["metadata"], pod.get("spec", {}), pod.get("status", {})
    requested = (meta.get("annotations") or {}).get(DNS_NAMES)
    if not status.get("podIP") or status.get("phase") in FINISHED_PHASES or (spec.get("hostNetwork") and not requested):
        return None
    metadata = {key: meta[key] for key in ("name", "namespace", "uid") if key in meta}
    addresses = [entry["ip"] for entry in status.get("podIPs") or () if entry.get("ip")]
    trimmed: dict[str, Any] = {"addresses": [] if spec.get("hostNetwork") else addresses or [status["podIP"]]}
    if restarts := sum(entry.get("restartCount", 0) for entry in status.get("containerStatuses") or ()):
        trimmed["restarts"] = restarts
    if requested:
        conditions = {(entry.get("type"), entry.get("status")) for entry in status.get("conditions") or ()}
        trimmed |= {
            "requested": requested,
            "ready": ("Ready", "True") in conditions and "deletionTimestamp" not in meta,
        }
    return {"metadata": metadata, "status": trimmed}


@dataclass(slots=True)
class PodNames:
    """The registered records. Only addresses in `universe`, the overlay's range, get one. `domain` ends with a dot."""

    universe: IPv4Network
    domain: str
    _registered: dict[tuple[str, str], tuple[PodRecord, ...]] = field(default_factory=dict)
    _restarts: dict[tuple[str, str], int] = field(default_factory=dict)
    _problems: dict[tuple[str, str], tuple[str, str]] = field(default_factory=dict)

    def on_applied(self, pod: Mapping[str, Any]) -> Iterator[tuple[bool, PodRecord]]:
        """Handle an added or modified pod. Yields the records to remove (False) and to register (True)."""
        key, records, restarts = _pod_key(pod), tuple(self._make_records(pod)), pod["status"].get("restarts", 0)
        # A new sandbox may get the old one's address, whose release removed the records, so register them again.
        previous, has_restarted = self._registered.get(key, ()), restarts != self._restarts.get(key)
        self._registered[key], self._restarts[key] = records, restarts
        yield from ((False, record) for record in previous if record not in records)
        yield from ((True, record) for record in records if has_restarted or record not in previous)

    def on_deleted(self, pod: Mapping[str, Any]) -> Iterator[tuple[bool, PodRecord]]:
        """Handle a pod that was deleted or is now ignored."""
        self._restarts.pop(_pod_key(pod), None)
        self._problems.pop(_pod_key(pod), None)
        for record in self._registered.pop(_pod_key(pod), ()):
            yield False, record

    def take_new_problem(self, pod: Mapping[str, Any]) -> str:
        """Return what is wrong with a pod's annotation; empty if nothing is, or if the previous call returned it."""
        hostnames, problem = self._parse_annotation(pod)
        if hostnames and not list_ring_addresses(pod, self.universe):
            problem = f"the pod has no address in {self.universe}: remove the annotation, or hostNetwork"
        current = pod["metadata"].get("uid", ""), problem
        previous, self._problems[_pod_key(pod)] = self._problems.get(_pod_key(pod)), current
        return f"annotation {DNS_NAMES}: {problem}" if problem and current != previous else ""

    def find_stale(self, names: Iterable[tuple[str, str, str]]) -> list[PodRecord]:
        """After a complete list, find the records that a previous process registered for pods that no longer exist."""
        current = {record for records in self._registered.values() for record in records}
        return [
            record
            for record in map(PodRecord._make, names)
            if record.holder.startswith(_HOLDER) and record not in current
        ]

    def _make_records(self, pod: Mapping[str, Any]) -> Iterator[PodRecord]:
        """Yield a pod's records, one for each of its names and addresses."""
        name, namespace = pod["metadata"]["name"], pod["metadata"]["namespace"]
        own, holder = f"{name}.{namespace}.{self.domain}", f"{_HOLDER}{pod['metadata'].get('uid', name)}"
        requested = self._parse_annotation(pod).hostnames if pod["status"].get("ready") else ()
        for hostname in (own, *(other for other in requested if other != own.lower())):
            yield from (PodRecord(hostname, holder, address) for address in list_ring_addresses(pod, self.universe))

    def _parse_annotation(self, pod: Mapping[str, Any]) -> RequestedNames:
        return parse_requested_names(pod["status"].get("requested", ""), pod["metadata"]["namespace"], self.domain)


def list_ring_addresses(pod: Mapping[str, Any], universe: IPv4Network) -> list[str]:
    """List a trimmed pod's addresses that come from the IPAM ring."""
    return [
        str(address)
        for address in map(ip_address, pod["status"]["addresses"])
        if (extract_ipv4(address) if isinstance(address, IPv6Address) else address) in universe
    ]


def _pod_key(pod: Mapping[str, Any]) -> tuple[str, str]:
    return pod["metadata"]["namespace"], pod["metadata"]["name"]
