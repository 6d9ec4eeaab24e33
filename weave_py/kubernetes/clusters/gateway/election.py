"""The rules of the gateways' leader election, and the contents of its Lease. Sans-IO.

They differ from client-go's, so that a slow or absent API server stops no traffic. The holder stays active until it
learns of a successor, however long its renewals fail. A standby counts only the time between successful reads towards
the expiry, and asks the holder directly before it takes over. No clocks are compared.

The standby sends the holder a `Signal` four times a second, on UDP port 7784. If that gets no answer while the Lease is
renewed, it writes its address into the annotation `_UNANSWERED`, which each renewal empties. For one duration of the
Lease, the holder then offers that standby to other clusters' probes, and no witness on its own node.

`Yields` counts the holders in a row that have reached no other cluster. A holder with a link stays at a count of 2, and
reduces the count modulo 2 when a link returns.
"""

import hmac
import math
from datetime import UTC, datetime
from enum import Enum
from typing import NamedTuple

from weave_py.shared.kube_api.resource import Object

_ADDRESS, _RESIGN_TOKEN, _YIELDS = "weave.works/holder-address", "weave.works/resign-token", "weave.works/yields"
_UNANSWERED, _WAS_UNLINKED = "weave.works/unanswered-standby", "weave.works/yielded-without-link"


class LeaseTiming(NamedTuple):
    """The times of the election, in seconds."""

    duration: int = 3  # the silence after which a standby takes over
    timeout: int = 2  # the least limit for one request

    @property
    def interval(self) -> float:
        """The holder renews the Lease at this interval, and a standby reads it as often."""
        return self.duration / 3

    @property
    def patience(self) -> float:
        """For how long a holder that answers may be without the API server."""
        return 3 * (self.duration + self.timeout)

    @property
    def longest_timeout(self) -> float:
        """The longest limit for one request. It is less than the patience, so one lost request causes no failover."""
        return 2 * (self.duration + self.timeout)

    def choose_timeout(self, latency: float) -> float:
        """The limit after a request that took this long: a dead connection ends soon, and a slow server gets time."""
        return min(max(self.timeout, 2 * latency), self.longest_timeout)


class Signal(Enum):
    """The standby's query, and the holder's replies: the API server responds to it, or does not."""

    QUESTION = b"question"
    HEALTHY = b"healthy"
    CUT_OFF = b"cut-off"


class Holder(NamedTuple):
    """A gateway that holds the Lease. It resigns when `resign_token` is sent to its `address`."""

    identity: str
    address: str
    resign_token: str

    def encode_signal(self, signal: Signal) -> bytes:
        """Encode a signal. Only readers of the Lease can make the datagram, and it reveals no other."""
        return hmac.digest(self.resign_token.encode(), signal.value, "sha256")


class Yields(NamedTuple):
    """How many holders in a row have reached no other cluster and yielded, and whether the last had no link."""

    turns: int = 0
    was_unlinked: bool = False


def read_holder(lease: Object) -> Holder | None:
    """Return the holder of a Lease; None if it is free."""
    identity, annotations = (lease.get("spec") or {}).get("holderIdentity"), lease["metadata"].get("annotations") or {}
    return Holder(identity, annotations.get(_ADDRESS, ""), annotations.get(_RESIGN_TOKEN, "")) if identity else None


def read_yields(lease: Object) -> Yields:
    annotations = lease["metadata"].get("annotations") or {}
    text = annotations.get(_YIELDS, "")
    return Yields(int(text) if text.isdecimal() else 0, bool(annotations.get(_WAS_UNLINKED)))


def read_unanswered(lease: Object) -> str:
    """Return the address of a standby that has reported since the last renewal that the holder does not answer it."""
    return str((lease["metadata"].get("annotations") or {}).get(_UNANSWERED, ""))


def report_unanswered(lease: Object, address: str) -> Object:
    """Return the Lease with that report."""
    return _annotate_lease(lease, {_UNANSWERED: address})


def _annotate_lease(lease: Object, annotations: dict[str, str]) -> Object:
    metadata = lease["metadata"]
    return lease | {"metadata": metadata | {"annotations": (metadata.get("annotations") or {}) | annotations}}


def claim_lease(lease: Object, holder: Holder, unix_time: float, duration: int, yields: Yields) -> Object:
    """Return the Lease as acquired or renewed by this holder."""
    now, spec = datetime.fromtimestamp(unix_time, UTC).strftime("%Y-%m-%dT%H:%M:%S.%fZ"), lease.get("spec") or {}
    if read_holder(lease) != holder:
        spec = {"acquireTime": now, "leaseTransitions": spec.get("leaseTransitions", -1) + 1}
    spec = spec | {"holderIdentity": holder.identity, "leaseDurationSeconds": duration, "renewTime": now}
    annotations = {_ADDRESS: holder.address, _RESIGN_TOKEN: holder.resign_token, _UNANSWERED: ""}
    annotations |= {_YIELDS: str(yields.turns), _WAS_UNLINKED: "true" if yields.was_unlinked else ""}
    return _annotate_lease(lease, annotations) | {"spec": spec}


def release_lease(lease: Object) -> Object:
    """Return the Lease as free."""
    return lease | {"spec": lease["spec"] | {"holderIdentity": ""}}


class Expiry:
    """Decides when the standby with this identity may acquire the Lease."""

    def __init__(self, identity: str, timing: LeaseTiming) -> None:
        self._timing = timing
        self._identity = identity
        self._observed: object = None
        self._unrenewed = 0.0

    def on_read(self, lease: Object, waited: float, answer: Signal | None = None) -> float:
        """Return the seconds that are left, 0 if none. `waited` is the pause since the previous request."""
        holder, exists = read_holder(lease), "resourceVersion" in lease["metadata"]
        # A Lease with our identity was taken by this pod's previous process. A deleted one may still have a holder.
        if exists and (holder is None or holder.identity == self._identity):
            return 0.0
        observed = (holder, (lease.get("spec") or {}).get("renewTime"))
        self._unrenewed = self._unrenewed + waited if observed == self._observed else 0.0
        self._observed = observed
        # The holder may have other settings than this replica.
        duration = (lease.get("spec") or {}).get("leaseDurationSeconds") or self._timing.duration
        limit: float = {None: duration, Signal.CUT_OFF: self._timing.patience}.get(answer, math.inf)
        return max(0.0, limit - self._unrenewed)

    def on_failure(self) -> None:
        """Note a failed request, after which the holder gets a full duration again."""
        self._observed = None
