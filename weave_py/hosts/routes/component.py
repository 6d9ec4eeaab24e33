"""Adds the routes to the router, and serves `weave route`. A request is checked whole before it changes anything."""

import asyncio
import json
import time
from collections.abc import Awaitable, Callable, Sequence

from linux.errors import HostError
from mesh.base.names import PeerName
from mesh.base.text import quoted
from mesh.fwmark import get_mark
from weave_py.hosts.routes import approvals, gateway
from weave_py.hosts.routes.choice import RouteState
from weave_py.hosts.routes.exit_file import read_exits
from weave_py.hosts.routes.host_view import HostView, read_host_view
from weave_py.hosts.routes.routing import MeshRouting
from weave_py.hosts.routes.targets import EXIT, RouteError, find_overlap, get_prefix, is_domain, parse_target
from weave_py.router.daemon.core import PREPARE_COMPONENTS, ComponentFactory, Core
from weave_py.shared.config.settings import Settings
from weave_py.shared.http.messages import JSON, HttpError, HttpRoutes, Request, Response
from weave_py.shared.runtime.component import Component
from weave_py.shared.runtime.errors import ExposeError
from weave_py.shared.store.store import StoreError

# It takes the request's words, and returns a line for the operator.
_Change = Callable[[MeshRouting, Sequence[str]], Awaitable[str]]


@PREPARE_COMPONENTS.register
def prepare_components(settings: Settings) -> ComponentFactory:
    """Read the chosen exits. The components then follow those of the membership, which they use. Raises HostError."""
    exits = read_exits()

    def create_components(core: Core) -> Sequence[Component]:
        routing = MeshRouting(core, None if core.on_kubernetes else exits)
        return routing, RouteApi(routing)

    return create_components


class RouteApi(Component):
    """The HTTP API of the routes."""

    def __init__(self, routing: MeshRouting) -> None:
        self._routing = routing
        self._changing = asyncio.Lock()

    def add_status_routes(self, routes: HttpRoutes) -> None:
        routes.add("GET", "/routes", self._list_routes)

    def add_routes(self, routes: HttpRoutes) -> None:
        routes.add("POST", "/routes/{change}", self._change_routes, root_only=True)

    async def _list_routes(self, request: Request) -> Response:
        section = self._routing.describe()
        return Response(json.dumps(section), kind=JSON)

    async def _change_routes(self, request: Request) -> Response:
        if (change := _CHANGES.get(request.path_variables["change"])) is None:
            raise HttpError(404, f"no such change of routes: use one of {', '.join(_CHANGES)}")
        try:
            async with self._changing:
                return Response(await change(self._routing, request.form().get("word", [])))
        except RouteError as error:
            raise HttpError(400, str(error)) from error
        except (HostError, StoreError, ExposeError) as error:
            raise HttpError(500, str(error)) from error


def _refuse_overlaps(routing: MeshRouting, targets: Sequence[str]) -> None:
    for target in targets:
        if target != EXIT and (overlap := find_overlap(target, routing.list_mesh_targets())):
            raise RouteError(f"{target} overlaps the mesh's {overlap}: give a part that lies outside it")


def _find_host(routing: MeshRouting, name: str) -> PeerName:
    if (peer := routing.map_names().get(name) or routing.map_names().get(name.lower())) is None:
        command = "weave route" if routing.members is None else "weave members"
        raise RouteError(f"no host is called {quoted(name)}: '{command}' lists the names")
    return peer


# --- gateways ---


async def _offer(routing: MeshRouting, words: Sequence[str]) -> str:
    core = routing.core
    view = await asyncio.to_thread(read_host_view, core.settings.bridge)
    requests, targets = gateway.add_requests(routing.requests, words, view)
    _refuse_overlaps(routing, targets)
    if not (addresses := routing.list_addresses()):
        raise RouteError("a gateway needs an address in the mesh, with masquerading: run 'weave expose' first")
    for prefix in filter(None, map(get_prefix, targets)):
        if prefix.version == 6 and not any(":" in address for address in addresses):
            raise RouteError(f"this mesh has no IPv6, so it cannot carry {prefix}: see docs/ipv6.md")
    if EXIT in targets and routing.exits:
        raise RouteError("this host uses an exit, so it cannot be one: run 'weave route exit off' first")
    if gateway.needs_name_server(targets) and not (core.names and core.names.serve_other_hosts()):
        raise RouteError("this gateway must answer DNS queries: launch it without --no-dns and --dns-listen-address")
    await routing.set_requests(requests)
    name, approved = core.router.nickname(core.router.ourself), set(routing.approvals or ())
    missing = [target for target in targets if (core.router.ourself, target) not in approved]
    if routing.approvals is not None:
        return f"weave route approve {name} {' '.join(missing)}" if missing else ""
    return f"--accept-routes {','.join(others)}" if (others := [each for each in targets if each != EXIT]) else ""


async def _withdraw(routing: MeshRouting, words: Sequence[str]) -> str:
    targets = [parse_target(word.partition("=")[0]) for word in words]
    for target in targets:
        if target not in routing.requests:
            raise RouteError(f"this host does not offer {target}: 'weave route' lists its offers")
    await routing.set_requests({target: each for target, each in routing.requests.items() if target not in targets})
    return ""


# --- the authority ---


async def _approve(routing: MeshRouting, words: Sequence[str], *, is_denied: bool = False) -> str:
    if routing.members is None:
        raise RouteError("this mesh has no authority: each host names what it uses with --accept-routes")
    peer, targets = _find_host(routing, "".join(words[:1])), [parse_target(word) for word in words[1:]]
    if not is_denied:
        if peer in routing.members.guests:
            raise RouteError(
                f"no route leads through the guest {words[0]}: change its groups with 'weave access group'"
            )
        _refuse_overlaps(routing, targets)
    offered, approved = routing.table.full_state(peer).targets, set(routing.approvals or ())
    unknown = [target for target in targets if target not in offered and (peer, target) not in approved]
    if is_denied and unknown:
        raise RouteError(f"{words[0]} has no route to {unknown[0]}: 'weave route' lists the routes")
    await routing.members.edit_section(
        approvals.SECTION, lambda old: approvals.decide(old, peer, targets, is_denied=is_denied, now=int(time.time()))
    )
    offers = (f"{target}=SERVER" if is_domain(target) else target for target in unknown)
    return f"weave route offer {' '.join(offers)}" if unknown else ""


async def _check(routing: MeshRouting, words: Sequence[str]) -> str:
    """Refuse the routes of an invitation if the new host could not offer them."""
    if routing.members is None:
        raise RouteError("this mesh has no authority: run 'weave route offer' on the new host")
    _refuse_overlaps(routing, gateway.add_requests({}, words, HostView())[1])
    return ""


async def _deny(routing: MeshRouting, words: Sequence[str]) -> str:
    return await _approve(routing, words, is_denied=True)


# --- clients ---


async def _choose_exits(routing: MeshRouting, names: Sequence[str]) -> str:
    """Choose exits in order of preference, or none."""
    if peers := {name: _find_host(routing, name) for name in names}:
        _check_exits(routing, peers)
    await routing.set_exits(list(dict.fromkeys(peers.values())))
    return ""


def _check_exits(routing: MeshRouting, peers: dict[str, PeerName]) -> None:
    if routing.core.on_kubernetes:
        raise RouteError("a Kubernetes node cannot use an exit: accept networks with the chart's routes.accept")
    if EXIT in routing.requests:
        raise RouteError("this host is an exit, so it cannot use one: run 'weave route withdraw exit' first")
    if not get_mark():
        raise RouteError("the router's own packets must bypass the exit: launch it with --fwmark 0x57")
    if not routing.core.exposure.gateways:
        raise RouteError("this host has no address in the mesh: run 'weave expose' first")
    states = {route.gateway: route.state for route in routing.choice.routes if route.target == EXIT}
    for name, peer in peers.items():
        if states.get(peer) is RouteState.UNAPPROVED:
            raise RouteError(
                f"{name} waits for approval: run 'weave route approve {name} exit' on the host that invited"
            )
        if states.get(peer, RouteState.NOT_OFFERED) is RouteState.NOT_OFFERED:
            raise RouteError(f"{name} is no exit: run 'weave route offer exit' there")


_CHANGES: dict[str, _Change] = {
    "offer": _offer, "withdraw": _withdraw, "approve": _approve, "deny": _deny, "check": _check, EXIT: _choose_exits,
}  # fmt: skip
