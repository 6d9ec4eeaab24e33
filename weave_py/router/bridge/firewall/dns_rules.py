"""The rules of `inet weave` that keep the DNS server's address on the bridge from exposing the host.

They accept what is exposed or has the filter of `isolated_subnets`, so they come last in their chains.
"""

from collections.abc import Iterator

from linux.nft import expressions as nf
from weave_py.router.bridge.firewall.dns_port import DNS_PORT
from weave_py.router.bridge.firewall.plan import FirewallPlan, PlannedRule

# The comment of the rule that closes the host to a network.
UNEXPOSED = "{} is not exposed"
# The comment of the rule that names the DNS server's address in an exposed network, by whether it is exposed itself.
SERVES_DNS = {True: "{} serves DNS", False: "{} is held for DNS"}
_LINK_LOCAL = "fe80::/10"
# Unlike ARP, neighbour discovery passes the input hook (RFC 4861). IPv6 also depends on path MTU discovery (RFC 8201).
_REQUIRED_ICMPV6 = {"packet too big": 2, "neighbour solicitations": 135, "neighbour advertisements": 136}


def filter_input(plan: FirewallPlan) -> Iterator[PlannedRule]:
    """Let containers outside the exposed networks send only DNS queries to this host."""
    from_bridge = nf.in_interface(plan.bridge)
    closed = list(plan.iter_unexposed())
    if plan.dns_only is not None and plan.dns_only not in dict(closed):
        # This rule changes no verdict, but shows a start without the state which address containers query.
        to_port = (nf.ip_destination(str(plan.dns_only.ip)), nf.destination_port(nf.TransportProtocol.UDP, DNS_PORT))
        comment = SERVES_DNS[plan.dns_only in (plan.exposed or {})].format(plan.dns_only)
        yield PlannedRule(comment, (from_bridge, *to_port, nf.accept()))
    for name, kind in _REQUIRED_ICMPV6.items() if closed else ():
        yield PlannedRule(name, (from_bridge, nf.icmp(6, kind), nf.accept()))
    for address, exposed in closed:
        to_server, unexposed = (from_bridge, nf.ip_destination(str(address.ip))), str(address.network)
        for protocol in nf.TransportProtocol:
            query = (*to_server, nf.destination_port(protocol, DNS_PORT))
            yield PlannedRule(f"DNS at {address.ip}, {protocol.name.lower()}", (*query, nf.accept()))
        if address.version == 6:
            yield PlannedRule(f"link-local to {address.ip}", (*to_server, nf.ip_source(_LINK_LOCAL), nf.drop()))
        for net in map(str, exposed):
            yield PlannedRule(f"from {net}", (from_bridge, nf.ip_source(net), nf.accept()))
        yield PlannedRule(UNEXPOSED.format(unexposed), (from_bridge, nf.ip_source(unexposed), nf.drop()))
    if closed:
        yield PlannedRule("to the link-local address", (from_bridge, nf.ip_destination(_LINK_LOCAL), nf.drop()))
        # A socket that is bound to all addresses also receives what is sent to ff02::1.
        datagrams = (nf.ip_source(_LINK_LOCAL), nf.protocol(nf.TransportProtocol.UDP))
        yield PlannedRule("UDP from link-local addresses", (from_bridge, *datagrams, nf.drop()))


def filter_forwarded(plan: FirewallPlan) -> Iterator[PlannedRule]:
    """Forward nothing by the route that the DNS server's address gives this host."""
    to_bridge, from_bridge = nf.out_interface(plan.bridge), nf.in_interface(plan.bridge)
    for address, exposed in plan.iter_unexposed():
        for net in map(str, exposed):
            yield PlannedRule(f"from {net}", (from_bridge, nf.ip_source(net), nf.accept()))
            yield PlannedRule(f"to {net}", (to_bridge, nf.ip_destination(net), nf.accept()))
        net = str(address.network)
        outbound = (from_bridge, nf.out_interface(plan.bridge, negate=True), nf.ip_source(net))
        inbound = (to_bridge, nf.in_interface(plan.bridge, negate=True), nf.ip_destination(net))
        yield PlannedRule(f"{net} is not exposed, out", (*outbound, nf.drop()))
        yield PlannedRule(f"{net} is not exposed, in", (*inbound, nf.drop()))
