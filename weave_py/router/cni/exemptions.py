"""Exemptions from the anti-spoofing filter: source addresses that a pod may use besides its assigned ones. Sans-IO.

`allowedSources` in the configuration applies to all pods of the network. A pod's annotation is accepted only within
what `annotationSources` permits for its namespace. `args` are ignored, because Multus lets a pod's author set them.
"""

import re
from functools import lru_cache
from ipaddress import IPv4Network, IPv6Network, ip_network
from typing import NamedTuple

from weave_py.router.cni.annotations import ALLOWED_SOURCES, Annotations, split_list
from weave_py.router.cni.fields import Document, invalid_field, parse_mac, quote_value, read_list, read_object

ALL_NAMESPACES = "*"
_ANY = "any"
# The limit of each list. The filter holds 1,024 prefixes, and a MAC address takes two.
MAX_SOURCES = 128
_NAMESPACE = re.compile(r"\*|[a-z0-9-]+")
_EXPECTED = f'an IP address, a network without host bits, a MAC address or "{_ANY}"'

# A network, or a MAC address.
Source = IPv4Network | IPv6Network | bytes


class Exemption(NamedTuple):
    """A pod's additional source addresses."""

    sources: frozenset[Source] = frozenset()
    any_source: bool = False  # turns the filter off

    def merge(self, other: Exemption) -> Exemption:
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


def read_exemption(document: Document, namespace: str, annotations: Annotations) -> Exemption:
    """Read a pod's exemption. `namespace` is its Kubernetes namespace, empty outside Kubernetes. Raises CniError."""
    permitted = declared = _read_sources("allowedSources", read_list(document, "allowedSources", str))
    for name, entry in read_source_table(document, "annotationSources").items():
        if name in (ALL_NAMESPACES, namespace):
            permitted = permitted.merge(entry)
    try:
        requested = _parse_sources(tuple(split_list(annotations.texts.get(ALLOWED_SOURCES, ""))))
    except ValueError:
        reason = f"is invalid: list at most {MAX_SOURCES} sources, each {_EXPECTED}"
        raise annotations.refuse(ALLOWED_SOURCES, reason) from None
    if (requested.any_source and not permitted.any_source) or not all(map(permitted.covers, requested.sources)):
        raise annotations.refuse(
            ALLOWED_SOURCES,
            f"is not permitted in namespace {quote_value(namespace)}: remove it, or have an administrator add its "
            "addresses to annotationSources (a value of the Helm chart, and a key of the CNI configuration)",
        )
    return declared.merge(requested)


def read_source_table(document: Document, key: str) -> dict[str, Exemption]:
    """Read an object that lists addresses for each namespace. Raises CniError."""
    table, entries = read_object(document, key), {}
    for name in table:
        # `normalize_keys` changes the case of a namespace that is named like a known field.
        if not _NAMESPACE.fullmatch(name.lower()):
            raise invalid_field(f"a key of {key}", name, f'a namespace or "{ALL_NAMESPACES}"')
        entries[name.lower()] = _read_sources(key, read_list(table, name, str))
    return entries


def _read_sources(key: str, texts: list[str]) -> Exemption:
    try:
        return _parse_sources(tuple(texts))
    except ValueError as error:
        too_many = len(texts) > MAX_SOURCES
        raise invalid_field(key, error.args[0], f"at most {MAX_SOURCES} sources" if too_many else _EXPECTED) from None


@lru_cache(maxsize=256)
def _parse_sources(texts: tuple[str, ...]) -> Exemption:
    """Parse a list; cached, since every ADD has the same ones. Raises ValueError with the invalid value."""
    if len(texts) > MAX_SOURCES:
        raise ValueError(texts)
    sources: set[Source] = set()
    for text in texts:
        try:
            if text != _ANY:
                sources.add(parse_mac(text) or ip_network(text))
        except ValueError:
            raise ValueError(text) from None
    return Exemption(frozenset(sources), _ANY in texts)
