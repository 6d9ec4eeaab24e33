"""Gives each further weave network of a podman container its own address for the router's name server.

podman assumes that networks share no name server: at a disconnect, it removes every line with that network's server
from resolv.conf. So only the first network reports the real address. The others report an alias, which NAT in the
container translates. The rules serve all aliases, and end with the namespace.
"""

import contextlib
import zlib
from ipaddress import IPv4Address, IPv6Address, ip_address, ip_network

from linux.errors import HostError, as_host_error
from linux.netlink.rtnetlink import Route, Rtnetlink
from linux.nft import expressions as nf
from linux.nft.ruleset import ChainType, Hook
from linux.nft.table import Table
from linux.nft.wire import NftError

_TABLE = Table("weave_dns_alias")
# By IP version. A link-local IPv6 address would need a zone, which netavark cannot report.
_ALIASES = {4: ip_network("169.254.48.0/20"), 6: ip_network("fd77:6561:7665:53::1000/116")}
_DNS_PORT = 53
_DNAT_PRIORITY, _SNAT_PRIORITY = -100, 100


def assign_server_address(server: str, interface: str, *, is_first: bool) -> str:
    """Return the name server to report for an interface. Call it in the container's namespace. Raises HostError."""
    # `podman network reload` sets up the networks again, but leaves their aliases in resolv.conf.
    if is_first and not _has_rules():
        return server
    address = ip_address(server)
    aliases = _ALIASES[address.version]
    with as_host_error(f"unable to give {server} an alias", NftError), Rtnetlink() as container:
        if (link := container.get_link(interface)) is None:
            raise HostError(f"{interface} was removed meanwhile")
        _write_rules(address)
        # A packet needs a route before NAT sees it.
        container.add_route(link.index, Route(aliases), append=True)
    return server if is_first else str(aliases[zlib.crc32(interface.encode()) % aliases.num_addresses])


def _has_rules() -> bool:
    with contextlib.suppress(NftError, OSError):
        return _TABLE.exists()
    return False


def _write_rules(server: IPv4Address | IPv6Address) -> None:
    to_alias, to_server = nf.ip_destination(str(_ALIASES[server.version])), nf.ip_destination(str(server))
    rules = _TABLE.describe()
    rules.add_chain("queries", Hook.OUTPUT, _DNAT_PRIORITY, kind=ChainType.NAT)
    rules.add_chain("sources", Hook.POSTROUTING, _SNAT_PRIORITY, kind=ChainType.NAT)
    for to_port in (nf.destination_port(protocol, _DNS_PORT) for protocol in nf.TransportProtocol):
        rules.add_rule("queries", to_alias, to_port, nf.dnat(str(server)))
        # The route to the server may lead through another interface than that to its alias.
        rules.add_rule("sources", to_server, to_port, nf.ct_has_dnat(), nf.masquerade())
    _TABLE.ensure(rules)
