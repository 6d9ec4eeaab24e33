"""Access rules in the router: follows the document, and serves `weave access`.

Until a mesh has rules, this only answers queries. The code that enforces them is not even imported.
"""

import asyncio
import json
import re
import time
from collections.abc import Collection
from ipaddress import ip_address
from typing import TYPE_CHECKING

from mesh.base.names import PeerName
from mesh.topology.states import PeerState
from weave_py.hosts.access.address_watch import describe_claim
from weave_py.hosts.access.addresses import Owner
from weave_py.hosts.access.section import (
    SECTION,
    STORE_KEY,
    KnownRules,
    Version,
    decode_stored,
    decode_version,
    merge_sections,
)
from weave_py.hosts.access.survey import ADDRESSES, CHANNEL, DROPS, STATUS, Answer, Drop, Status, Survey
from weave_py.hosts.membership.members.component import MemberList
from weave_py.hosts.membership.stored import StoredText
from weave_py.hosts.routes.routing import MeshRouting
from weave_py.router.daemon.core import PREPARE_COMPONENTS, ComponentFactory, Core
from weave_py.shared.config.settings import Settings
from weave_py.shared.http.messages import JSON, HttpError, HttpRoutes, Request, Response
from weave_py.shared.runtime.component import Component, OpenChannel, Tasks
from weave_py.shared.runtime.finding import Severity
from weave_py.shared.runtime.problems import Problem, ProblemType

if TYPE_CHECKING:
    from weave_py.hosts.access.enforcement import Enforcement

_UNREADABLE = ProblemType(
    "access-unreadable",
    "policy",
    Severity.ERROR,
    "this release cannot read the new access rules, so the previous ones stay: {error}",
    "upgrade this host",
)
_INHERITED = ProblemType(
    "access-inherited",
    "policy",
    Severity.ERROR,
    "the access rules and their groups are those of the previous authority, so they admit no new member",
    "on the host that invited, set the groups again, and run 'weave access apply' or 'weave access off'",
)
# The seconds that the members get to answer, and to put new rules in force.
_ANSWER_TIMEOUT_S, _APPLY_TIMEOUT_S = 2.0, 10.0
# These fit into an answer.
_MAX_ADDRESSES = 1000


@PREPARE_COMPONENTS.register
def prepare_components(settings: Settings) -> ComponentFactory:
    """The components then follow those of the membership and of the routes, which they use."""
    return lambda core: [AccessRules(core)]


class AccessRules(Component):
    """The newest rules that this router has seen, and their HTTP API."""

    def __init__(self, core: Core) -> None:
        self._core = core
        self._members, self._routing = core.daemon.get_component(MemberList), core.daemon.get_component(MeshRouting)
        self._rules = KnownRules()
        # A newer document may have older rules, or ones that this release cannot read.
        self._stored = StoredText(core, STORE_KEY, self._restore, self._encode)
        self._unreadable, self._inheritance = Problem(_UNREADABLE, core.log), Problem(_INHERITED, core.log)
        self._survey = Survey(
            core.router.ourself, {STATUS: self._read_status, DROPS: self._list_drops, ADDRESSES: _list_own_addresses}
        )
        self._survey.may_ask = self._may_ask
        self._enforcement: Enforcement | None = None
        self._owners_text = ""
        self._stored_owners = StoredText(core, "access-addresses", self._restore_owners, self._encode_owners)
        self._has_had_rules = asyncio.Event()
        self._members.mergers[SECTION] = merge_sections

    @property
    def _version(self) -> Version:
        return self._rules.version

    @property
    def _is_inherited(self) -> bool:
        return self._version.is_on and self._rules.authority != self._members.fingerprint

    def _restore(self, text: str) -> None:
        if (rules := decode_stored(text)).version.is_on or rules.authority == self._members.fingerprint:
            self._rules = rules

    def _encode(self) -> str:
        return json.dumps(self._rules) if self._version.time else ""

    def _restore_owners(self, text: str) -> None:
        self._owners_text = text

    def _encode_owners(self) -> str:
        return self._enforcement.addresses.encode() if self._enforcement else self._owners_text

    # --- life cycle ---

    def open_channels(self, open_channel: OpenChannel) -> None:
        self._survey.channel = self._channel = open_channel(CHANNEL, self._survey)

    async def load(self) -> None:
        self._members.observers.append(self._follow_document)
        self._follow_document()
        if self._enforcement is not None:
            await self._enforcement.load()

    def list_tasks(self) -> Tasks:
        return {
            "access": self._enforce,
            "access-rules": self._stored.run,
            "access-addresses": self._stored_owners.run,
            "access-queries": self._survey.answer_queries,
        }

    async def _enforce(self) -> None:
        await self._has_had_rules.wait()
        assert self._enforcement is not None
        await self._enforcement.run()

    async def stop(self) -> None:
        await self._stored.stop()
        await self._stored_owners.stop()
        if self._enforcement is not None:
            await self._enforcement.stop()

    def _follow_document(self) -> None:
        members, version = self._members, decode_version(self._members.sections.get(SECTION))
        if version > (Version() if self._is_inherited else self._version):
            self._unreadable.set_error(error := _find_error(version))
            if not error:
                self._rules = KnownRules(members.fingerprint, version)
            elif not self._version.is_on:
                self._rules = KnownRules(members.fingerprint, Version(self._version.time + 1, "enforce"))
        if self._is_inherited:
            self._inheritance.set()
        elif self._version.time:
            self._inheritance.clear()
            self._rules = self._rules._replace(hosts=members.map_groups())
            self._stored.wake()
        # On a Kubernetes node, the table belongs to the cluster's weave-npc.
        if self._enforcement is None and self._version.time and not self._core.is_node:
            from weave_py.hosts.access.enforcement import Enforcement

            self._enforcement = Enforcement(
                self._core, self._members, self._channel.incarnations, self._list_routed, self._stored_owners.wake
            )
            self._enforcement.addresses.restore(self._owners_text)
            self._has_had_rules.set()
        if self._enforcement is not None:
            self._enforcement.request(self._rules)

    def _list_routed(self) -> list[str]:
        return sorted({target for _, target in self._routing.approvals or () if "/" in target})

    # --- queries of the members ---

    def _may_ask(self, peer: PeerName, topic: str) -> bool:
        return self._core.router.knows(peer) and (topic == STATUS or peer not in self._members.guests)

    async def _list_drops(self) -> list[Drop]:
        return await self._enforcement.list_drops() if self._enforcement else []

    async def _read_status(self) -> Status:
        obstacle = "" if self._core.settings.requires_keys else "it has --keys-optional, so it admits unknown hosts"
        if self._core.is_node:
            obstacle = "it is a Kubernetes node, where only NetworkPolicies apply"
        if self._enforcement is None:
            return Status(self._members.serial, self._version.time, "", obstacle)
        fault = self._unreadable.error or self._enforcement.fault
        if self._is_inherited:
            fault = fault or "it has the rules of the previous authority, until the next 'weave access apply'"
        if self._core.dns is None and re.search(r"(?im)^[^#\n]*container:\w", self._version.text):
            fault = fault or "it has --no-dns, so it knows no container's name"
        return Status(*self._enforcement.in_force, fault, obstacle)

    # --- HTTP ---

    def add_routes(self, routes: HttpRoutes) -> None:
        routes.add("GET", "/access", self._describe_mesh)
        routes.add("GET", "/access/hosts", self._survey_hosts)
        routes.add("GET", "/access/gateways", self._survey_gateways)
        routes.add("GET", "/access/drops", self._survey_drops, root_only=True)
        routes.add("POST", "/access", self._replace_rules, root_only=True)

    async def _describe_mesh(self, request: Request) -> Response:
        owners = self._enforcement.addresses.owners if self._enforcement else self._find_owners()
        document = {
            "Serial": self._members.serial,
            "Mode": self._version.mode,
            "Text": self._version.text,
            "Hosts": self._members.map_groups(),
            "Inherited": self._rules.hosts if self._is_inherited else None,
            "HadRules": bool(self._version.time),
            "Domain": self._core.dns.domain.lower().rstrip(".") if self._core.dns else "",
            "Networks": [target for target in self._routing.list_mesh_targets() if "/" in target],
            "Routes": self._routing.approvals,
            "Addresses": {str(ip_address(address)): owner for address, owner in owners.items()},
        }
        return Response(json.dumps(document), kind=JSON)

    def _find_owners(self) -> dict[bytes, Owner]:
        """Return the owners in a mesh that has never had rules."""
        table = self._core.bindings.table
        claims = ((host, address) for host in table.hosts for address in table.full_state(host))
        return {address: describe_claim(self._core, address, host) for host, address in claims}

    async def _survey_hosts(self, request: Request) -> Response:
        """Respond with the state of each member, or of those named `host`. With `wait`, they get time to catch up."""
        waits, serial, version = request.flag("wait"), self._members.serial, self._version

        def describe_host(status: Answer | None) -> tuple[str, str]:
            if not isinstance(status, Status):
                return (
                    "unable",
                    "it does not answer; 0.4.0 gets no rules, and keeps earlier ones until 'weave npc clear'",
                )
            is_current = status.serial >= serial and status.time == version.time
            if status.obstacle and (is_current or not waits):
                return "unable", status.obstacle
            return ("failing", status.fault) if status.fault else ("current" if is_current else "lagging", "")

        def is_final(status: Answer) -> bool:
            return not waits or describe_host(status)[0] in ("current", "unable")

        names, connected = self._list_members(request.query().get("host"))
        timeout = _APPLY_TIMEOUT_S if waits else _ANSWER_TIMEOUT_S
        answers = await self._survey.ask_peers(STATUS, connected, timeout, is_final)
        states = {names[peer]: describe_host(status) for peer, status in answers.items()}
        return Response(json.dumps(dict.fromkeys(names.values(), ("unreachable", "")) | states), kind=JSON)

    async def _survey_drops(self, request: Request) -> Response:
        """Respond with the latest drops of each member; null if it has not answered."""
        names, connected = self._list_members(None)
        answers = await self._survey.ask_peers(DROPS, connected, _ANSWER_TIMEOUT_S, lambda drops: True)
        return Response(json.dumps({name: answers.get(peer) for peer, name in names.items()}), kind=JSON)

    async def _survey_gateways(self, request: Request) -> Response:
        """Respond with the addresses of each gateway that answers. Its own lines apply to them."""
        gateways = self._list_members(None)[1].intersection(peer for peer, _ in self._routing.approvals or ())
        answers = await self._survey.ask_peers(ADDRESSES, gateways, _ANSWER_TIMEOUT_S, lambda addresses: True)
        return Response(json.dumps({peer: each for peer, each in answers.items() if each is not None}), kind=JSON)

    def _list_members(self, wanted: Collection[str] | None) -> tuple[dict[PeerName, str], set[PeerName]]:
        """Return the names of the hosts that have joined, and those of them that are connected."""
        router, states = self._core.router, self._core.router.states
        joined = (each for each in self._members.list_valid() if each.joined or router.knows(each.peer))
        names = {each.peer: each.name for each in joined if wanted is None or each.name in wanted}
        return names, {peer for peer in names if states.read_state(peer) is PeerState.CONNECTED}

    async def _replace_rules(self, request: Request) -> Response:
        mode, text = (request.form().get(name, [""])[0] for name in ("mode", "text"))
        if error := await asyncio.to_thread(_find_error, Version(0, mode, text)):
            raise HttpError(400, error)

        def replace(section: object) -> object:
            previous = max(self._version, decode_version(section))
            return Version(max(int(time.time()), previous.time + 1), mode, text)._asdict()

        await self._members.edit_section(SECTION, replace)
        return Response(status=204)


async def _list_own_addresses() -> list[str]:
    from weave_py.policy.kernel.bridge import list_node_addresses

    addresses = map(ip_address, sorted(await asyncio.to_thread(list_node_addresses)))
    return [str(each) for each in addresses if not (each.is_link_local or each.is_loopback)][:_MAX_ADDRESSES]


def _find_error(version: Version) -> str:
    from weave_py.hosts.access.rules import AccessError, parse_rules

    try:
        parse_rules(version.text)
    except AccessError as error:
        return str(error)
    return "" if version.mode in ("enforce", "audit", "off") else f"invalid mode {version.mode[:20]!a}"
