"""The fuzz target for the messages of the channel `repair`."""

from mesh.base.names import PeerName
from mesh.gossip.repair import RepairKind, RepairMessage, decode_repair, encode_repair
from mesh.gossip.versions import Version
from tests.fuzz.target import Target

_VERSIONS = [Version(PeerName(number), 111, number) for number in (1, 2)]
_SEEDS = [encode_repair(RepairMessage(kind, {"bindings": _VERSIONS, "owners": _VERSIONS[:1]})) for kind in RepairKind]

TARGETS = {"repair": Target(decode_repair, (), _SEEDS)}
