"""The router's side of `weave ping`: finds the target, starts the reflector on its node, and tests each data path."""

import asyncio
import os
from collections.abc import Callable, Mapping
from concurrent.futures import ThreadPoolExecutor
from functools import cache, partial
from ipaddress import IPv4Address, IPv6Address, ip_address
from itertools import pairwise

from mesh.base.names import PeerName, format_peer_name, peer_name_to_bytes
from mesh.overlay.bridge_mtu import MIN_MTU
from mesh.overlay.interfaces import Forwarder
from mesh.overlay.peer_paths import PathKind, PeerPath
from weave_py.router.monitor import probe, wire
from weave_py.router.monitor.changes import PATH_LOCATIONS
from weave_py.router.monitor.journal import query_nodes
from weave_py.router.monitor.mesh import MeshNode, list_node_links, list_reported_pods
from weave_py.router.monitor.paths import (
    AmbiguousTargetError,
    UnknownTargetError,
    find_pod,
    find_pod_by_short_name,
    resolve_node,
)
from weave_py.router.monitor.service import MeshMonitor
from weave_py.router.monitor.timing import TIMING
from weave_py.router.monitor.wording import FOR_SCRIPTS, Wording
from weave_py.shared.log import escape_unprintable
from weave_py.shared.runtime.status_text import explain_direct_routing

_MAX_PROBES = 8
_KINDS = {
    PathKind.DIRECT: "direct",
    PathKind.PUNCHED: "hole-punched",
    PathKind.TCP: "over TCP",
    PathKind.RELAYED: "relayed",
}
_UNKNOWN_POD = "neither a node nor a pod is called {!r}: give a node, or a pod's address, name, NAMESPACE/NAME or ID"
_UNKNOWN_CONTAINER = "neither a host nor a container is called {!r}: give a host, or an address, a DNS name or an ID"


@cache
def _get_executor(*, for_root: bool) -> ThreadPoolExecutor:
    """Return the threads for probes, which block for seconds. IPAM needs the default executor for its commits."""
    return ThreadPoolExecutor(_MAX_PROBES, "ping")


async def _run_probe[T](call: Callable[[], T], for_root: bool) -> T:
    return await asyncio.get_running_loop().run_in_executor(_get_executor(for_root=for_root), call)


async def ping_target(
    monitor: MeshMonitor, target_name: str, wording: Wording = FOR_SCRIPTS, *, for_root: bool
) -> tuple[bool, str]:
    """Test the route to a node or pod. Returns whether everything works, and the text. Raises UnknownTargetError."""
    resolved = _resolve_target(monitor, target_name) or await _find_new_pod(monitor, target_name, for_root)
    if resolved is None:
        raise UnknownTargetError((_UNKNOWN_POD if monitor.on_kubernetes else _UNKNOWN_CONTAINER).format(target_name))
    target, address = resolved
    nodes = monitor.list_nodes()
    if target not in nodes:
        raise UnknownTargetError(f"the host of {target_name!r} has left the mesh")
    lines = [_describe_target(target_name, nodes[target], address, wording)]
    try:
        pod = ip_address(address) if address else None
    except ValueError:
        raise UnknownTargetError(
            f"{nodes[target].label} reports {address!r} for {target_name!r}: not an IP address"
        ) from None
    works = True
    try:
        mtu = _find_route_mtu(monitor, nodes, target)
        if target != monitor.ourself:
            works = await _ping_node(monitor, nodes, target, mtu, lines, for_root)
        if pod is not None:
            works = await _ping_pod(monitor, pod, mtu, wording, lines, for_root) and works
        elif target == monitor.ourself:
            lines.append(f"that is this {wording.machine}")
    except OSError as error:
        works = False
        lines.append(f"BROKEN: unable to send on the bridge {monitor.bridge}: {error}; run 'weave doctor'")
    return works, "".join(f"{escape_unprintable(line)}\n" for line in lines)


def _resolve_target(monitor: MeshMonitor, target_name: str) -> tuple[PeerName, str] | None:
    """Find a node, or a pod's node and address. Raises AmbiguousTargetError."""
    nodes = monitor.list_nodes()
    try:
        return resolve_node(nodes, target_name), ""
    except AmbiguousTargetError:
        raise
    except UnknownTargetError:
        found = find_pod(nodes, target_name) or monitor.resolve_dns_name(target_name)
        return found or find_pod_by_short_name(nodes, target_name)


async def _find_new_pod(monitor: MeshMonitor, target_name: str, for_root: bool) -> tuple[PeerName, str] | None:
    """Find a pod that its node has not published yet. Only root may cause a query to all nodes."""
    nodes = [name for name, node in monitor.list_nodes().items() if for_root and node.fields is not None]
    query = partial(monitor.query, kind="pod", arguments={"name": target_name})
    answers, _ = await query_nodes(query, nodes or [monitor.ourself])
    for _, answer, _ in answers:
        if isinstance(answer, dict) and "ambiguous" in answer:
            raise AmbiguousTargetError(wire.read_text(answer["ambiguous"]))
    found = [(name, wire.read_text(address)) for name, address, _ in answers if address]
    if len(found) > 1:
        raise AmbiguousTargetError(f"{len(found)} nodes have a pod called {target_name!r}: use NAMESPACE/NAME")
    return found[0] if found else None


def _find_route_mtu(monitor: MeshMonitor, nodes: Mapping[PeerName, MeshNode], target: PeerName) -> int:
    """The size of large probes, which a narrow fastdp link cannot fragment as it does IP packets."""
    route = monitor.trace_route(nodes, monitor.ourself, target)
    hops = (*pairwise(route), *pairwise(reversed(route)))
    links = (link for here, there in hops for peer, link, _ in list_node_links(nodes[here]) if peer == there)
    mtus = [link.mtu for link in links if link.path == "fastdp" and link.mtu >= MIN_MTU]
    # Nobody reports an unlisted link.
    own = (monitor.list_forwarders(target) or {}).get("fastdp") if len(route) == 2 else None
    mtus += [int(own.attrs()["mtu"])] if own is not None and not own.reason else []
    return min([probe.read_bridge_mtu(monitor.bridge), *mtus])


def _describe_target(target_name: str, node: MeshNode, address: str, wording: Wording) -> str:
    if not address and wording.on_terminal:
        return f"{node.label} is the peer {format_peer_name(node.name)}"
    if not address:
        return f"{target_name} is {node.label}"
    name = next((pod.name for pod in list_reported_pods(node) if address in pod.addresses), "")
    details = [text for text in (name, address) if text not in ("", target_name)]
    return " ".join([target_name, "is", *details, "on", node.label])


async def _ping_node(
    monitor: MeshMonitor,
    nodes: Mapping[PeerName, MeshNode],
    target: PeerName,
    mtu: int,
    lines: list[str],
    for_root: bool,
) -> bool:
    label, bridge = nodes[target].label, monitor.bridge
    way = monitor.find_path(target)
    route = monitor.trace_route(nodes, monitor.ourself, target)
    if len(route) == 1:
        lines.append(f"BROKEN: there is no path for frames to {label}; 'weave status connections' says why")
        return False
    if len(route) > 2:
        lines.append(f"by way of {', '.join(nodes[hop].label for hop in route[1:-1])}")
    if way is not None and way.kind is not PathKind.NONE:
        lines.append(f"  link: {_describe_kind(way, nodes)}")
    nonce = os.urandom(8)
    try:
        refusal, _ = await monitor.query(target, "probe", {"nonce": nonce.hex(), "begin": 1})
    except TimeoutError:
        lines.append(f"{label} does not answer on the control connection, or cannot take part (Weave Net 2.8 cannot)")
        return nodes[target].fields is None
    if refusal:
        lines.append(f"{label} does not take part: {wire.read_text(refusal)}")
        return False
    forwarders = monitor.list_forwarders(route[1])
    if forwarders is None:
        lines.append(f"BROKEN: the connection to {nodes[route[1]].label} has just ended")
        return False
    trials = _plan_trials(forwarders, monitor.ourself, target, mtu)
    ends = peer_name_to_bytes(monitor.ourself), peer_name_to_bytes(target)
    await _run_probe(partial(probe.send_probes, bridge, nonce, *ends, trials), for_root)
    try:
        rows, _ = await monitor.query(target, "probe", {"nonce": nonce.hex()}, timeout=TIMING.reflect + 3)
        arrived = {int(path): int(count) for path, count in rows or ()}
    except TimeoutError, ValueError, TypeError, OverflowError:
        arrived = {}
    active_path = monitor.find_active_path(route[1])
    works = True
    for number, trial in enumerate(trials):
        forward, returned = arrived.get(number, 0), len(trial.rtts)
        path = f"{PATH_LOCATIONS[trial.name]} ({trial.name})" if trial.name in PATH_LOCATIONS else trial.name
        text = f"  {path}, frames of {trial.size} bytes: "
        if returned:
            lost = f" ({forward} arrived)" if returned < probe.COUNT else ""
            text += f"{returned} of {probe.COUNT} came back{lost}, {min(trial.rtts) * 1000:.2f} ms"
        else:
            text += (
                f"BROKEN on the way {'back' if forward else 'there'}: {forward} of {probe.COUNT} arrived, none returned"
            )
        lines.append(text + (" (in use)" if trial.name == active_path else ""))
        works = works and (bool(returned) or trial.name != active_path)
    # Test frames are not IP packets and are always encapsulated, so this is the result of the link's own probes.
    if active_path in forwarders and "direct" in (attrs := forwarders[active_path].attrs()):
        state = explain_direct_routing(bool(attrs["direct"]), str(attrs.get("direct-reason", "")))
        lines.append(f"  direct routing: {state}")
    return works


def _describe_kind(path: PeerPath, nodes: Mapping[PeerName, MeshNode]) -> str:
    text = _KINDS[path.kind]
    if path.via and path.instead_of and {path.via, path.instead_of} <= nodes.keys():
        text += f" via {nodes[path.via].label} in preference to {nodes[path.instead_of].label}"
    reason = path.reason or ("there is no direct link" if path.kind is PathKind.RELAYED else "")
    return f"{text}: {reason}" if reason else text


def _plan_trials(
    forwarders: Mapping[str, Forwarder], source: PeerName, target: PeerName, max_mtu: int
) -> list[probe.Trial]:
    """Plan a trial with small frames and one with full-size frames for each data path to the first hop."""
    trials: list[probe.Trial] = []
    loop = asyncio.get_running_loop()
    for path, forwarder in forwarders.items():

        def send(frame: bytes, forwarder: Forwarder = forwarder) -> None:
            loop.call_soon_threadsafe(forwarder.send, source, target, frame, False)

        mtu = forwarder.attrs().get("mtu", 0)
        trials.append(probe.Trial(path, 60, send))
        if isinstance(mtu, int) and mtu:
            trials.append(probe.Trial(path, min(mtu, max_mtu) + 14, send))
    return trials


async def _ping_pod(
    monitor: MeshMonitor,
    address: IPv4Address | IPv6Address,
    mtu: int,
    wording: Wording,
    lines: list[str],
    for_root: bool,
) -> bool:
    bridge = monitor.bridge
    arguments = bridge, peer_name_to_bytes(monitor.ourself), address, mtu
    small, large = await _run_probe(partial(probe.probe_address, *arguments), for_root)
    protocol = "ARP" if address.version == 4 else "neighbour discovery"
    if not small:
        hint = f"does the {wording.workload} run, and is its interface up?"
        lines.append(f"  BROKEN: nobody answers for {address} ({protocol}): {hint}")
        return False
    lines.append(f"  {address} answers ({protocol}): {len(small)} of {probe.COUNT}, {min(small) * 1000:.2f} ms")
    if not large:
        lines.append(f"  BROKEN for large frames: none of {mtu} bytes is answered; compare MTUs on the way")
        return False
    return True
