"""The check for encrypted links whose ESP packets arrive only in UDP."""

from collections.abc import Iterator

from weave_py.doctor.check import CheckedHost
from weave_py.doctor.finding import Finding, warning

_MAX_NAMED = 4


def find_blocked_esp(host: CheckedHost) -> Iterator[Finding]:
    """Peers whose plain ESP does not arrive. The other direction is a finding of the peer."""
    fastdp = host.sections["Router"].get("Fastdp")
    links = (fastdp["Links"] if fastdp else None) or ()
    addresses = sorted(link["Address"] for link in links if link["ESP"] and link["ESP"].get("ReceivesInUDP"))
    if addresses:
        more = f" and {len(addresses) - _MAX_NAMED} more" if len(addresses) > _MAX_NAMED else ""
        yield warning(
            f"IP protocol 50 is blocked from {', '.join(addresses[:_MAX_NAMED])}{more}: "
            "their frames arrive by ESP in UDP, which stops while this router restarts",
            "allow IP protocol 50 between the hosts, if the network can carry it",
            key="ESP in UDP",
        )
