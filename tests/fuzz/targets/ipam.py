"""Fuzz target for the gossip of address allocation."""

import json

from mesh.base.names import PeerName
from tests.fuzz.target import Target
from tests.vectors import ROOT as VECTORS
from weave_py.shared.ipam import wire
from weave_py.shared.ipam.merge import merge
from weave_py.shared.ipam.ranges import Subnet
from weave_py.shared.ipam.ring import Ring, RingError


def _merge_gossip(data: bytes) -> None:
    universe = Subnet.parse("10.32.0.0/12")
    ours = Ring(universe).seeded([PeerName(1), PeerName(2)])
    used = universe.start + 5
    copy = wire.decode_state(data).ring
    if copy is not None:
        merged = merge(ours, copy, PeerName(1), lambda bounds: [used] if bounds.contains(used) else [])
        merged.ring.check()
        assert merged.ring.owner(used) == PeerName(1)
    wire.decode_request(data)


_GOSSIP = json.loads((VECTORS / "ipam" / "gossip_messages.json").read_text())["gossip"]

TARGETS = {"gossip": Target(_merge_gossip, (RingError,), [bytes.fromhex(case["payload_hex"]) for case in _GOSSIP[5:9]])}
