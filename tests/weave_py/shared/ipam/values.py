"""Converts peers, addresses, rings and proposals from the vectors."""

import json
from collections.abc import Mapping
from ipaddress import IPv4Address
from typing import Any

from mesh.base.names import parse_peer_name
from tests.vectors import ROOT
from weave_py.shared.ipam.paxos import ElectorId, ElectorState, Proposal, SeedProposal
from weave_py.shared.ipam.ranges import Range, Subnet
from weave_py.shared.ipam.ring import Ring, RingCopy, TokenEntry


def document(file: str) -> dict[str, Any]:
    """One file of the room's vectors."""
    made: dict[str, Any] = json.loads((ROOT / "ipam" / file).read_text())
    return made


def number(text: str) -> int:
    return int(IPv4Address(text))


def span(text: str) -> Range:
    """`[10.0.0.0,10.0.1.0)`."""
    start, end = text[1:-1].split(",")
    return Range(number(start), number(end))


def universe(shown: Mapping[str, Any]) -> Subnet:
    start, end = number(shown["start"]), number(shown.get("end_exclusive") or shown["end"])
    return Subnet(IPv4Address(start), 33 - (end - start).bit_length())


def copy(shown: Mapping[str, Any]) -> RingCopy:
    """A ring as some peer holds it."""
    entries = tuple(
        TokenEntry(number(e["token"]), parse_peer_name(e["peer"]), e["version"], e["free"]) for e in shown["entries"]
    )
    holder = parse_peer_name(shown.get("self") or shown["peer"])
    return RingCopy(universe(shown).range, holder, entries, tuple(map(parse_peer_name, shown["seeds"])))


def ring(shown: Mapping[str, Any]) -> Ring:
    return copy(shown).to_ring(universe(shown))


def _proposal(shown: Mapping[str, Any]) -> Proposal:
    return Proposal(shown["round"], ElectorId(parse_peer_name(shown["proposer_name"]), shown["proposer_uid"]))


def knowledge(shown: list[Mapping[str, Any]]) -> dict[ElectorId, ElectorState]:
    """What one node knows of all; values with their names in order."""
    return {
        ElectorId(parse_peer_name(each["name"]), each["uid"]): ElectorState(
            _proposal(each["promise"]),
            _proposal(each["accepted"]),
            SeedProposal(
                tuple(sorted(map(parse_peer_name, each["accepted_value"]))), _proposal(each["accepted_value_origin"])
            ),
        )
        for each in shown
    }
