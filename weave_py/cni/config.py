"""Reads the network configuration that the runtime passes on standard input.

It accepts all that Weave Net 2.8 accepts. What 2.8 refuses is refused with a text that begins like 2.8's, since
runtimes show it. Source: CNI specification 1.1, "Network configuration format".
"""

import json
from collections.abc import Mapping
from ipaddress import AddressValueError, IPv4Address, ip_address, ip_interface, ip_network
from typing import Any, NamedTuple, NoReturn

from linux.netlink.rtnetlink import Route
from weave_py.cni.errors import (
    INCOMPATIBLE,
    INVALID_CONFIGURATION,
    INVALID_VARIABLE,
    UNDECODABLE,
    UNSUPPORTED_FIELD,
    CniError,
)
from weave_py.cni.fields import (
    VALID_ATTACHMENTS,
    fields,
    invalid,
    quote_value,
    read_flag,
    read_list,
    read_number,
    read_object,
    read_text,
)

VERSIONS = ("0.1.0", "0.2.0", "0.3.0", "0.3.1", "0.4.0", "1.0.0", "1.1.0")
_OLDEST = VERSIONS[0]
_BUILT_IN = ("", "weave-ipam")
_LITERALS = ("null", "true", "false")
_REFUSED_FLAGS = {
    "isGateway": "Gateway functionality not supported: isGateway is true; remove it, the host is the gateway anyway",
    "ipMasq": "IP Masquerading functionality not supported: ipMasq is true; remove it, the router sets up NAT itself",
}
_MAX_U8, _MAX_U16, _MAX_U32 = 0xFF, 0xFFFF, 0xFFFFFFFF
_MAX_DEPTH = 64


class Network(NamedTuple):
    """A validated configuration. `mtu` in octets, None for the bridge's; `static`, `static6`: requested addresses."""

    version: str
    name: str
    bridge: str
    mtu: int | None
    hairpin: bool
    subnet: str
    gateway: IPv4Address | None
    routes: tuple[Route, ...]
    static: str
    static6: str
    dns: Mapping[str, Any]
    delegate: str
    previous: Mapping[str, Any] | None
    valid: frozenset[tuple[str, str]] | None = None


def version_of(configuration: bytes) -> tuple[str, dict[str, Any]]:
    """The version to answer in, and the whole document. Raises CniError."""
    try:
        document = json.loads(configuration, object_pairs_hook=fields, parse_constant=_refuse_constant)
        _check_depth(document)
    except (ValueError, RecursionError) as error:
        text = f"decoding version from network config: {_complaint(configuration, error)}"
        raise CniError(text, UNDECODABLE) from error
    if not isinstance(document, dict):
        raise CniError("decoding version from network config: it is no JSON object", UNDECODABLE)
    version = document.get("cniVersion") or _OLDEST
    if version not in VERSIONS:
        supported = " ".join(f'"{each}"' for each in VERSIONS)
        details = f"config is {quote_value(version)}, plugin supports [{supported}]"
        raise CniError("incompatible CNI versions", INCOMPATIBLE, details)
    return version, document


def parse(version: str, document: Mapping[str, Any], arguments: str, bridge: str) -> Network:
    """Validate the document. `arguments`: the values of CNI_ARGS; `bridge`: the default bridge. Raises CniError."""
    for name, refusal in _REFUSED_FLAGS.items():
        if read_flag(document, name, False):
            raise CniError(refusal, UNSUPPORTED_FIELD)
    ipam = read_object(document, "ipam")
    mtu = document.get("mtu") or 0
    if type(mtu) is not int or mtu < 0:
        raise invalid("mtu", mtu, "a number of octets")
    kind = read_text(ipam, "type")
    static, static6 = _read_static(document, arguments)
    return Network(
        version=version,
        name=read_text(document, "name"),
        bridge=read_text(document, "bridge") or bridge,
        mtu=mtu or None,
        hairpin=read_flag(document, "hairpinMode", True),
        subnet=_read_subnet(ipam),
        gateway=_address(ipam, "gateway"),
        routes=tuple(_route(each) for each in read_list(ipam, "routes", dict)),
        static=static,
        static6=static6,
        dns=_read_dns(document),
        delegate="" if kind in _BUILT_IN else kind,
        previous=read_object(document, "prevResult") or None,
        valid=_attachments(document),
    )


def select_ipam_fields(document: Mapping[str, Any]) -> dict[str, Any]:
    """The fields for `weave-ipam`, which gets its caller's whole configuration, with that plugin's `ipMasq`."""
    own = ("name", "ipam", "runtimeConfig", "args", "prevResult", VALID_ATTACHMENTS)
    return {name: document[name] for name in own if name in document}


def cni_arguments(text: str) -> dict[str, str]:
    """The values of CNI_ARGS by name: KEY=VALUE;KEY=VALUE, in any order."""
    return {name: value for name, equals, value in (each.partition("=") for each in text.split(";")) if equals}


# --- parts ---


def _refuse_constant(name: str) -> NoReturn:
    raise ValueError(f"{name} is no JSON value")


def _check_depth(document: object) -> None:
    """Refuse what could be decoded, but would be too deep to quote in an error or to pass on. Raises ValueError."""
    level = [document]
    for _ in range(_MAX_DEPTH):
        level = [
            value
            for each in level
            if isinstance(each, dict | list)
            for value in (each.values() if isinstance(each, dict) else each)
        ]
        if not level:
            return
    raise ValueError(f"it is nested more than {_MAX_DEPTH} deep")


def _read_subnet(ipam: Mapping[str, Any]) -> str:
    text = read_text(ipam, "subnet")
    try:
        if text:
            ip_network(text, strict=False)
    except ValueError:
        raise invalid("subnet", text, "a network") from None
    return text


def _address(document: Mapping[str, Any], name: str) -> IPv4Address | None:
    text = read_text(document, name)
    try:
        return IPv4Address(text) if text else None
    except AddressValueError:
        raise invalid(name, text, "an IPv4 address") from None


def _route(value: Mapping[str, Any]) -> Route:
    text = read_text(value, "dst")
    try:
        destination = ip_network(text, strict=False)
    except ValueError:
        raise invalid("dst", text, "a network") from None
    gateway = read_text(value, "gw")
    try:
        way = ip_address(gateway) if gateway else None
        if way is not None and way.version != destination.version:
            raise ValueError
    except ValueError:
        raise invalid("gw", gateway, f"an IPv{destination.version} address") from None
    return Route(
        destination,
        way,
        mtu=read_number(value, "mtu", _MAX_U16),
        advmss=read_number(value, "advmss", _MAX_U16),
        priority=read_number(value, "priority", _MAX_U32),
        table=read_number(value, "table", _MAX_U32),
        scope=read_number(value, "scope", _MAX_U8),
    )


def _read_static(document: Mapping[str, Any], arguments: str) -> tuple[str, str]:
    """The requested IPv4 and IPv6 address, if any: from the capability `ips`, from `args`, or from CNI_ARGS."""
    configured = read_list(read_object(document, "runtimeConfig"), "ips", str)
    configured = configured or read_list(read_object(read_object(document, "args"), "cni"), "ips", str)
    found: dict[int, str] = {}
    for text in configured or filter(None, cni_arguments(arguments).get("IP", "").split(",")):
        try:
            version = ip_interface(text).version
        except ValueError:
            if configured:
                raise invalid("ips", text, "an address") from None
            raise CniError(f"invalid CNI_ARGS: IP is {quote_value(text)}, not an address", INVALID_VARIABLE) from None
        if version in found:
            refusal = f"more than one IPv{version} address was asked for: an interface gets one"
            raise CniError(refusal, INVALID_CONFIGURATION)
        found[version] = text
    return found.get(4, ""), found.get(6, "")


def _read_dns(document: Mapping[str, Any]) -> dict[str, Any]:
    """The field `dns`, with the values of the capability `dns` in place of its own."""
    runtime = read_object(read_object(document, "runtimeConfig"), "dns")
    dns = dict(read_object(document, "dns"))
    read_text(dns, "domain")
    for name, capability in (("nameservers", "servers"), ("search", "searches"), ("options", "options")):
        if values := read_list(runtime, capability, str) or read_list(dns, name, str):
            dns[name] = values
    return dns


def _attachments(document: Mapping[str, Any]) -> frozenset[tuple[str, str]] | None:
    if VALID_ATTACHMENTS not in document:
        return None
    listed = read_list(document, VALID_ATTACHMENTS, dict)
    return frozenset((read_text(each, "containerID"), read_text(each, "ifname")) for each in listed)


def _complaint(configuration: bytes, error: Exception) -> str:
    """The position of a JSON error; for an error at the beginning in the words of Go's decoder."""
    text = configuration.decode(errors="replace").lstrip()
    if not text:
        return "unexpected end of JSON input"
    for literal in _LITERALS:
        if text[0] == literal[0]:
            for have, want in zip(text, literal, strict=False):
                if have != want:
                    return f"invalid character '{have}' in literal {literal} (expecting '{want}')"
    if text[0] not in '{["-0123456789':
        return f"invalid character '{text[0]}' looking for beginning of value"
    return str(error)
