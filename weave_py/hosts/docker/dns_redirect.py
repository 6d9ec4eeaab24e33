"""Redirects the DNS queries of a container that has no route to the name server to a port on its own loopback.

A packet needs a route before NAT sees it. That route is in the table `default`, which Linux consults after `main`, so
a real route takes over as soon as the container gets one. NAT leaves port 53 free for the container's own programs.
Call these functions in the container's namespace. Source: ip-rule(8), linux/netfilter/nf_tables.h.
"""

from ipaddress import IPv4Address, IPv4Network

from linux.netlink.rtnetlink import Route, Rtnetlink
from linux.netlink.rtnetlink.route import RT_TABLE_DEFAULT
from linux.nft import expressions as nf
from linux.nft.ruleset import ChainType, Hook
from linux.nft.table import Table

_TABLE = Table("weave_dns")
_DNS_PORT = 53
_DNAT_PRIORITY = -100
_LOOPBACK_INDEX = 1


def has_route(server: IPv4Address) -> bool:
    """Return whether a route other than ours leads to the server. Raises OSError."""
    with Rtnetlink() as container:
        return container.find_output_interface(server, mark=0) not in (None, _LOOPBACK_INDEX)


def add_redirect(server: IPv4Address, port: int) -> None:
    """Redirect queries for the server to this port of 127.0.0.1, replacing earlier rules. Raises OSError, NftError."""
    unrouted = nf.out_interface("lo") + nf.ip_destination(str(server))
    rules = _TABLE.describe()
    rules.add_chain("queries", Hook.OUTPUT, _DNAT_PRIORITY, kind=ChainType.NAT)
    for protocol in nf.TransportProtocol:
        rules.add_rule("queries", unrouted, nf.destination_port(protocol, _DNS_PORT), nf.redirect(port))
    # The route would deliver all other packets for that address to the container itself.
    rules.add_chain("others", Hook.OUTPUT)
    rules.add_rule("others", unrouted, nf.reset())
    rules.add_rule("others", unrouted, nf.drop())
    _TABLE.ensure(rules)
    with Rtnetlink() as container:
        container.add_route(_LOOPBACK_INDEX, Route(IPv4Network(server), table=RT_TABLE_DEFAULT))


def remove_redirect(server: IPv4Address) -> None:
    """Undo `add_redirect`. Raises OSError, NftError."""
    with Rtnetlink() as container:
        container.delete_route(_LOOPBACK_INDEX, Route(IPv4Network(server), table=RT_TABLE_DEFAULT))
    _TABLE.remove()
