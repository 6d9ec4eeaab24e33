"""The router's side of `weave ping`: finds the target, starts the listener on its node, and tests each data path."""

import asyncio
from collections.abc import Callable, Mapping
from concurrent.futures import ThreadPoolExecutor
from functools import cache, partial
from ipaddress import IPv4Address, IPv6Address, ip_address
from typing import TYPE_CHECKING, Any, TypeVar

from linux.netlink.links import links
from mesh.base.names import PeerName, peer_name_to_bytes
from mesh.overlay.datapath_selection import DataPathConnection
from weave_py.daemon.monitor import probe
from weave_py.log import printable
from weave_py.monitor import wire
from weave_py.monitor.mesh import Node
from weave_py.monitor.paths import AmbiguousTargetError, UnknownTargetError, called, holder, way

if TYPE_CHECKING:
    from weave_py.daemon.monitor.service import View

_PATHS = {"fastdp": "in the kernel (fastdp)", "sleeve": "in user space (sleeve)"}
_MAX_PROBES = 8
T = TypeVar("T")


@cache
def _executor(*, for_root: bool) -> ThreadPoolExecutor:
    """Probes block for seconds, so they do not use the default executor, whose threads store addresses."""
    return ThreadPoolExecutor(_MAX_PROBES, "ping")


async def _run_probe(call: Callable[[], T], for_root: bool) -> T:
    return await asyncio.get_running_loop().run_in_executor(_executor(for_root=for_root), call)


class Reflector:
    """Returns test frames to one peer at a time, on request."""

    def __init__(self, bridge: str) -> None:
        self._bridge = bridge
        self._busy: dict[str, asyncio.Task[dict[int, int]]] = {}

    async def answer(self, arguments: Mapping[str, Any]) -> Any:
        """A peer's request. With `begin`: start listening. Without it: return how many frames arrived on each path."""
        nonce = str(arguments["nonce"])
        if not arguments.get("begin"):
            task = self._busy.pop(nonce, None)
            return None if task is None else sorted((await task).items())
        if self._busy:
            for key in [key for key, task in self._busy.items() if task.done()]:
                del self._busy[key]
            if self._busy:
                return "another ping is under way there"
        loop, listening = asyncio.get_running_loop(), asyncio.Event()

        def ready() -> None:
            loop.call_soon_threadsafe(listening.set)

        task = loop.create_task(asyncio.to_thread(probe.reflect, self._bridge, bytes.fromhex(nonce), ready))
        self._busy[nonce] = task
        begun = loop.create_task(listening.wait())
        await asyncio.wait((task, begun), return_when=asyncio.FIRST_COMPLETED)
        begun.cancel()
        if task.done() and task.exception() is not None:
            del self._busy[nonce]
            return f"it cannot listen on its bridge: {task.exception()}"
        return ""


async def ping(view: "View", word: str, *, for_root: bool) -> tuple[bool, str]:
    """Test the path to a node or pod. Returns whether everything works, and the results. Raises UnknownTargetError."""
    found = _find(view, word)
    if found is None:
        # A container may have been attached since the last look at this node.
        view.turn()
        found = _find(view, word)
    if found is None:
        hint = "give a node, or a pod's address, name or container id"
        raise UnknownTargetError(f"neither a node nor a pod is called {word!r}: {hint}")
    target, address = found
    nodes = view.nodes()
    if target not in nodes:
        raise UnknownTargetError(f"the node of {word!r} has left the mesh")
    where = f"on {nodes[target].label}" if address else nodes[target].label
    lines = [f"{word} is {where if address in ('', word) else f'{address} {where}'}"]
    try:
        pod = ip_address(address) if address else None
    except ValueError:
        raise UnknownTargetError(f"{nodes[target].label} reports {address!r} for {word!r}: not an IP address") from None
    good = True
    try:
        if target != view.ourself:
            good = await _ping_node(view, nodes, target, lines, for_root)
        if pod is not None:
            good = await _ping_pod(view, pod, lines, for_root) and good
        elif target == view.ourself:
            lines.append("that is this node")
    except OSError as error:
        good = False
        lines.append(f"BROKEN: unable to send on the bridge {view.source.bridge}: {error}; run 'weave doctor'")
    return good, "".join(f"{printable(line)}\n" for line in lines)


def _find(view: "View", word: str) -> tuple[PeerName, str] | None:
    """A node, or a pod's node and address. Raises AmbiguousTargetError."""
    nodes = view.nodes()
    try:
        return called(nodes, word), ""
    except AmbiguousTargetError:
        raise
    except UnknownTargetError:
        return holder(nodes, word) or view.named(word)


async def _ping_node(
    view: "View", nodes: Mapping[PeerName, Node], target: PeerName, lines: list[str], for_root: bool
) -> bool:
    label, bridge = nodes[target].label, view.source.bridge
    passed = way(nodes, view.ourself, target)
    if len(passed) == 1:
        lines.append(f"BROKEN: there is no path for frames to {label}; 'weave status connections' says why")
        return False
    if len(passed) > 2:
        lines.append(f"by way of {', '.join(nodes[hop].label for hop in passed[1:-1])}")
    nonce = probe.nonce()
    try:
        refusal, _ = await view.ask(target, "probe", {"nonce": nonce.hex(), "begin": 1})
    except TimeoutError:
        lines.append(f"{label} does not answer on the control connection, or cannot take part (Weave Net 2.8 cannot)")
        return nodes[target].parts is None
    if refusal:
        lines.append(f"{label} does not take part: {wire.read_text(refusal)}")
        return False
    if passed[1] not in view.source.service.router.connections:
        lines.append(f"BROKEN: the connection to {nodes[passed[1]].label} has just ended")
        return False
    trials = _trials(view, passed[1], target, _mtu(bridge))
    ends = peer_name_to_bytes(view.ourself), peer_name_to_bytes(target)
    await _run_probe(partial(probe.bounce, bridge, nonce, *ends, trials), for_root)
    try:
        rows, _ = await view.ask(target, "probe", {"nonce": nonce.hex()}, timeout=probe.LISTEN_S + 3)
        came = {int(path): int(count) for path, count in rows or ()}
    except (TimeoutError, ValueError, TypeError, OverflowError):
        came = {}
    used = view.path_to(passed[1])
    good = True
    for number, trial in enumerate(trials):
        there, back = came.get(number, 0), len(trial.trips)
        text = f"  {_PATHS.get(trial.name, trial.name)}, frames of {trial.size} bytes: "
        if back:
            lost = f" ({there} arrived)" if back < probe.COUNT else ""
            text += f"{back} of {probe.COUNT} came back{lost}, {min(trial.trips) * 1000:.2f} ms"
        else:
            text += f"BROKEN on the way {'back' if there else 'there'}: {there} of {probe.COUNT} arrived, none returned"
        lines.append(text + (" (in use)" if trial.name == used else ""))
        good = good and (bool(back) or trial.name != used)
    return good


def _mtu(bridge: str) -> int:
    """What containers may send, at most what a socket sends in one piece."""
    return min(9000, next((link.mtu for link in links() if link.name == bridge), 1500))


def _trials(view: "View", hop: PeerName, target: PeerName, most: int) -> list[probe.Trial]:
    """Small and full-size frames for each data path of the connection to the first hop."""
    overlay = view.source.service.router.connections[hop].overlay
    trials: list[probe.Trial] = []
    loop = asyncio.get_running_loop()
    for slot in overlay.slots if isinstance(overlay, DataPathConnection) else ():
        forwarder = slot.forwarder
        if forwarder is None:
            continue

        def send(frame: bytes, forwarder: Any = forwarder) -> None:
            loop.call_soon_threadsafe(forwarder.send, view.ourself, target, frame, False)

        mtu = forwarder.attrs().get("mtu", 0)
        trials.append(probe.Trial(slot.name, 60, send))
        if isinstance(mtu, int) and mtu:
            trials.append(probe.Trial(slot.name, min(mtu, most) + 14, send))
    return trials


async def _ping_pod(view: "View", address: IPv4Address | IPv6Address, lines: list[str], for_root: bool) -> bool:
    bridge = view.source.bridge
    mtu = _mtu(bridge)
    arguments = bridge, peer_name_to_bytes(view.ourself), address, mtu
    small, large = await _run_probe(partial(probe.ask_address, *arguments), for_root)
    how = "ARP" if address.version == 4 else "neighbour discovery"
    if not small:
        lines.append(f"  BROKEN: nobody answers for {address} ({how}): does the pod run, and is its interface up?")
        return False
    lines.append(f"  {address} answers ({how}): {len(small)} of {probe.COUNT}, {min(small) * 1000:.2f} ms")
    if not large:
        lines.append(f"  BROKEN for large frames: none of {mtu} bytes is answered; compare MTUs on the way")
        return False
    return True
