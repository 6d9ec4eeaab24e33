"""Checks of encrypted links whose plain ESP packets do not arrive."""

from collections.abc import Collection, Iterator

from weave_py.runtime.check import CheckedHost
from weave_py.runtime.finding import Finding, Severity, abbreviate_names
from weave_py.runtime.problems import ProblemType

_MAX_NAMED = 4

ESP_BLOCKED = ProblemType(
    "esp-blocked",
    "connections",
    Severity.WARNING,
    "IP protocol 50 is blocked from {addresses}: their frames arrive by ESP in UDP, which stops while this router"
    " restarts",
    "allow IP protocol 50 between the hosts, if the network can carry it",
)
ESP_IN_UDP_TOO_LARGE = ProblemType(
    "esp-in-udp-too-large",
    "connections",
    Severity.WARNING,
    "IP protocol 50 is blocked from {addresses}, and ESP in UDP does not fit the path: frames use sleeve, which "
    "costs CPU time",
    "allow IP protocol 50 between the hosts, or launch all hosts with --mtu {needs}",
)


def find_blocked_esp(host: CheckedHost) -> Iterator[Finding]:
    """Peers whose plain ESP does not arrive. The other direction is a finding of the peer."""
    fastdp = host.sections["Router"].get("Fastdp")
    links = (fastdp["Links"] if fastdp else None) or ()
    addresses = [link["Address"] for link in links if link["ESP"] and link["ESP"].get("ReceivesInUDP")]
    if addresses:
        yield ESP_BLOCKED.describe(addresses=_format_addresses(addresses))
    needs = {link["Address"]: mtu for link in links if link["ESP"] and (mtu := link["ESP"].get("NeededMTU"))}
    if needs:
        yield ESP_IN_UDP_TOO_LARGE.describe(addresses=_format_addresses(needs), needs=min(needs.values()))


def _format_addresses(addresses: Collection[str]) -> str:
    return abbreviate_names(sorted(addresses), _MAX_NAMED)
