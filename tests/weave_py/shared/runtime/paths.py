"""Reports of a router whose peers are reached in several ways."""

from mesh.base.status import ConnectionRow, MeshStatus
from weave_py.shared.runtime.report import build_report

NAT = {
    "Traversal": True, "BehindNAT": True, "LocalAddresses": ["192.168.1.10"], "PublicAddresses": ["203.0.113.7"],
    "ReflexiveAddresses": [], "Mapping": "endpoint-independent", "PreservesPort": True, "AcceptsConnections": False,
}  # fmt: skip
ESTABLISHED = ConnectionRow("10.0.0.2:6783", True, "established", "sleeve 02(b)", {"name": "sleeve", "mtu": 1438})
FAILED = ConnectionRow("10.0.0.2:6783", True, "failed", "dial tcp :0->10.0.0.2:6783: i/o timeout, retry: x", None)


def make_path(kind, **fields):
    path = {"Peer": "00:00:00:00:00:02", "NickName": "b", "Kind": kind, "Via": "hub" * (kind == "relayed")}
    path |= {"InsteadOf": "", "Reason": "", "Address": "10.0.0.2:6783", "Connected": True, "AcrossNAT": False}
    return path | {"RoundTripSeconds": None, "Loss": None} | fields


def make_report(row, *paths, **nat):
    status = MeshStatus(1, 2, False, True, 1, "a", 6783, (), (), (), (row,), 0, (), {}, ())
    return build_report(status, {"Paths": list(paths), "NAT": NAT | nat}, "0.1.0")


BEHIND_NAT = make_path("relayed", Reason="hole punching failed", Connected=False, AcrossNAT=True)
WITHDRAWN = make_path("relayed", Reason="UDP is not answered")
