"""Exemptions from the anti-spoofing filter: source addresses that a pod may use besides its assigned ones.

`allowedSources` in the configuration applies to all pods of the network. A pod's annotation is accepted only within
what `annotationSources` permits for its namespace. `args` are ignored, because Multus lets a pod's author set them.
"""

from collections.abc import Iterable
from ipaddress import IPv4Network, IPv6Network, ip_network
from typing import NamedTuple

from weave_py.cni.errors import INVALID_CONFIGURATION, CniError
from weave_py.cni.fields import POD_ANNOTATIONS, Document, invalid_field, parse_mac, quote_value, read_list, read_object

ANNOTATION = "weave.works/allowed-sources"
_ANY, _ALL_NAMESPACES = "any", "*"
# The limit of each list. The filter holds 1,024 prefixes, and a MAC address takes two.
MAX_SOURCES = 128

# A network, or a MAC address.
Source = IPv4Network | IPv6Network | bytes


class Exemption(NamedTuple):
    """A pod's additional source addresses. `any_source` turns the filter off."""

    sources: frozenset[Source] = frozenset()
    any_source: bool = False

    def merge(self, other: "Exemption") -> "Exemption":
        """Return the union of both exemptions."""
        return Exemption(self.sources | other.sources, self.any_source or other.any_source)

    def covers(self, source: Source) -> bool:
        """Whether the exemption permits this whole network or this MAC address."""
        if self.any_source or source in self.sources:
            return True
        return not isinstance(source, bytes) and any(
            source.prefixlen >= network.prefixlen and source.network_address in network
            for network in self.sources
            if not isinstance(network, bytes)
        )


def read_exemption(document: Document, namespace: str) -> Exemption:
    """Read a pod's exemption. `namespace` is its Kubernetes namespace, empty outside Kubernetes. Raises CniError."""
    declared = _parse_sources("allowedSources", read_list(document, "allowedSources", str))
    permitted, table = declared, read_object(document, "annotationSources")
    for name in table:
        # `normalize_keys` changes the case of a namespace that is named like a known field.
        if name.lower() in (_ALL_NAMESPACES, namespace):
            permitted = permitted.merge(_parse_sources("annotationSources", read_list(table, name, str)))
    text = read_object(read_object(document, "runtimeConfig"), POD_ANNOTATIONS).get(ANNOTATION, "")
    if not isinstance(text, str):
        raise invalid_field(ANNOTATION, text, "a string")
    requested = _parse_sources(ANNOTATION, text.replace(",", " ").split())
    if (requested.any_source and not permitted.any_source) or not all(map(permitted.covers, requested.sources)):
        raise CniError(
            f"annotation {ANNOTATION} {quote_value(text)} is not permitted in namespace {quote_value(namespace)}: "
            "remove it, or have an administrator add its addresses to annotationSources in the CNI configuration",
            INVALID_CONFIGURATION,
        )
    return declared.merge(requested)


def _parse_sources(name: str, texts: list[str]) -> Exemption:
    if len(texts) > MAX_SOURCES:
        raise invalid_field(name, texts, f"at most {MAX_SOURCES} sources")
    return Exemption(frozenset(_parse_addresses(name, texts)), _ANY in texts)


def _parse_addresses(name: str, texts: list[str]) -> Iterable[Source]:
    for text in texts:
        try:
            if text != _ANY:
                yield parse_mac(text) or ip_network(text)
        except ValueError:
            expected = f'an IP address, a network without host bits, a MAC address or "{_ANY}"'
            raise invalid_field(name, text, expected) from None
