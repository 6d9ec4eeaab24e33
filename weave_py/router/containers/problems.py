"""Checks of dropped packets: spoofed or forbidden ones from containers, and unencrypted frames from wrong addresses."""

from collections.abc import Iterator

from mesh.overlay.bindings_wire import MAX_BINDINGS, MAX_PER_HOST
from weave_py.router.bridge.ports.pod_port import parse_pod_alias
from weave_py.shared.runtime.check import CheckedHost
from weave_py.shared.runtime.finding import Finding, Severity
from weave_py.shared.runtime.problems import ProblemType

# Smaller numbers occur by chance, for example after a container's address changed.
_MIN_DROPS = 10

ANTI_SPOOFING_OFF = ProblemType(
    "anti-spoofing-off",
    "pods",
    Severity.WARNING,
    "pods can spoof their source address, and so bypass network policy: {error}",
    "use a kernel with eBPF, and give the router CAP_BPF",
    line="pods may send from any source address: {error}",
)
BINDINGS_NOT_ADVERTISED = ProblemType(
    "bindings-not-advertised",
    "bridge",
    Severity.WARNING,
    "addresses of this host's containers are neither announced nor checked for duplicates: {error}",
    "remove the cause; the router then recovers by itself",
)
BINDINGS_TRUNCATED = ProblemType(
    "bindings-truncated",
    "bridge",
    Severity.WARNING,
    "some addresses on {hosts} are not checked for duplicates, and their traffic takes the slower path",
    f"keep to {MAX_PER_HOST:,} addresses on a host and {MAX_BINDINGS:,} in the mesh, then restart that host's router",
)
ADDRESSES_UNSTORED = ProblemType(
    "addresses-unstored",
    "state",
    Severity.ERROR,
    "{error}; the {subject} addresses are not stored, trying again",
    "remove the cause; the router then stores them by itself",
)
CHECKSUM_DROPS = ProblemType(
    "checksum-drops",
    "pods",
    Severity.WARNING,
    "{checksums} {dropped}: they left a checksum to the device that the filter cannot compute",
    "turn off checksum offload in the pod's sandbox or virtual machine ('ethtool -K eth0 tx off')",
)
SPOOFED_SOURCES = ProblemType(
    "spoofed-sources",
    "pods",
    Severity.WARNING,
    "{count} {dropped}: their source addresses are not the pod's",
    "if it needs them, 'weave attach --any-source {target}' allows them for this pod, and {lasting} for new pods;"
    " 'weave npc drops' shows the kinds of frames",
)
CONTAINERS_UNFILTERED = ProblemType(
    "containers-unfiltered",
    "pods",
    Severity.WARNING,
    "containers can take the addresses of others: {error}",
    "use a kernel with eBPF, and give the router CAP_BPF",
)
CONTAINER_SOURCES_SPOOFED = ProblemType(
    "container-sources-spoofed",
    "pods",
    Severity.WARNING,
    "{count} frames of container {container} were dropped at {subject}: their source addresses are not its own",
    "if it routes for others, run 'weave attach --any-source {container}', or start it with --cap-add NET_ADMIN",
)
MESH_PORT_DROPS = ProblemType(
    "mesh-port-drops",
    "pods",
    Severity.WARNING,
    "containers of this host sent {count} packets to the mesh's ports, which are closed to them",
    "'tcpdump -ni any port 6783 or udp port 6784' shows the senders; if they are peers, use --peer-bridges",
)
MAC_FLOODING = ProblemType(
    "mac-flooding",
    "connections",
    Severity.WARNING,
    "{count} MAC addresses were evicted: one host has more of them than its containers can need",
    "MACs in 'weave report' shows the host: look there for a container that floods MAC addresses",
)
SPOOFED_DATAGRAMS = ProblemType(
    "spoofed-datagrams",
    "connections",
    Severity.WARNING,
    "{count} datagrams with the peer name {subject} came from another address and were dropped",
    "frames are spoofed, or the peer's address changes: set a password, or allow only peers on UDP 6783",
)


def find_spoofed_sources(host: CheckedHost) -> Iterator[Finding]:
    """Report containers whose frames the anti-spoofing filter drops, and hosts on which that filter does not work."""
    for row in host.sections.get("Bindings", {}).get("Filtered", ()):
        if (count := sum(row["Dropped"].values())) >= _MIN_DROPS:
            yield CONTAINER_SOURCES_SPOOFED.describe(row["Port"], count=count, container=row["Container"])
    filters = host.sections.get("CNI", {}).get("Guards")
    if filters is None:
        return
    if problem := filters["Problem"]:
        yield ANTI_SPOOFING_OFF.describe(error=problem)
    for port in filters.get("Ports", ()):
        if port["AnySource"]:
            continue
        pod, name = parse_pod_alias(port["Alias"]), port.get("Pod", "")
        target = name or ("PID" if pod is None else pod.container)
        dropped = f"frames of {f'pod {name}' if name else 'a pod'} were dropped at {port['Port']}"
        checksums = port["Dropped"].get("checksum", 0)
        if checksums >= _MIN_DROPS:
            yield CHECKSUM_DROPS.describe(port["Port"], checksums=checksums, dropped=dropped)
        if (count := sum(port["Dropped"].values()) - checksums) >= _MIN_DROPS:
            lasting = (
                "the annotation weave.works/allowed-sources" if name else "allowedSources in the CNI configuration"
            )
            yield SPOOFED_SOURCES.describe(port["Port"], count=count, dropped=dropped, target=target, lasting=lasting)


def find_truncated_bindings(host: CheckedHost) -> Iterator[Finding]:
    """Report hosts whose addresses exceed the limits of the table of bindings."""
    if hosts := host.sections.get("Bindings", {}).get("Truncated"):
        yield BINDINGS_TRUNCATED.describe(hosts=hosts[0] + (f" and {len(hosts) - 1} more" if hosts[1:] else ""))


def find_mesh_port_drops(host: CheckedHost) -> Iterator[Finding]:
    """Report containers that try to connect to routers."""
    count = host.sections.get("Exposure", {}).get("Drops", {}).get("to-mesh-ports", 0)
    if count >= _MIN_DROPS:
        yield MESH_PORT_DROPS.describe(count=count)


def find_mac_flooding(host: CheckedHost) -> Iterator[Finding]:
    """Report more MAC addresses behind one host than the table holds."""
    count = (host.sections["Router"].get("Frames") or {}).get("mac-evicted", 0)
    if count >= _MIN_DROPS:
        yield MAC_FLOODING.describe(count=count)


def find_spoofed_datagrams(host: CheckedHost) -> Iterator[Finding]:
    """Report unencrypted frames with a peer's name from an address that is not the peer's, since it last moved."""
    for link in host.sections["Router"].get("Sleeve", {}).get("Links") or ():
        count = link["Counts"].get("foreign-address", 0) - link.get("ForeignBeforeMove", 0)
        if count >= _MIN_DROPS:
            yield SPOOFED_DATAGRAMS.describe(link["Peer"], count=count)
