"""Parses the JSON arguments of the engine's calls to the plugin. All functions raise PluginError. Sans-IO."""

import json
import re
from collections.abc import Mapping
from ipaddress import IPv4Address, IPv4Interface, IPv6Address

from weave_py.hosts.docker.errors import PluginError
from weave_py.hosts.docker.interfaces import Document
from weave_py.hosts.docker.options import escape_text

# The longest argument is a path.
_MAX_CHARACTERS = 4096
_UNICAST_MAC = re.compile(r"[0-9a-f][02468ace](:[0-9a-f]{2}){5}", re.IGNORECASE)


def decode_call(body: bytes) -> Document:
    """Decode the arguments of a call; empty if the call has no body."""
    if not body:
        return {}
    try:
        document = json.loads(body)
    except (ValueError, RecursionError) as error:
        raise PluginError("the call's body is not JSON") from error
    if not isinstance(document, dict):
        raise PluginError("the call's body is not a JSON object")
    return document


def read_text(document: Document, name: str) -> str:
    """Read a printable string; empty if it is missing."""
    value = document.get(name) or ""
    if not isinstance(value, str) or len(value) > _MAX_CHARACTERS or not value.isprintable():
        raise PluginError(f"{name} is not a printable string")
    return value


def read_object(document: Document, name: str) -> Document:
    """Read a JSON object; empty if it is missing."""
    value = document.get(name)
    return value if isinstance(value, Mapping) else {}


def read_objects(document: Document, name: str) -> list[Document]:
    """Read the objects of a JSON array, and skip its other entries."""
    rows = document.get(name)
    return [row for row in rows if isinstance(row, Mapping)] if isinstance(rows, list) else []


def read_mac(document: Document, name: str) -> str:
    """Read a unicast MAC address other than all zeros; empty if it is missing."""
    mac = read_text(document, name)
    if mac and not (_UNICAST_MAC.fullmatch(mac) and mac.strip("0:")):
        raise PluginError(
            f"--mac-address {escape_text(mac)} is invalid: give a unicast address as in 02:42:ac:11:00:07"
        )
    return mac


def read_cidr(document: Document, name: str) -> IPv4Interface | None:
    """Read an IPv4 address with its prefix length; None if it is missing."""
    text = read_text(document, name)
    try:
        return IPv4Interface(text) if text else None
    except ValueError as error:
        raise PluginError(f"{escape_text(text)} is not an IPv4 address") from error


def parse_address(text: str) -> IPv4Address:
    try:
        return IPv4Address(text)
    except ValueError as error:
        raise PluginError(f"{escape_text(text)} is not an IPv4 address") from error


def parse_address6(text: str) -> IPv6Address:
    try:
        return IPv6Address(text)
    except ValueError as error:
        raise PluginError(f"{escape_text(text)} is not an IPv6 address") from error
