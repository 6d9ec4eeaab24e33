"""Names of a Docker container in the mesh, from the engine's description.

These are its name, its host name, and its aliases on the mesh's networks; compose adds the names of services to the
aliases. The container's name, and all names without a dot, belong to the domain. Identifiers that the engine made up
are left out, and so are names of other domains and texts that are no valid DNS names.
"""

from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

# Of one container on one network; every host of the mesh stores each name.
MOST_NAMES = 256
_MAX_LABEL_BYTES, _MAX_NAME_BYTES = 63, 254


class Name(NamedTuple):
    """A fully qualified name with a dot at its end, and its address."""

    hostname: str
    address: str


def container_names(
    container: Mapping[str, Any], domain: str, on_mesh: Callable[[str], bool], attached: Sequence[str] = ()
) -> frozenset[Name]:
    """The names of a running container; `container` is the answer of `GET /containers/ID/json`.

    `domain` ends with a dot. `on_mesh` tells whether an endpoint, given by its identifier, is on the mesh's bridge.
    `attached` are addresses that the engine does not know.
    """
    return frozenset(
        Name(hostname, address)
        for address, texts in _list_texts(container, domain, on_mesh, attached)
        for hostname in _choose_names(texts, domain)
    )


def find_omitted_names(
    container: Mapping[str, Any], domain: str, on_mesh: Callable[[str], bool], attached: Sequence[str] = ()
) -> list[str]:
    """The names that the user gave and `container_names` leaves out."""
    omitted: list[str] = []
    for _, texts in _list_texts(container, domain, on_mesh, attached):
        chosen = set(_choose_names(texts, domain))
        # Compose repeats the container's name, which may contain dots, as an alias.
        omitted += [text for text in texts if chosen.isdisjoint((_qualified(text, domain), f"{text.lower()}.{domain}"))]
    return list(dict.fromkeys(omitted))


def _list_texts(
    container: Mapping[str, Any], domain: str, on_mesh: Callable[[str], bool], attached: Sequence[str]
) -> list[tuple[str, list[str]]]:
    """Each address of the container in the mesh, with the names that the user gave it."""
    ident = str(container.get("Id") or "")
    config = container.get("Config") or {}
    # Names of containers may contain dots, but no domain.
    name = str(container.get("Name") or "").removeprefix("/").rstrip(".").lower()
    own = [name if not name or name.endswith(f".{domain.rstrip('.')}") else f"{name}.{domain}"]
    hostname, own_domain = str(config.get("Hostname") or ""), str(config.get("Domainname") or "")
    own.append(f"{hostname}.{own_domain}" if hostname and own_domain else hostname)
    called: list[tuple[str, Sequence[Any]]] = [(address, own) for address in attached]
    for endpoint in ((container.get("NetworkSettings") or {}).get("Networks") or {}).values():
        if endpoint.get("IPAddress") and on_mesh(str(endpoint.get("EndpointID") or "")):
            addresses = filter(None, (endpoint["IPAddress"], endpoint.get("GlobalIPv6Address")))
            called += [(str(address), (*own, *(endpoint.get("Aliases") or ()))) for address in addresses]
    return [
        (address, [text for text in map(str, texts) if text and not _is_identifier(text, ident)])
        for address, texts in called
    ]


def _choose_names(texts: Sequence[str], domain: str) -> list[str]:
    """The first valid names within the domain."""
    names = (_qualified(text, domain) for text in texts)
    return list(dict.fromkeys(filter(_is_valid, names)))[:MOST_NAMES]


def _is_valid(name: str) -> bool:
    """Whether a qualified name fits a DNS message and is accepted by peers (RFC 1035 §2.3.4)."""
    if not name.isprintable() or len(name.encode()) > _MAX_NAME_BYTES:
        return False
    return all(0 < len(label) <= _MAX_LABEL_BYTES for label in name.encode().removesuffix(b".").split(b"."))


def _qualified(text: str, domain: str) -> str:
    """The name within the domain; nothing if it belongs to another domain."""
    name = text.rstrip(".").lower()
    if not name:
        return ""
    if "." not in name:
        return f"{name}.{domain}"
    return f"{name}." if f"{name}.".endswith(f".{domain}") else ""


def _is_identifier(text: str, ident: str) -> bool:
    """Whether the engine made the name from the container's identifier, because the user gave none."""
    return len(text) >= 12 and ident.startswith(text)
