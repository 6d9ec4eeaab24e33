"""`weave access explain`: finds the ends that a question names, and says what happens to their packets. Sans-IO."""

import contextlib
import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import cache
from ipaddress import ip_address
from itertools import product
from typing import TypedDict

from mesh.base.names import PeerName
from mesh.base.text import quoted
from weave_py.hosts.access.addresses import Owner
from weave_py.hosts.access.mesh import Mesh
from weave_py.hosts.access.rules import (
    ANY,
    CONTAINER,
    AccessError,
    Containers,
    parse_party,
    parse_rules,
    parse_tested_port,
)
from weave_py.hosts.access.verdicts import Decision, End, Judge
from weave_py.policy.model.traffic import PortRange


class Explanation(TypedDict):
    Source: str
    Destination: str
    Allowed: bool
    Line: int | None  # the number of the line that allows it
    Text: str
    Notes: list[str]


def explain_connection(
    mesh: Mesh, source: str, destination: str, port: str, fetch_state: Callable[[str], Mapping[str, Sequence[str]]]
) -> list[Explanation]:
    """Explain each pair of ends. `fetch_state` asks a host whether it has these rules. Raises HostError."""
    if mesh.inherited is not None:
        mesh = mesh._replace(hosts=mesh.inherited)
    judge, fetch_state = mesh.create_judge(parse_rules(mesh.text)), cache(fetch_state)
    destination, ports = _split_port(destination.lower(), port.lower())
    explanations: list[Explanation] = []
    for client, server in product(_find_ends(mesh, source.lower()), _find_ends(mesh, destination)):
        receivers = [server.host] if isinstance(server, Owner) else mesh.list_gateways(server)
        decision, notes = judge.decide(client, server, ports), list[str]()
        if mesh.mode == "off":
            decision, receivers = Decision(True, None, "the mesh has no rules"), receivers if mesh.had_rules else []
        elif isinstance(server, bytes) and not (isinstance(client, Owner) and client.host in receivers):
            notes += _describe_route(mesh, judge, client, receivers)
        elif isinstance(server, bytes) and server not in mesh.map_gateways():
            decision, receivers = Decision(True, None, "the source's own host is the gateway"), []
        if mesh.mode == "audit" and not decision.is_allowed:
            notes.append("it passes for now, since the rules are only audited")
        for name in (mesh.hosts[host][0] for host in receivers if host in mesh.hosts):
            state, cause = fetch_state(name).get(name, ("invited", ""))
            if state != "current":
                notes.append(f"{name} decides, and has not confirmed this: {cause or f'it is {state}'}")
        explanations.append(
            {
                "Source": judge.describe_end(client),
                "Destination": judge.describe_end(server),
                "Allowed": decision.is_allowed,
                "Line": decision.line.number if decision.line else None,
                "Text": str(decision),
                "Notes": notes,
            }
        )
    return explanations


def _split_port(destination: str, port: str) -> tuple[str, tuple[PortRange, ...]]:
    """Accept `db tcp:5432`, `db ping`, `db:5432`, `db:53/udp` and `[fd00::1]:80`."""
    if not port:
        destination, _, port = destination.rpartition(":")
    if found := re.fullmatch(r"([0-9]+)(?:/([a-z]+))?", port):
        port = f"{found[2] or 'tcp'}:{found[1]}"
    if not destination or destination == CONTAINER[:-1] or destination.endswith(":"):
        raise AccessError("the destination needs a port, as in db:5432, or in 'db udp:53' and 'db ping'")
    return destination.strip("[]"), parse_tested_port(port)


def _find_ends(mesh: Mesh, word: str) -> list[End]:
    """Return the hosts of a name or a group, else the containers of that name, or the owner of an address."""
    with contextlib.suppress(ValueError):
        owner = mesh.owners.get(address := ip_address(word).packed)
        return [_merge_names(mesh, owner) if owner and owner.host in mesh.hosts else address]
    word = re.sub(rf"\.{re.escape(mesh.domain)}\.?(?=@|$)", "", word)
    if hosts := [host for host, names in mesh.hosts.items() if word in names]:
        return list(map(Owner, hosts))
    party = parse_party(word if word.startswith(CONTAINER) else CONTAINER + word.replace("/", "_"))
    assert isinstance(party, Containers)
    containers = {
        _merge_names(mesh, owner)
        for owner in mesh.owners.values()
        if owner.mac and party.name in (ANY, *owner.names) and owner.host in mesh.hosts
        if party.host in ("", ANY, *mesh.hosts[owner.host])
    }
    if not containers:
        raise AccessError(f"no host, group or running container is called {quoted(word)}: give one, or an address")
    return [*sorted(containers)]


def _merge_names(mesh: Mesh, owner: Owner) -> Owner:
    """Return a container with the names of all addresses of its interface, as the rules see it."""
    names = (name for other in mesh.owners.values() if other[:2] == owner[:2] for name in other.names)
    return Owner(owner.host, owner.mac, tuple(sorted(set(names))))


def _describe_route(mesh: Mesh, judge: Judge, client: End, gateways: Sequence[PeerName]) -> Iterator[str]:
    if isinstance(client, Owner) and client.mac:
        yield f"{judge.describe_end(Owner(client.host))} masquerades its containers, so they have its rights there"
    if not gateways:
        yield "the address is not known in the mesh and has no route there; packets outside the mesh are not filtered"
    elif len(gateways) > 1 or gateways[0] not in mesh.gateway_addresses:
        yield "if the address is that of the gateway in use, the lines for that host apply instead"
