"""Asks the policy engine about connections, for `explain` and for the tests of a file. Sans-IO."""

from collections.abc import Collection, Iterator, Mapping, Sequence
from ipaddress import ip_address
from itertools import product
from typing import NamedTuple

from mesh.base.names import PeerName
from weave_py.hosts.access.addresses import Owner
from weave_py.hosts.access.rules import ANY, Containers, Hosts, Line, Party, Routed, list_names
from weave_py.hosts.access.translation import Translator, get_line_number
from weave_py.policy.model.traffic import PortRange
from weave_py.policy.model.verdict import ICMP, ICMP6, Ends, PolicyConnection, judge

# The ends need not run, so addresses for documentation stand in for theirs (RFC 5737, RFC 3849).
_SOURCES = {4: ip_address("203.0.113.1").packed, 16: ip_address("2001:db8::1").packed}
_DESTINATION, _INTERNET = ip_address("203.0.113.2").packed, ip_address("203.0.113.3").packed
_ECHO_REQUESTS = {4: (ICMP, 8), 16: (ICMP6, 128)}
# All gateways have the same rules for what they forward, so a host without a name stands in for them.
_GATEWAY = PeerName(0)
# A host or a container, or an address that belongs to neither.
End = Owner | bytes


class Decision(NamedTuple):
    """Whether a connection is allowed, and by which line or for which other reason."""

    is_allowed: bool
    line: Line | None = None
    reason: str = ""

    def __str__(self) -> str:
        if self.line:
            return f"allowed by line {self.line.number}: {self.line.text}"
        return f"{'allowed' if self.is_allowed else 'denied'}: {self.reason}"


class Judge:
    """Decides about connections under the given lines. `hosts` has the name and the groups of each member.

    `gateways` has those addresses in the `routed` networks that belong to their gateway itself.
    """

    def __init__(
        self,
        lines: Sequence[Line],
        hosts: Mapping[PeerName, Sequence[str]],
        routed: Sequence[str],
        gateways: Mapping[bytes, PeerName],
    ) -> None:
        self._gateways = gateways
        self._lines, self._hosts = {line.number: line for line in lines}, dict(hosts)
        # A group without members, as `guests` may be, is tested with a future one.
        absent = {name for line in lines for name in list_names(line.sources + line.destinations)}.difference(
            *hosts.values()
        )
        self._hosts |= {PeerName(-number): (name,) for number, name in enumerate(sorted(absent), 1)}
        self._translator = Translator(_GATEWAY)
        self._translator.set_hosts(self._hosts)
        self._translator.set_rules(lines, routed)

    def describe_end(self, end: End) -> str:
        return self._translator.describe_owner(end) if isinstance(end, Owner) else str(ip_address(end))

    def decide(self, source: End, destination: End, ports: tuple[PortRange, ...]) -> Decision:
        """Judge the first packet to one port; without any, a ping."""
        if isinstance(destination, bytes):
            gateway = self._gateways.get(destination)
            if isinstance(source, Owner) and source.host != gateway:
                # Its host masquerades what a container sends to a gateway.
                source = Owner(source.host)
            destination = destination if gateway is None else Owner(gateway)
        if _is_own(source, destination):
            return Decision(True, None, "a host or container reaches itself, and a host its own containers")
        model, ends = self._translator.model, None
        target = destination if isinstance(destination, bytes) else _DESTINATION
        origin = _SOURCES[len(target)]
        owners = {origin: source, _DESTINATION: destination}
        self._translator.update_owners({key: end if isinstance(end, Owner) else None for key, end in owners.items()})
        if isinstance(destination, bytes):
            ends = Ends(None, None, host=model.find_host(str(_GATEWAY)), is_routed=True)
        icmp, echo_request = _ECHO_REQUESTS[len(target)]
        protocol, port = (ports[0].protocol, ports[0].first) if ports else (icmp, 0)
        verdict = judge(model, PolicyConnection(origin, target, protocol, port, echo_request), ends=ends)
        if match := verdict.ingress.match:
            return Decision(True, self._lines[get_line_number(match.policy)])
        if verdict.allowed:
            return Decision(True, None, str(verdict.reason))
        is_known = isinstance(source, Owner)
        return Decision(False, None, "no line allows it" if is_known else "no host or container has the source address")

    def list_failed_tests(self) -> Iterator[str]:
        """Yield an error for each test that fails for any of its sources and destinations."""
        for test in (line for line in self._lines.values() if line.expects is not None):
            rules = [line for line in self._lines.values() if line.expects is None and _covers(line, test.ports)]
            sources = self._list_ends(test.sources, {party for rule in rules for party in rule.sources})
            destinations = self._list_ends(test.destinations, {party for rule in rules for party in rule.destinations})
            pairs = [pair for pair in product(sources, destinations) if not _is_own(*pair)]
            # A group's hosts reach themselves, which a test between groups does not mean.
            for source, destination in pairs or product(sources, destinations):
                if (decision := self.decide(source, destination, test.ports)).is_allowed != test.expects:
                    ends = f"{self.describe_end(source)} -> {self.describe_end(destination)}"
                    yield f"line {test.number}: the test fails, since {ends} is {decision}"
                    break

    def _list_ends(self, parties: Sequence[Party], ruled: Collection[Party]) -> list[End]:
        """Return ends that stand for all of these parties, as far as rules about the `ruled` ones tell them apart."""
        ends: list[End] = []
        labels = set(list_names(ruled))
        all_names = ["unnamed", *sorted({each.name for each in ruled if isinstance(each, Containers)} - {ANY})]
        for party in parties:
            if isinstance(party, Routed):
                ends += _list_addresses(party, ruled)
                continue
            containers = party if isinstance(party, Containers) else Containers(ANY, party.name)
            hosts = self._list_distinct_hosts(containers.host, labels)
            if isinstance(party, Hosts):
                ends += map(Owner, hosts)
            if party in (containers, Hosts(ANY)):
                names = all_names if containers.name == ANY else [containers.name]
                ends += (Owner(host, name, (name,)) for host in hosts for name in names)
        return ends

    def _list_distinct_hosts(self, name: str, labels: set[str]) -> list[PeerName]:
        """Return two hosts of each kind that has this name or group, so that one can be the peer of the other."""
        kinds: dict[frozenset[str], list[PeerName]] = {}
        for host, names in self._hosts.items():
            if name == ANY or name in names:
                kinds.setdefault(frozenset(labels.intersection(names)), []).append(host)
        return [host for hosts in kinds.values() for host in hosts[:2]]


def _is_own(source: End, destination: End) -> bool:
    return isinstance(destination, Owner) and source in (destination, Owner(destination.host))


def _covers(rule: Line, ports: tuple[PortRange, ...]) -> bool:
    pairs = product(rule.ports, ports)
    return not (rule.ports and ports) or any(
        a.protocol == b.protocol and a.first <= b.first <= a.last for a, b in pairs
    )


def _list_addresses(party: Routed, ruled: Collection[Party]) -> list[bytes]:
    """Return the first address of a network, and each one in it at which a ruled network begins or has ended."""
    if (tested := party.network) is None:
        return [_INTERNET]
    networks = (each.network for each in ruled if isinstance(each, Routed) and each.network)
    edges = {edge for network in networks for edge in (network[0], network[-1] + 1) if edge in tested}
    return sorted(address.packed for address in {tested[0], *edges})
