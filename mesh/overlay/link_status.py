"""The one record of a link's state. The report, metrics, mesh monitor and events are views of it. Sans-IO."""

from collections.abc import Mapping
from typing import NamedTuple

from mesh.base.interfaces import AttrValue
from mesh.failover.status import ProbeStatus
from mesh.nat.status import explain_translated_path
from mesh.session.connection import Connection


class LinkStatus(NamedTuple):
    """`attrs` are the active data path's own properties, which the status shows by name.

    `cause` is why a better data path fails. The best path through NAT has none, nor has a link on which none works.
    `nat` is `punched`, `nat` for another link through NAT, or empty. For `round_trip` and `loss`, see `ProbeStatus`.
    """

    state: str
    address: str
    path: str
    cause: str
    is_encrypted: bool
    nat: str
    round_trip: float | None
    loss: float | None
    attrs: Mapping[str, AttrValue]


def describe_link(connection: Connection, probes: ProbeStatus | None, *, crosses_nat: bool) -> LinkStatus:
    attrs = connection.overlay.attrs() if connection.overlay is not None else {"name": "none"}
    path = str(attrs.get("name", "none"))
    nat = "punched" if connection.punched else "nat" if crosses_nat else ""
    nat_reason = explain_translated_path(path, translated=nat == "nat")
    has_cause = connection.established and not connection.punched and not nat_reason
    return LinkStatus(
        state="established" if connection.established else "pending",
        address=connection.address,
        path=path,
        cause=str(attrs.get("reason", "")) if has_cause else "",
        is_encrypted=connection.encrypted_overlay,
        nat=nat,
        round_trip=None if probes is None else probes.round_trip,
        loss=None if probes is None else probes.loss,
        attrs={**attrs, "reason": nat_reason} if nat_reason and "reason" in attrs else attrs,
    )
