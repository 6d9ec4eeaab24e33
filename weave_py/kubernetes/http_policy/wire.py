"""What weave-http and weave-npc exchange on the control socket of the latter.

    {"ask": "http-sync", "agent": ID, "serial": 7, "reports": {PROXY: ProxyReport}, "denials": [Denial],
     "abandoned": [PROXY], "partial": false, "hold": true, "off": false, "rank": [3, 5021.7]}
 -> {"serial": 8, "whole": false, "bridge": "weave", "guards": {PROXY: ProxySpec or null},
     "peers": {NAME: [added, removed] or null}}

The answer has the changes since the one with the request's `serial`, or else the `whole` state. With `hold` it may be
held back until there are any. The sender is about to remove the `abandoned` proxies. Its reports are `partial` if the
node has further proxies, which a second process may report. With `off`, the feature is being turned off, unless another
process has a higher `rank`: the generation of its pod's template, and then its start by the node's monotonic clock.
A proxy's ID is the name of the pod's port on the bridge, a dot, and a hash of its UID. Unknown fields are ignored,
since the two programs are upgraded separately. The keys `guard` and `guards` stand for proxies.
"""

from collections.abc import Mapping, Sequence
from enum import StrEnum
from typing import Any, NamedTuple

TOPIC = "http-sync"
# weave-npc answers within the first time. It closes the proxied ports if no request comes within the second.
POLL_S, SESSION_TIMEOUT_S = 2.0, 10.0
# The listeners are above Linux's ephemeral ports. The count is a prime, so that pairs such as 80 and 9080 do not
# collide.
_FIRST_LISTENER, _LISTENERS = 61000, 4493

# For each pod selector's name, its addresses as `encode_address` gives them.
PeerAddresses = Mapping[str, frozenset[str]]


class RequestAction(StrEnum):
    """What haproxy.cfg does with a request."""

    ALLOW = "allow"
    DENY = "deny"
    AMBIGUOUS = "ambiguous"
    AUDIT = "audit"
    # For a connection: no rule includes its client, which may therefore have only a limited number.
    LIMIT = "limit"


class ProxySpec(NamedTuple):
    """A pod's proxy."""

    pod: str
    addresses: list[str]
    has_started: bool  # the pod's status shows an address, so the runtime has finished its sandbox
    ports: list[int]
    enforced: list[int]  # the other `ports` are audited
    rules: list[str]  # the lines of HAProxy's map
    peers: list[str]
    is_terminating: bool


class ProxyReport(NamedTuple):
    """The part of a spec that is in force."""

    enforced: list[int]
    has_started: bool = False
    # The addresses of the proxy's namespace. A pod may have a second sandbox, whose CNI DEL is late.
    addresses: Sequence[str] = ()
    error: str = ""
    warning: str = ""  # describes a fault that closes no port


class Denial(NamedTuple):
    """Equal requests that a proxy has refused, or would have."""

    guard: str  # the proxy's ID, under its name on the wire
    port: int
    action: str
    source: str = ""  # without one, the requests are only counted
    destination: str = ""
    method: str = ""
    path: str = ""
    requests: int = 1
    # Their header fields are like the kubelet's. Any client can send such fields.
    is_probe: bool = False


def select_fields(names: tuple[str, ...], document: Mapping[str, Any]) -> dict[str, Any]:
    return {name: document[name] for name in names if name in document}


def encode_address(address: bytes) -> str:
    """Encode an address as HAProxy's converter `hex` does."""
    return address.hex().upper()


def extract_port(proxy: str) -> str:
    """The name of the pod's port on the bridge."""
    return proxy.rpartition(".")[0]


def choose_listener(port: int) -> int:
    """The proxy's port for a proxied port. It is the same in every process, so that one can take over from another."""
    return _FIRST_LISTENER + port % _LISTENERS
