"""Checks of packets that this host blocked: from containers, and unencrypted frames from unknown addresses."""

from collections.abc import Iterator

from weave_py.doctor.check import Host
from weave_py.doctor.finding import Finding, warning
from weave_py.host.containers.pod_port import pod_port

# Smaller numbers occur by chance, for example after a container's address changed.
_MIN_DROPS = 10


def forged_sources(host: Host) -> Iterator[Finding]:
    """Pods that send from addresses that they do not have."""
    guards = (host.said.get("CNI") or {}).get("Guards") or {}
    if problem := guards.get("Problem"):
        yield warning(
            f"pods can send from any source address, so they can bypass network policy: {problem}",
            "use a kernel with BPF, and give the router CAP_BPF",
            key="unguarded",
        )
    for port in guards.get("Ports") or ():
        count = sum(port["Dropped"].values())
        if count >= _MIN_DROPS and not port["AnySource"]:
            pod = pod_port(port["Alias"])
            target = "PID" if pod is None else pod.container
            yield warning(
                f"{count} frames of a pod were dropped at {port['Port']}: their source addresses are not the pod's",
                f"if it needs them, 'weave attach --any-source {target}' permits them until it ends, and "
                "allowedSources in the CNI configuration for new pods; 'weave npc drops' shows the kinds of frames",
                key=f"forged {port['Port']}",
            )


def mesh_ports(host: Host) -> Iterator[Finding]:
    """Containers that try to connect to routers."""
    count = ((host.said.get("Exposure") or {}).get("Drops") or {}).get("to-mesh-ports", 0)
    if count >= _MIN_DROPS:
        yield warning(
            f"containers of this host sent {count} packets to the mesh's ports, which are closed to them",
            "'tcpdump -ni any port 6783 or udp port 6784' shows which; if they are peers, give --peer-bridges",
            key="mesh-ports",
        )


def many_addresses(host: Host) -> Iterator[Finding]:
    """More MAC addresses behind one host than the table holds."""
    count = (host.said["Router"].get("Frames") or {}).get("mac-evicted", 0)
    if count >= _MIN_DROPS:
        yield warning(
            f"{count} MAC addresses were forgotten early: a host has more than any number of containers needs",
            "MACs in 'weave report' shows which host: look there for a container that invents them",
            key="mac-evicted",
        )


def foreign_frames(host: Host) -> Iterator[Finding]:
    """Unencrypted frames with a peer's name from an address that is not the peer's."""
    for link in (host.said["Router"].get("Sleeve") or {}).get("Links") or ():
        count = link["Counts"].get("foreign-address", 0)
        if count >= _MIN_DROPS:
            yield warning(
                f"{count} datagrams under the name of {link['Peer']} came from another address and were dropped",
                "somebody forges frames, or the peer's address changes: set a password, or close UDP 6783 to others",
                key=f"foreign {link['Peer']}",
            )
