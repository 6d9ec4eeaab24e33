"""Derives a container's DNS names in the mesh from the engine's description of it. Sans-IO.

These are its name, its host name, and its aliases on the mesh's networks, to which Compose adds service names. The
container's name and all names without a dot get the mesh's domain appended. Names that the engine generated from the
container ID, names in other domains, and invalid DNS names are left out.
"""

from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

# The limit for one container on one network, because every host of the mesh stores each name.
MAX_NAMES = 256
_MAX_LABEL_BYTES, _MAX_NAME_BYTES = 63, 254


class ContainerRecord(NamedTuple):
    """A fully qualified domain name with a trailing dot, and its address."""

    hostname: str
    address: str


def derive_records(
    container: Mapping[str, Any], domain: str, on_mesh: Callable[[str], bool], attached: Sequence[str] = ()
) -> frozenset[ContainerRecord]:
    """Derive the records of a running container. `container` is the response to `GET /containers/ID/json`.

    `domain` ends with a dot. `on_mesh` tests whether the endpoint with an ID is on the mesh's bridge. `attached` has
    the container's mesh addresses that the engine does not know.
    """
    return frozenset(
        ContainerRecord(hostname, address)
        for address, candidates in _list_candidates(container, domain, on_mesh, attached)
        for hostname in _choose_names(candidates, domain)
    )


def find_omitted_names(
    container: Mapping[str, Any], domain: str, on_mesh: Callable[[str], bool], attached: Sequence[str] = ()
) -> list[str]:
    """List the names that the user gave and that `derive_records` leaves out."""
    omitted: list[str] = []
    for _, candidates in _list_candidates(container, domain, on_mesh, attached):
        chosen = set(_choose_names(candidates, domain))
        # Compose repeats the container's name, which may contain dots, as an alias.
        omitted += [
            text for text in candidates if chosen.isdisjoint((_qualify_name(text, domain), f"{text.lower()}.{domain}"))
        ]
    return list(dict.fromkeys(omitted))


def derive_primary_name(container: Mapping[str, Any], domain: str) -> str:
    """Return the qualified host name, which reverse lookups give if the container has a record for it."""
    return _qualify_name(_read_host_name(container), domain)


def _read_host_name(container: Mapping[str, Any]) -> str:
    config = container.get("Config") or {}
    hostname, domainname = str(config.get("Hostname") or ""), str(config.get("Domainname") or "")
    return f"{hostname}.{domainname}" if hostname and domainname else hostname


def _list_candidates(
    container: Mapping[str, Any], domain: str, on_mesh: Callable[[str], bool], attached: Sequence[str]
) -> list[tuple[str, list[str]]]:
    """List each of the container's mesh addresses with the names that the user gave it."""
    ident = str(container.get("Id") or "")
    # A container's name may contain dots, which do not denote a domain.
    name = str(container.get("Name") or "").removeprefix("/").rstrip(".").lower()
    base_names = [name if not name or name.endswith(f".{domain.rstrip('.')}") else f"{name}.{domain}"]
    base_names.append(_read_host_name(container))
    names_by_address: list[tuple[str, Sequence[Any]]] = [(address, base_names) for address in attached]
    for endpoint in ((container.get("NetworkSettings") or {}).get("Networks") or {}).values():
        if endpoint.get("IPAddress") and on_mesh(str(endpoint.get("EndpointID") or "")):
            addresses = filter(None, (endpoint["IPAddress"], endpoint.get("GlobalIPv6Address")))
            names_by_address += [
                (str(address), (*base_names, *(endpoint.get("Aliases") or ()))) for address in addresses
            ]
    return [
        (address, [text for text in map(str, candidates) if text and not _is_generated(text, ident)])
        for address, candidates in names_by_address
    ]


def _choose_names(candidates: Sequence[str], domain: str) -> list[str]:
    """Qualify the names, and keep the first `MAX_NAMES` that are valid and within the domain."""
    names = (_qualify_name(text, domain) for text in candidates)
    return list(dict.fromkeys(filter(_is_valid, names)))[:MAX_NAMES]


def _is_valid(name: str) -> bool:
    """Whether a qualified name fits a DNS message and is accepted by peers (RFC 1035 §2.3.4)."""
    if not name.isprintable() or len(name.encode()) > _MAX_NAME_BYTES:
        return False
    return all(0 < len(label) <= _MAX_LABEL_BYTES for label in name.encode().removesuffix(b".").split(b"."))


def _qualify_name(text: str, domain: str) -> str:
    """Qualify a name with the domain; empty if it belongs to another domain."""
    name = text.rstrip(".").lower()
    if not name:
        return ""
    if "." not in name:
        return f"{name}.{domain}"
    return f"{name}." if f"{name}.".endswith(f".{domain}") else ""


def _is_generated(text: str, ident: str) -> bool:
    """Whether the engine generated the name from the container ID, because the user gave none."""
    return len(text) >= 12 and ident.startswith(text)
