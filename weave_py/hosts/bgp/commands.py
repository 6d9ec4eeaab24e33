"""`weave bgp-config`: prints a configuration for BIRD 2 that announces the exported routes.

Source: docs/hosts/routing.md.
"""

import contextlib
import re
import socket
import zlib
from collections.abc import Collection, Sequence
from ipaddress import IPv4Address, IPv6Address, ip_address, ip_interface
from typing import NamedTuple

from linux.netlink.rtnetlink import Rtnetlink
from weave_py.router.bridge.device import ROUTE_PROTOCOL
from weave_py.shared.arguments.fields import ExpectedError
from weave_py.shared.config.values import parse_route_table
from weave_py.shared.console.client import CliError, NoRouterError, SynopsisError, fetch_report

_BGP_PORT = 179
_MAX_AS = (1 << 32) - 2
# RFC 6793 reserves this number for speakers without four-byte AS numbers.
_AS_TRANS = 23456

_HEADER = """\
# Written by 'weave bgp-config' for BIRD 2. It announces this host's containers, and changes none of its routes.
log stderr {{ info, remote, warning, error, auth, fatal, bug }};
router id {router_id};
# With 'bird -R', peers that do not answer delay the announcements to the others for at most this many seconds.
graceful restart wait 10;
protocol device {{}}
"""
_KERNEL = """
protocol kernel weave{version} {{
    kernel table {table};
    learn;
    ipv{version} {{ import where krt_source = {protocol}; export none; }};
}}
"""
# `direct` is the default only for eBGP. Such a session stays idle unless the peer is on a subnet of the host.
_SESSION = """
protocol bgp peer{number} {{
    local as {local_as};
    neighbor {peer.address} as {peer.as_number};
    direct;
    connect delay time 1;
    graceful restart {graceful};
    ipv{peer.address.version} {{ import none; export all; next hop self; }};
}}
"""


class BgpPeer(NamedTuple):
    address: IPv4Address | IPv6Address
    as_number: int


def print_config(*, local_as: str = "", peers: Sequence[str] = (), table: str = "", router_id: str = "") -> int:
    """Run `weave bgp-config`. Raises CliError."""
    for option, value in (("--as", local_as), ("--peer", peers)):
        if not value:
            raise SynopsisError(f"missing option {option}")
    as_number, parsed = _parse_as(local_as, "--as"), _parse_peers(peers)
    table_number = _parse_table(table) or _query_table()
    identifier = _parse_router_id(router_id) if router_id else _derive_router_id(parsed)
    print(format_config(as_number, parsed, table_number, identifier, _select_on_link(parsed) or parsed), end="")
    return 0


def format_config(
    local_as: int, peers: Sequence[BgpPeer], table: int, router_id: IPv4Address, graceful: Collection[BgpPeer]
) -> str:
    """Return the configuration. Each session carries the routes of its own address family.

    A restarted BIRD announces nothing while it waits for a peer with `graceful` restart, as it would for an idle one.
    """
    parts = [_HEADER.format(router_id=router_id)]
    for version in sorted({peer.address.version for peer in peers}):
        parts.append(_KERNEL.format(version=version, table=table, protocol=ROUTE_PROTOCOL))
    for number, peer in enumerate(peers, 1):
        switch = "on" if peer in graceful else "off"
        parts.append(_SESSION.format(number=number, local_as=local_as, peer=peer, graceful=switch))
    return "".join(parts)


def _select_on_link(peers: Sequence[BgpPeer]) -> list[BgpPeer]:
    """Return the peers on a subnet of this host."""
    with Rtnetlink() as host:
        subnets = [ip_interface(cidr).network for cidr in host.list_addresses()]
    return [peer for peer in peers if any(peer.address in subnet for subnet in subnets)]


def _parse_as(text: str, option: str) -> int:
    if not re.fullmatch(r"[0-9]{1,10}", text) or not 0 < int(text) <= _MAX_AS or int(text) == _AS_TRANS:
        raise CliError(f"{option}: expected an AS number such as 64512, got {text!r}")
    return int(text)


def _parse_peers(texts: Sequence[str]) -> list[BgpPeer]:
    peers: list[BgpPeer] = []
    for text in texts:
        host, equals, as_text = text.partition("=")
        try:
            address = ip_address(host)
        except ValueError:
            address = None
        if address is None or not equals:
            raise CliError(f"--peer: expected ADDRESS=AS such as 192.168.1.1=64513, got {text!r}")
        if "%" in host or address.is_multicast or address.is_unspecified or address.is_loopback or _is_scoped(address):
            raise CliError(f"--peer: expected a router's unicast address, in IPv6 not link-local, got {text!r}")
        if any(peer.address == address for peer in peers):
            raise CliError(f"--peer: {address} is given twice: remove one")
        peers.append(BgpPeer(address, _parse_as(as_text, "--peer")))
    return peers


def _is_scoped(address: IPv4Address | IPv6Address) -> bool:
    return address.version == 6 and address.is_link_local


def _parse_table(text: str) -> int | None:
    try:
        return parse_route_table(text)
    except ExpectedError as error:
        raise CliError(f"--table: expected {error}, got {text!r}") from None


def _query_table() -> int:
    try:
        export = fetch_report().get("RouteExport")
    except NoRouterError:
        raise CliError("no router runs: give --table, with the number that --export-routes will have") from None
    if export is None:
        raise CliError("the router exports no routes: start it with --export-routes TABLE, or give --table")
    return export["Table"]


def _parse_router_id(text: str) -> IPv4Address:
    with contextlib.suppress(ValueError):
        if not (identifier := IPv4Address(text)).is_unspecified:
            return identifier
    raise CliError(f"--router-id: expected an IPv4 address such as 192.168.1.11, got {text!r}")


def _derive_router_id(peers: Sequence[BgpPeer]) -> IPv4Address:
    """Return this host's address towards a peer; for IPv6 a hash of it, as RFC 6286 allows.

    BIRD's own choice may be the address of Docker's bridge, which is the same on all hosts.
    """
    for address, _ in sorted(peers, key=lambda peer: peer.address.version):
        family = socket.AF_INET if address.version == 4 else socket.AF_INET6
        # Connecting a UDP socket selects the source address, and sends nothing.
        with contextlib.suppress(OSError), socket.socket(family, socket.SOCK_DGRAM) as probe:
            probe.connect((str(address), _BGP_PORT))
            source = ip_address(probe.getsockname()[0])
            return source if isinstance(source, IPv4Address) else IPv4Address(zlib.crc32(source.packed) or 1)
    raise CliError(f"this host has no route to {peers[0].address}: correct --peer, or give --router-id")
