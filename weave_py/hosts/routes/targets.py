"""Parses the *targets* that a gateway can offer: a network, a DNS domain, or the word `exit`. Sans-IO.

A target is identified by its canonical text.
"""

import re
from functools import lru_cache
from ipaddress import IPv4Network, IPv6Network, ip_address, ip_network

from linux.errors import HostError
from mesh.base.text import quoted
from weave_py.shared.config.values import DOMAIN_PATTERN

Prefix = IPv4Network | IPv6Network
EXIT = "exit"
# The next hop of a network for which the host's own routes apply.
OWN_ROUTES = "own"
MAX_TARGETS_PER_HOST = 64
DEFAULT_ROUTES: dict[int, Prefix] = {4: IPv4Network("0.0.0.0/0"), 6: IPv6Network("::/0")}
# A shorter prefix is a part of a default route, which needs the guard of an exit.
MIN_PREFIX_BITS = 8
_UNROUTABLE = tuple(map(ip_network, ("0.0.0.0/8", "127.0.0.0/8", "169.254.0.0/16", "224.0.0.0/3")))
_UNROUTABLE += tuple(map(ip_network, ("::/8", "fe80::/10", "ff00::/8")))


class RouteError(HostError):
    """A request about routes is invalid. The message is one line for people."""


def parse_target(text: str) -> str:
    """Return the canonical text of a target. An address stands for a network of its own. Raises RouteError."""
    if re.fullmatch(DOMAIN_PATTERN, domain := text.lower().removesuffix(".")):
        return domain
    try:
        prefix = ip_network(text, strict=False)
    except ValueError:
        raise RouteError(
            f"invalid route {quoted(text)}: give a network such as 192.168.7.0/24, a DNS domain, or {EXIT}"
        ) from None
    if "%" in text or any(prefix.overlaps(other) for other in _UNROUTABLE) or prefix.prefixlen < MIN_PREFIX_BITS:
        remedy = f"for the whole Internet, give {EXIT}" if prefix.prefixlen < MIN_PREFIX_BITS else "give the site's own"
        raise RouteError(f"the network {quoted(text)} cannot be routed: {remedy}")
    if ip_address(text.partition("/")[0]) != prefix.network_address:
        raise RouteError(f"{text} is an address within a network: give {prefix}, or leave out the length for one host")
    return str(prefix)


@lru_cache(maxsize=1 << 14)
def is_target(text: str) -> bool:
    """Return whether a text is the canonical one of a target."""
    try:
        return parse_target(text) == text
    except RouteError:
        return False


@lru_cache(maxsize=1 << 14)
def get_prefix(target: str) -> Prefix | None:
    """Return the network of a valid target, or None for another kind."""
    return ip_network(target) if "/" in target else None


def is_domain(target: str) -> bool:
    return target != EXIT and "/" not in target


def is_within(target: str, other: str) -> bool:
    """Return whether a network or a domain is equal to another target, or a part of it."""
    inner, outer = get_prefix(target), get_prefix(other)
    if inner is None or outer is None:
        return inner is outer and f".{target}".endswith(f".{other}")
    return inner.prefixlen >= outer.prefixlen and inner.network_address in outer


# Each change of one route repeats the following two questions for all others.
@lru_cache(maxsize=1 << 14)
def find_container(target: str, others: frozenset[str]) -> str:
    """Return the narrowest of other targets within which a target is, or ""."""
    containers = [other for other in others if is_within(target, other)]
    return next((each for each in containers if all(is_within(each, other) for other in containers)), "")


@lru_cache(maxsize=1 << 14)
def find_overlap(target: str, own: tuple[str, ...]) -> str:
    """Return the one of the mesh's networks and domains whose addresses or names a target would take, or ""."""
    # The mesh answers for its own domain first, so a parent domain is harmless.
    overlaps = (each for each in own if is_within(target, each) or (get_prefix(target) and is_within(each, target)))
    return next(overlaps, "")
