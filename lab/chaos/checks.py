"""Checks the routers' reports against the invariants. Sans-IO: each check yields a line for each deviation."""

from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from lab.chaos.plan import SPARSE_HOSTS, Release, Topology, Variant
from lab.chaos.probes import FULL_MTU
from lab.chaos.workload import Container
from lab.router import peer_name

# A router scans for ended containers every 10 s, and frees their addresses 30 s later.
RELEASE_LIMIT_S = 60.0
# The MTU of sleeve over Ethernet, without encryption and with the longer of its two tags, in bytes.
_SLEEVE_MTU = {False: 1438, True: 1398}
_OWN_LEASE = "weave:expose"


@dataclass(frozen=True, slots=True)
class Snapshot:
    """The state of the mesh, by host. A host's `leases` (addresses by identifier) were read before its report.

    `unready` has the responses of /ready other than 200. `lingering` lists ended containers that may still hold leases.
    """

    variant: Variant
    reports: Mapping[int, Any]
    leases: Mapping[int, Mapping[str, Sequence[str]]]
    unready: Mapping[int, str]
    living: Sequence[Container]
    lingering: Sequence[Container]

    def list_links(self, host: int) -> dict[int, Any]:
        """The established connections of a host, by the number of the peer."""
        rows = [row for row in self.reports[host]["Router"]["Connections"] or () if row["State"] == "established"]
        return {other: row for row in rows for other in self.reports if f"{peer_name(other)}(" in row["Info"]}

    def list_names(self, host: int) -> set[tuple[str, str, str]]:
        """(name, container, address) of the valid IPv4 entries in a host's table; IPv6 is checked by queries."""
        entries = [row for row in self.reports[host]["DNS"]["Entries"] or () if ":" not in row["Address"]]
        return {(row["Hostname"], row["ContainerID"], row["Address"]) for row in entries if not row["Tombstone"]}

    def has_fastdp(self, host: int) -> bool:
        return bool(self.reports[host]["Router"].get("Fastdp"))


def check_links(snapshot: Snapshot) -> Iterator[str]:
    """Every link that the variant calls for is established, and all routers have the same topology."""
    variant, links = snapshot.variant, {host: snapshot.list_links(host).keys() for host in snapshot.reports}
    listed = {
        host: [other for other, row in snapshot.list_links(host).items() if "Unlisted" not in row] for host in links
    }
    actual = {(peer_name(host), peer_name(other), True) for host in links for other in listed[host]}
    for host, report in snapshot.reports.items():
        expected = {other for other in links if other in variant.targets(host) or host in variant.targets(other)}
        is_sparse = variant.topology is Topology.SPARSE and set(variant.releases) == {Release.CURRENT}
        if report["Router"].get("Sparse", False) != (is_sparse and len(links) >= SPARSE_HOSTS):
            yield f"host {host} is wrong about whether the mesh is sparse"
        if variant.topology is not Topology.DEGREE and not is_sparse and links[host] != expected:
            yield f"host {host} is linked to {sorted(links[host])}, not to {sorted(expected)}"
        if len(report["Router"]["UnicastRoutes"]) != len(links):
            yield f"host {host} has routes to {len(report['Router']['UnicastRoutes'])} of {len(links)} hosts"
        reported = {
            (peer["Name"], link["Name"], link["Established"])
            for peer in report["Router"]["Peers"]
            for link in peer["Connections"] or ()
        }
        if reported != actual:
            yield f"the topology of host {host} is wrong about {sorted(reported ^ actual)[:2]}"


def check_data_paths(snapshot: Snapshot) -> Iterator[str]:
    """Each link uses the best data path of its ends, at the MTU that the underlay allows."""
    for host in snapshot.reports:
        for other, row in snapshot.list_links(host).items():
            fast = snapshot.has_fastdp(host) and snapshot.has_fastdp(other)
            path, mtu = ("fastdp", FULL_MTU) if fast else ("sleeve", _SLEEVE_MTU[snapshot.variant.password])
            attributes = row["Attrs"] or {}
            if attributes.get("name") != path or attributes.get("mtu", 0) < mtu:
                yield f"the link from host {host} to {other} has {attributes}, not {path} with MTU {mtu}"


def check_ring(snapshot: Snapshot) -> Iterator[str]:
    """All routers have the same ring, without disputes or waiting claims."""
    rings = defaultdict(list)
    for host, report in snapshot.reports.items():
        ipam = report["IPAM"]
        rings[tuple((entry["Token"], entry["Peer"]) for entry in ipam["Entries"] or ())].append(host)
        for subject in ("Disputes", "PendingClaims", "PendingAllocates"):
            if ipam.get(subject):
                yield f"host {host} has {subject}: {ipam[subject]}"
    if len(rings) > 1:
        yield f"these groups of hosts have different rings: {list(rings.values())}"


def check_leases(snapshot: Snapshot) -> Iterator[str]:
    """Every container holds its address, no address is held twice, and ended containers lose theirs in time."""
    holders = defaultdict(list)
    known = {_OWN_LEASE, *(container.name for container in (*snapshot.living, *snapshot.lingering))}
    for host, leases in snapshot.leases.items():
        for ident, addresses in leases.items():
            for address in addresses:
                holders[address].append(f"{ident} on host {host}")
            if ident not in known:
                yield f"{ident}, which does not exist, holds {addresses} on host {host}"
    for address, names in holders.items():
        if len(names) > 1:
            yield f"{address} is held by {' and '.join(names)}"
    for container in snapshot.living:
        if str(container) not in holders[container.address]:
            yield f"{container} has no lease of its address {container.address}"


def check_names(snapshot: Snapshot) -> Iterator[str]:
    """Every host has the names of all living containers, and no others but those of leases that are still held."""
    expected = {(name, container.name, container.address) for container in snapshot.living for name in container.names}
    for host in snapshot.reports:
        names = snapshot.list_names(host)
        for name, ident, address in sorted(expected - names):
            yield f"host {host} lacks {name} {address} of {ident}"
        for name, ident, address in sorted(names - expected):
            if not any(ended.name == ident and _holds_lease(snapshot, ended) for ended in snapshot.lingering):
                yield f"host {host} still has {name} {address} of {ident}"


def find_outliving_names(snapshot: Snapshot) -> Iterator[str]:
    """A router must never keep the DNS name of an ended container after it has freed the container's address."""
    for container in snapshot.lingering:
        if snapshot.variant.release(container.host) is Release.CURRENT and not _holds_lease(snapshot, container):
            for name, ident, address in sorted(snapshot.list_names(container.host)):
                if ident == container.name:
                    yield f"{name} of {container} outlives the lease of {address}"


def _holds_lease(snapshot: Snapshot, container: Container) -> bool:
    return container.address in snapshot.leases[container.host].get(container.name, ())


def check_agreement(snapshot: Snapshot) -> Iterator[str]:
    """`weave status agree` finds no lasting difference, and has a record of each router that sends one."""
    for host, report in snapshot.reports.items():
        if snapshot.variant.release(host) is not Release.CURRENT:
            continue
        for peer in report["Agreement"]["Peers"]:
            other = next(other for other in snapshot.reports if peer_name(other) == peer["Name"])
            # Weave Net is compared through its gossip every 30 s, so a transient difference is shown for that long.
            gossips = snapshot.variant.release(other) is Release.WEAVE_NET
            subjects = [row["Subject"] for row in peer["Differs"] if row["Lasting"] or not gossips]
            if subjects:
                yield f"host {host} disagrees with host {other} about {', '.join(subjects)}"
            if not peer["Says"] and not gossips:
                yield f"host {host} has no record of host {other}"


def check_readiness(snapshot: Snapshot) -> Iterator[str]:
    """/ready answers 200."""
    for host, reason in snapshot.unready.items():
        yield f"host {host} is not ready: {reason}"
