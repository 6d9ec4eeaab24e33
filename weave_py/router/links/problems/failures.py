"""Gives a code to the error of a connection. Those texts are Weave Net's interface, and equal in every release."""

from collections.abc import Iterable
from enum import StrEnum
from typing import NamedTuple

from mesh.base.status import NOT_DIALLED
from weave_py.shared.log import escape_unprintable
from weave_py.shared.runtime.finding import DEFAULT_EVENT_REASON, Severity
from weave_py.shared.runtime.problems import ProblemType


class KeyRefusal(StrEnum):
    """The errors of a mesh with host keys."""

    MISSING = "the peer has no host key"
    FOREIGN = "the peer's host key is from another authority"
    UNPROVED = "the peer has not proved its host key"
    REVOKED = "the peer's host key was revoked"
    OWN_REVOKED = "this host's key was revoked"


def _declare_failure(
    code: str, remedy: str, event_reason: str = "ConnectionFailed", check: str = "connections"
) -> ProblemType:
    text = "no connection to {subject}: {error}"
    return ProblemType(code, check, Severity.ERROR, text, remedy, event_reason, group="connection")


CUT_OFF = ProblemType(
    "cut-off",
    "connections",
    Severity.ERROR,
    "all peers have stopped answering this host",
    "check this host's uplink, gateway and firewall; if they work, the peers or their networks are down: start one of "
    "them, or run 'weave connect ADDRESS' for one that is running",
)
PEER_SILENT = _declare_failure("peer-silent", "the host is down, or its uplink or that of this site has failed")
CONNECTION_LIMIT = _declare_failure(
    "peer-connection-limit", "raise --conn-limit on this host (for weave-kube, CONN_LIMIT)"
)
PEER_NAME_COLLISION = _declare_failure(
    "peer-name-collision", "two hosts have the same peer name: give one of them a --name", DEFAULT_EVENT_REASON, "names"
)
SEPARATE_RINGS = _declare_failure(
    "separate-rings", "two separate clusters are connected: 'weave reset' and relaunch the hosts of one"
)
SEPARATE_CLUSTERS = _declare_failure(
    "separate-clusters",
    "for a node of this cluster, start or delete all nodes that are down, and run 'kubectl weave doctor'; if "
    "two separate clusters are connected, 'weave forget' the address, and use 'kubectl weave cluster invite'",
)
PEER_IN_OVERLAY = _declare_failure(
    "peer-in-overlay",
    "this address is in the containers' range, and the overlay cannot carry its own connections: 'weave forget' "
    "it, and use the peer's address in the underlay",
)
CLOSED_BY_PEER = _declare_failure(
    "closed-by-peer",
    "frames to that peer are relayed; it may have reached its --conn-limit or --mesh-degree: run 'weave doctor' there, "
    "and see its log",
)
# This continues a remedy if the operator has given the address.
FORGET_GIVEN = "'weave forget' {address}, and replace it in PEERS by that of another host"
CONNECTION_REFUSED = _declare_failure(
    "connection-refused", "check that the router is running there, and that the port is right"
)
_CONNECTION_TIMEOUT = _declare_failure(
    "connection-timeout", "TCP 6783 is blocked, or the host is down: open the port on both hosts"
)
_HOST_UNREACHABLE = _declare_failure("host-unreachable", "the host is down, or its network is unreachable from here")
_NETWORK_UNREACHABLE = _declare_failure("network-unreachable", "this host has no route to that address")
_NO_DATA_PATH = _declare_failure("no-data-path", "UDP 6783 is blocked between the hosts: open the port on both")
CONNECTION_FAILED = _declare_failure("connection-failed", "see the log of the router at the other end")
PASSWORD_MISMATCH = _declare_failure(
    "password-mismatch", "the passwords differ: give both the same password", "PasswordMismatch"
)
OWN_KEY_REVOKED = _declare_failure("own-key-revoked", "get a new token with 'weave invite', and run 'weave join' here")
_PEER_KEY_REFUSED = _declare_failure(
    "peer-key-refused", "'weave forget' the address and remove it from PEERS, or let that host join with a new token"
)
# By a part of the error. The first match counts.
_FAILURES: dict[str, ProblemType | None] = {
    "cannot connect to ourself": None,
    "connection refused": CONNECTION_REFUSED,
    "i/o timeout": _CONNECTION_TIMEOUT,
    "no route to host": _HOST_UNREACHABLE,
    "network is unreachable": _NETWORK_UNREACHABLE,
    "no such host": _declare_failure(
        "peer-name-unresolved", "this host cannot resolve the name: correct it, or use an IP address"
    ),
    "Unable to decrypt TCP msg": PASSWORD_MISMATCH,
    "no password specificed": _declare_failure(
        "password-missing", "give this router the password that the peer has", "PasswordMismatch"
    ),
    "peer requested an unencrypted": _declare_failure(
        "peer-password-missing",
        "give the peer the password, or start this router with --password-optional",
        "PasswordMismatch",
    ),
    **{text: OWN_KEY_REVOKED if text is KeyRefusal.OWN_REVOKED else _PEER_KEY_REFUSED for text in KeyRefusal},
    "peer names collision": PEER_NAME_COLLISION,
    "no working forwarders": _NO_DATA_PATH,
    "Connection limit reached": CONNECTION_LIMIT,
    "the mesh has reached its limit": _declare_failure(
        "mesh-full", "remove a host from the mesh, or use a second cluster"
    ),
    "Incompatible IP allocation ranges": _declare_failure(
        "ranges-differ", "launch all hosts with the same --ipalloc-range"
    ),
    "seeded by different peers": SEPARATE_RINGS,
    "Found unknown remote name": _declare_failure(
        "peer-renamed", "a host changed its name: 'weave forget' the address, and 'weave connect' it again"
    ),
    "[72 84 84 80 47]": _declare_failure(
        "web-server-answered", "a web server has answered, such as a captive portal: sign in there, or correct the port"
    ),
    NOT_DIALLED: _declare_failure(
        "address-not-dialled",
        "name an address of that peer with 'weave connect'; addresses that you give are always dialled",
    ),
    "clock skew": _declare_failure(
        "connection-clock-skew", "correct the clocks: run chrony or systemd-timesyncd on all hosts"
    ),
}
# A host that has left causes these failures.
MAY_BE_GONE = (CONNECTION_REFUSED, _CONNECTION_TIMEOUT, _HOST_UNREACHABLE)
# These failures show only that the peer does not answer.
NO_ANSWER = (*MAY_BE_GONE, _NETWORK_UNREACHABLE, _NO_DATA_PATH, CONNECTION_FAILED)


def is_password_failure(problem: ProblemType) -> bool:
    return problem.event_reason == PASSWORD_MISMATCH.event_reason


class ConnectionFailure(NamedTuple):
    """A failed connection."""

    type: ProblemType | None  # None if the router has dialled itself, which is normal
    error: str  # lacks the time of the next attempt
    while_dialling: bool


def classify_failure(info: str, *, on_kubernetes: bool = False) -> ConnectionFailure:
    """Classify the text of a failed connection."""
    problem = next((problem for part, problem in _FAILURES.items() if part in info), CONNECTION_FAILED)
    if on_kubernetes and problem is SEPARATE_RINGS:
        problem = SEPARATE_CLUSTERS
    return ConnectionFailure(problem, info.partition(", retry: ")[0], "dial tcp" in info)


def explain_targets(rows: Iterable[tuple[str, str, str]]) -> list[str]:
    """Return cause and remedy for each target without a connection. A row has its address, state and text.

    Peers that have answered come first, since their errors do not pass by themselves.
    """
    lines = []
    for address, state, info in rows:
        if state == "connecting":
            lines.append((True, f"no answer from {address} yet; check the address, and that its TCP port is open"))
        elif state in ("failed", "retrying") and (failure := classify_failure(info)).type:
            finding = failure.type.describe(address, error=failure.error)
            lines.append((failure.while_dialling, f"{finding.what}; {finding.remedy}"))
    return [escape_unprintable(line) for _, line in sorted(lines)]
