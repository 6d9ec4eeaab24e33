"""Reads the annotations `weave.works/…` of a pod, which the runtime passes with the capability `POD_ANNOTATIONS`.

Whoever may create a pod can set them, so they are untrusted. This module checks their form; `placement` and
`exemptions` check what they may request. Every error is one line with the annotation and a remedy, which the kubelet
shows as an Event of the pod. Unknown keys are no error, since pods had them before the plugin read any. Sans-IO.
"""

from collections.abc import Callable, Mapping
from ipaddress import IPv4Address, IPv4Network, IPv6Address, IPv6Network, ip_address, ip_network
from typing import NamedTuple

from weave_py.router.cni.errors import INVALID_CONFIGURATION, CniError
from weave_py.router.cni.fields import POD_ANNOTATIONS, Document, invalid_field, parse_mac, quote_value, read_object

_DOMAIN = "weave.works"
IP, SUBNET, MAC, ALLOWED_SOURCES = (f"{_DOMAIN}/{name}" for name in ("ip", "subnet", "mac", "allowed-sources"))
# The router reads this annotation from the API server.
DNS_NAMES = f"{_DOMAIN}/dns-names"
KNOWN_KEYS = (IP, SUBNET, MAC, ALLOWED_SOURCES, DNS_NAMES)
_KNOWN_NAMES = frozenset(key.partition("/")[2] for key in KNOWN_KEYS)
BANDWIDTH = {direction: f"kubernetes.io/{direction}-bandwidth" for direction in ("ingress", "egress")}
# How similar a prefix must be to ours to count as a misspelling. "weaveworks" does, "flux.weave.works" does not.
_MISSPELT_RATIO = 0.85


class Annotations(NamedTuple):
    """What a pod requests: at most one address and subnet of each family."""

    texts: Mapping[str, str]  # the values as written
    addresses: tuple[IPv4Address | IPv6Address, ...] = ()
    subnets: tuple[IPv4Network | IPv6Network, ...] = ()
    mac: bytes | None = None

    def refuse(self, key: str, reason: str, code: int = INVALID_CONFIGURATION) -> CniError:
        """Build the error for an annotation. `reason` continues the sentence, and ends with the remedy."""
        return CniError(f"annotation {key} {quote_value(self.texts[key])} {reason}", code)


NO_ANNOTATIONS = Annotations({})


def read_annotations(document: Document) -> Annotations:
    """Read and parse a pod's annotations. Raises CniError."""
    texts = {}
    for key, text in read_object(read_object(document, "runtimeConfig"), POD_ANNOTATIONS).items():
        if key in KNOWN_KEYS or key in BANDWIDTH.values():
            if not isinstance(text, str):
                raise invalid_field(key, text, "a string")
            texts[key] = text
    unparsed = Annotations(texts)
    mac = parse_mac(texts.get(MAC, "").strip())
    if MAC in texts and mac is None:
        raise unparsed.refuse(MAC, "is not a unicast MAC address: write it like 02:00:00:00:00:05")
    addresses = _parse_families(unparsed, IP, ip_address, "an IP address: write it like 10.45.9.5, without a prefix")
    subnets = _parse_families(unparsed, SUBNET, ip_network, "a network: write it like 10.45.9.0/24, without host bits")
    return Annotations(texts, addresses, subnets, mac)


def split_list(text: str) -> list[str]:
    """Split a value at commas and white space."""
    return text.replace(",", " ").split()


def _parse_families[T: (IPv4Address | IPv6Address, IPv4Network | IPv6Network)](
    annotations: Annotations, key: str, parse: Callable[[str], T], expected: str
) -> tuple[T, ...]:
    text = annotations.texts.get(key)
    if text is None:
        return ()
    try:
        values = tuple(map(parse, split_list(text)))
    except ValueError:
        values = ()
    if not values or "%" in text:
        raise annotations.refuse(key, f"is not {expected}")
    if len({value.version for value in values}) < len(values):
        raise annotations.refuse(key, "has several values of one IP family: keep one")
    return values


def suggest_key(key: str) -> str:
    """Return the remedy for an unknown key that is in our prefix or resembles one of ours; empty for any other."""
    prefix, _, name = key.lower().rpartition("/")
    if prefix != _DOMAIN and (name not in _KNOWN_NAMES or len(prefix) > 2 * len(_DOMAIN)):
        return ""
    # Imported late, because hardly any pod gets here.
    import difflib

    if difflib.SequenceMatcher(None, prefix, _DOMAIN).ratio() < _MISSPELT_RATIO:
        return ""
    similar = difflib.get_close_matches(name, _KNOWN_NAMES, n=1, cutoff=0.4)
    return f"write {_DOMAIN}/{similar[0]}" if similar else f"use one of {', '.join(KNOWN_KEYS)}"
