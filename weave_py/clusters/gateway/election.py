"""The rules of the gateways' leader election, and the contents of its Lease. Sans-IO.

They differ from client-go's in two ways, so that an outage of the API server stops no traffic. The holder stays active
until it learns of a successor, however long its renewals fail. And a standby counts only the time between successful
reads towards the expiry, since the holder could not renew while the API server was away. No clocks are compared.
"""

from datetime import UTC, datetime
from typing import NamedTuple

from weave_py.kube.resource import Object

# A standby takes over once it has seen no renewal for this long, while the API server was answering.
LEASE_DURATION = 3
_ADDRESS, _RESIGN_TOKEN = "weave.works/holder-address", "weave.works/resign-token"


class Holder(NamedTuple):
    """A gateway that holds the Lease. It resigns when `resign_token` is sent to its `address`."""

    identity: str
    address: str
    resign_token: str


def read_holder(lease: Object) -> Holder | None:
    """Return the holder of a Lease; None if it is free."""
    identity, annotations = (lease.get("spec") or {}).get("holderIdentity"), lease["metadata"].get("annotations") or {}
    return Holder(identity, annotations.get(_ADDRESS, ""), annotations.get(_RESIGN_TOKEN, "")) if identity else None


def claim_lease(lease: Object, holder: Holder, unix_time: float) -> Object:
    """Return the Lease as acquired or renewed by this holder."""
    now, spec = datetime.fromtimestamp(unix_time, UTC).strftime("%Y-%m-%dT%H:%M:%S.%fZ"), lease.get("spec") or {}
    if read_holder(lease) != holder:
        spec = {"acquireTime": now, "leaseTransitions": spec.get("leaseTransitions", -1) + 1}
    spec = spec | {"holderIdentity": holder.identity, "leaseDurationSeconds": LEASE_DURATION, "renewTime": now}
    annotations = {_ADDRESS: holder.address, _RESIGN_TOKEN: holder.resign_token}
    metadata = lease["metadata"] | {"annotations": (lease["metadata"].get("annotations") or {}) | annotations}
    return lease | {"metadata": metadata, "spec": spec}


def release_lease(lease: Object) -> Object:
    """Return the Lease as free."""
    return lease | {"spec": lease["spec"] | {"holderIdentity": ""}}


class Expiry:
    """Decides when the standby with this identity may acquire the Lease."""

    def __init__(self, identity: str) -> None:
        self._identity = identity
        self._observed: object = None
        self._remaining = 0.0

    def on_read(self, lease: Object, waited: float) -> float:
        """Return the seconds that are left, 0 if none. `waited` is the pause since the previous request."""
        holder, exists = read_holder(lease), "resourceVersion" in lease["metadata"]
        # A Lease with our identity is that of this pod's previous process. A deleted one may still have a holder.
        if exists and (holder is None or holder.identity == self._identity):
            return 0.0
        observed = (holder, (lease.get("spec") or {}).get("renewTime"))
        self._remaining = self._remaining - waited if observed == self._observed else LEASE_DURATION
        self._observed = observed
        return max(0.0, self._remaining)

    def on_failure(self) -> None:
        """A request has failed, so the holder gets a full duration again."""
        self._observed = None
