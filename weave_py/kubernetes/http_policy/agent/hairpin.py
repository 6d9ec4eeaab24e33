"""Lets a proxy recognise its own pod as a client.

kube-proxy masquerades a pod that reaches itself through a Service, so that it looks like the node or like a client of a
node port. Only the node can distinguish them. For proxied ports, its table translates the source first:

    pod -> Service        kube-proxy's DNAT
    pod -> pod            SNAT to a reserved address, here
    reserved -> pod       the proxy puts the pod's own address in its place (haproxy.cfg)

Without the table, such a request is judged as one of the node.
"""

import contextlib
import logging
from collections.abc import Iterable
from socket import IPPROTO_TCP

from linux.nft import expressions as nft
from linux.nft.elements import Key, encode_key
from linux.nft.expressions import PacketField
from linux.nft.own_tables import HTTP_HAIRPIN
from linux.nft.readback import list_rules
from linux.nft.ruleset import ChainType, Description, Hook
from linux.nft.wire import NftError
from weave_py.kubernetes.http_policy.wire import ProxySpec

TABLE = HTTP_HAIRPIN.name
# RFC 3927 keeps hosts from choosing an address in 169.254.255.0/24.
RESERVED_SOURCES = {Key.IPV4: "169.254.255.80", Key.IPV6: "fd77:6561:7665:80::1"}
_FIELDS = {
    Key.IPV4: (PacketField.SOURCE4, PacketField.DESTINATION4, PacketField.DESTINATION_PORT),
    Key.IPV6: (PacketField.SOURCE6, PacketField.DESTINATION6, PacketField.DESTINATION_PORT),
}
_CHAIN, _BEFORE_KUBE_PROXY = "postrouting", 98
_OWNER_PREFIX = "weave-http "


class HairpinTable:
    """The node's table. Two processes share it during an upgrade, so its comments name the `agent` that wrote it."""

    def __init__(self, agent: str, log: logging.Logger) -> None:
        self._comment, self._log = _OWNER_PREFIX + agent, log
        self._written: set[tuple[str, int]] | None = None
        self._failure = ""

    def update_ports(self, specs: Iterable[ProxySpec]) -> None:
        """Bring the table up to date. Errors are logged."""
        ports = {(address, port) for spec in specs for address in spec.addresses for port in spec.ports}
        try:
            if ports:
                # A mere repair does not take the table back from a successor.
                owner = _read_owner() if ports == self._written else ""
                HTTP_HAIRPIN.ensure(_describe_table(ports, owner or self._comment))
            elif ports != self._written:
                HTTP_HAIRPIN.remove()
            self._written, self._failure = ports, ""
        except (NftError, OSError) as error:
            if str(error) != self._failure:
                self._log.warning("Requests of pods to their own Services may be refused: %s", error)
            self._failure = str(error)

    def release(self) -> None:
        """Remove the table, unless a successor has taken it over."""
        with contextlib.suppress(NftError, OSError):
            if _read_owner() == self._comment:
                HTTP_HAIRPIN.remove()


def _read_owner() -> str:
    return next((rule.comment for rule in list_rules(TABLE, _CHAIN) if rule.comment.startswith(_OWNER_PREFIX)), "")


def _describe_table(ports: set[tuple[str, int]], owner: str) -> Description:
    description = HTTP_HAIRPIN.describe()
    description.add_chain(_CHAIN, Hook.POSTROUTING, _BEFORE_KUBE_PROXY, kind=ChainType.NAT)
    for family, source in RESERVED_SOURCES.items():
        name, key = family.name.lower(), (family, family, Key.PORT)
        own = ((address, port) for address, port in ports if (":" in address) == (family is Key.IPV6))
        description.add_set(name, key)
        description.add_keys(name, (encode_key(key, address, address, str(port)) for address, port in own))
        description.add_rule(_CHAIN, nft.ip_source(source), nft.drop(), comment="forged source")
        to_itself = nft.protocol(IPPROTO_TCP), nft.in_set(_FIELDS[family], name)
        description.add_rule(_CHAIN, *to_itself, nft.snat(source), comment=owner)
    return description
