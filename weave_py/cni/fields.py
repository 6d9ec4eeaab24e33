"""Reads typed fields of a network configuration, and words the errors about them.

Names of fields count in any case, as in Go's decoder, which Weave Net 2.8 and the runtimes use.
"""

import json
import re
from collections.abc import Mapping
from typing import Any

from weave_py.cni.errors import INVALID_CONFIGURATION, UNSUPPORTED_FIELD, CniError

Document = Mapping[str, Any]

VALID_ATTACHMENTS = "cni.dev/valid-attachments"
POD_ANNOTATIONS = "io.kubernetes.cri.pod-annotations"
# The fields that are read or refused, in a configuration or in the result of earlier plugins.
_FIELDS = (
    *("cniVersion", "name", "type", "plugins", "bridge", "mtu", "hairpinMode", "isGateway", "ipMasq", "ipam", "dns"),
    *("subnet", "gateway", "routes", "dst", "gw", "advmss", "priority", "table", "scope"),
    *("nameservers", "domain", "search", "options", "servers", "searches"),
    *("prevResult", "runtimeConfig", "args", "cni", "ips", "ip4", "ip6", "ip", "address", "interfaces", "interface"),
    *("mac", "bandwidth", "ingressRate", "ingressBurst", "egressRate", "egressBurst", "cgroupPath"),
    *("portMappings", "ipRanges", "aliases", "deviceID", "infinibandGUID", "CNIDeviceInfoFile"),
    *("allowedSources", "annotationSources", VALID_ATTACHMENTS, "containerID", "ifname"),
)
_SPELLED = {name.lower(): name for name in _FIELDS}
_MAX_QUOTED_CHARACTERS = 200
# The three notations of Go's `net.ParseMAC`.
_MAC = re.compile(r"[0-9a-f]{2}([:-])[0-9a-f]{2}(\1[0-9a-f]{2}){4}|[0-9a-f]{4}(\.[0-9a-f]{4}){2}", re.IGNORECASE)


def fields(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    """A JSON object with known fields renamed to their usual spelling, whatever their case."""
    return {_SPELLED.get(name.lower(), name): value for name, value in pairs}


def quote_value(value: object) -> str:
    """The value as JSON, shortened for a message."""
    text = json.dumps(value)
    return text if len(text) <= _MAX_QUOTED_CHARACTERS else f"{text[:_MAX_QUOTED_CHARACTERS]}..."


def invalid(name: str, value: object, wanted: str) -> CniError:
    """The error for a malformed value."""
    text = f"error parsing network config: {name} is {quote_value(value)}, not {wanted}"
    return CniError(text, INVALID_CONFIGURATION)


def unsupported(name: str, value: object, reason: str) -> CniError:
    """The error for a field that this plugin does not implement."""
    return CniError(f"{name} {quote_value(value)} is not supported: {reason}", UNSUPPORTED_FIELD)


def read_text(document: Document, name: str) -> str:
    """A text; empty if it is absent. Like all readers here, it raises CniError."""
    value = document.get(name)
    if value is not None and not (isinstance(value, str) and value.isprintable()):
        raise invalid(name, value, "a text")
    return value or ""


def read_flag(document: Document, name: str, otherwise: bool) -> bool:
    """A boolean."""
    value = document.get(name)
    if value is not None and not isinstance(value, bool):
        raise invalid(name, value, "true or false")
    return otherwise if value is None else value


def read_number(document: Document, name: str, limit: int) -> int | None:
    """An integer from 0 to `limit`; None if it is absent."""
    value = document.get(name)
    if value is not None and not (type(value) is int and 0 <= value <= limit):
        raise invalid(name, value, f"a number from 0 to {limit}")
    return value


def read_object(document: Document, name: str) -> dict[str, Any]:
    """An object; empty if it is absent."""
    value = document.get(name)
    if value is not None and not isinstance(value, dict):
        raise invalid(name, value, "an object")
    return value or {}


def read_list(document: Document, name: str, kind: type) -> list[Any]:
    """A list of texts (`str`) or objects (`dict`); empty if it is absent."""
    value = document.get(name)
    if value is not None and not (isinstance(value, list) and all(isinstance(each, kind) for each in value)):
        raise invalid(name, value, f"a list of {'texts' if kind is str else 'objects'}")
    return value or []


def parse_mac(text: str) -> bytes | None:
    """A MAC address that an interface can have; None for other text."""
    if not _MAC.fullmatch(text):
        return None
    mac = bytes.fromhex(re.sub(r"[:.-]", "", text))
    return mac if any(mac) and not mac[0] & 1 else None
