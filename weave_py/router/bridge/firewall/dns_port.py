"""The rules of `inet weave` that let the DNS server answer on port 53 without binding it.

A socket on that port would keep the host's own name server from binding the wildcard address. So the server binds
`SERVER_PORT`. The port of a query is rewritten after all filters, and the port of a response before conntrack. Unlike
DNAT, this needs no conntrack, and the operator's rules still see port 53.

A query keeps its port while no socket has `SERVER_PORT`. The rules can therefore stay when the router stops, or when a
release that binds port 53 replaces it.
"""

from collections.abc import Iterator
from itertools import product

from linux.nft import expressions as nf
from linux.nft.ruleset import ChainType, Hook
from weave_py.router.bridge.firewall.plan import FirewallPlan, PlannedRule

DNS_PORT = 53
# This port is unassigned, and below 1024 so that no user can answer containers' queries while the router is stopped.
SERVER_PORT = 335
# Queries from this address are not rewritten, so the router can ask another server that has port 53.
EXEMPT_SOURCE = "127.0.0.1"

_INPUT, _QUERIES, _RESPONSES = "dns_input", "dns_queries", "dns_responses"
_NAT_PREROUTING, _NAT_OUTPUT = "dns_prerouting", "dns_output"
_AFTER_FILTERS, _BEFORE_DNAT = 10_000, -101
HOOKS = {
    _INPUT: (Hook.INPUT, _AFTER_FILTERS, ChainType.FILTER),
    _NAT_PREROUTING: (Hook.PREROUTING, _BEFORE_DNAT, ChainType.NAT),
    _NAT_OUTPUT: (Hook.OUTPUT, _BEFORE_DNAT, ChainType.NAT),
}


def build_chains(plan: FirewallPlan) -> dict[str, tuple[PlannedRule, ...]]:
    selector = PlannedRule("DNS queries", (nf.port(DNS_PORT), nf.jump(_QUERIES)))
    return {
        _QUERIES: tuple(_rewrite_queries(plan)),
        _RESPONSES: tuple(_rewrite_responses(plan)),
        _INPUT: (selector,) if plan.dns_servers else (),
        # Docker and podman bind the ports that they publish. Without such a socket, a DNAT rule is the operator's.
        _NAT_PREROUTING: tuple(_exempt_from_dnat(plan, nf.finds_bound_socket())),
        _NAT_OUTPUT: tuple(_exempt_from_dnat(plan)),
    }


def select_responses(plan: FirewallPlan) -> Iterator[PlannedRule]:
    """Yield the rule for a chain at the hook OUTPUT that precedes conntrack."""
    if plan.dns_servers:
        yield PlannedRule("DNS responses", (nf.from_port(SERVER_PORT), nf.jump(_RESPONSES)))


def _iter_sockets(plan: FirewallPlan) -> Iterator[tuple[str, str, nf.TransportProtocol]]:
    """Yield each socket's name for comments, its address and its protocol."""
    for address, protocol in product(plan.dns_servers, nf.TransportProtocol):
        yield f"{address}, {protocol.name.lower()}", address, protocol


def _rewrite_queries(plan: FirewallPlan) -> Iterator[PlannedRule]:
    if plan.dns_servers:
        yield PlannedRule("forwarded queries", (nf.ip_source(EXEMPT_SOURCE), nf.return_to_caller()))
    for name, address, protocol in _iter_sockets(plan):
        query = nf.ip_destination(address) + nf.protocol(protocol)
        to_server = nf.set_destination_port(protocol, SERVER_PORT)
        yield PlannedRule(f"to {name}", (query, to_server, nf.finds_bound_socket(), nf.accept()))
        yield PlannedRule(f"no server at {name}", (query, nf.set_destination_port(protocol, DNS_PORT)))


def _rewrite_responses(plan: FirewallPlan) -> Iterator[PlannedRule]:
    for name, address, protocol in _iter_sockets(plan):
        response = nf.ip_source(address) + nf.protocol(protocol)
        yield PlannedRule(f"from {name}", (response, nf.set_source_port(protocol, DNS_PORT)))


def _exempt_from_dnat(plan: FirewallPlan, *conditions: nf.Expression) -> Iterator[PlannedRule]:
    """Translate the server's address to itself, since a container that publishes port 53 would get all queries.

    Only the first translation of a connection applies. Without conntrack, no port is published.
    """
    for name, address, protocol in _iter_sockets(plan) if plan.tracking else ():
        query = (nf.destination_port(protocol, DNS_PORT), nf.ip_destination(address))
        yield PlannedRule(f"DNS at {name}", (*query, *conditions, nf.dnat(address)))
