"""The report's section `Routes`, and its lines for people. Sans-IO."""

from collections.abc import Iterable, Mapping, Sequence
from typing import TYPE_CHECKING

from mesh.base.names import PeerName, format_peer_name
from mesh.base.text import sanitise_text
from weave_py.hosts.routes.choice import Route, RouteState
from weave_py.hosts.routes.targets import EXIT, get_prefix

if TYPE_CHECKING:
    from weave_py.shared.runtime.report_types import RouteRow, RoutesReport


def describe_routes(routes: Iterable[Route], exits: Sequence[PeerName], names: Mapping[str, PeerName]) -> RoutesReport:
    """Return networks first, then domains and exits. The gateways of each are in order of preference."""
    by_peer = {peer: sanitise_text(name) for name, peer in names.items() if name}

    def get_name(peer: PeerName) -> str:
        return by_peer.get(peer) or format_peer_name(peer)

    rows: list[RouteRow] = [
        {"Target": target, "Via": get_name(peer), "State": state.value, "Reason": sanitise_text(reason)}
        for target, peer, state, reason in sorted(routes, key=lambda route: _order_target(route.target))
    ]
    return {"Routes": rows, "Exits": list(map(get_name, exits))}


def _order_target(target: str) -> tuple[int, int, str]:
    prefix = get_prefix(target)
    return (prefix.version, int(prefix.network_address), target) if prefix else (7 + (target == EXIT), 0, target)


def format_state(row: RouteRow) -> str:
    return f"{row['State']}: {row['Reason']}" if row["Reason"] else row["State"]


def explain_block(report: RoutesReport) -> str:
    """Return why none of the chosen exits works, or ""."""
    rows = {row["Via"]: row for row in report["Routes"] if row["Target"] == EXIT}
    if any(row["State"] == RouteState.IN_USE for row in rows.values()):
        return ""
    states = (format_state(rows[name]) if name in rows else "no longer an exit" for name in report["Exits"])
    return "; ".join(f"{name} ({state})" for name, state in zip(report["Exits"], states, strict=True))
