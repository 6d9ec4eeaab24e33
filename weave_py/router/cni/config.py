"""Parses the network configuration that the runtime passes on standard input. Sans-IO.

Everything that Weave Net 2.8 accepts is accepted. Where 2.8 refuses a configuration, our message begins like its
message, because runtimes show it to users. Source: CNI specification 1.1, "Network configuration format".
"""

import json
from collections.abc import Mapping
from ipaddress import AddressValueError, IPv4Address, ip_address, ip_interface, ip_network
from typing import Any, NamedTuple, NoReturn

from linux.netlink.rtnetlink import Route
from weave_py.router.bridge.ports.pod_port import format_pod_name
from weave_py.router.cni import errors, fields

VERSIONS = ("0.1.0", "0.2.0", "0.3.0", "0.3.1", "0.4.0", "1.0.0", "1.1.0")
_DEFAULT_VERSION = VERSIONS[0]
_OWN_IPAM_TYPES = ("", "weave-ipam")
_LITERALS = ("null", "true", "false")
_REFUSED_FLAGS = {
    "isGateway": "Gateway functionality not supported: isGateway is true; remove it, the host is the gateway anyway",
    "ipMasq": "IP Masquerading functionality not supported: ipMasq is true; remove it, the router sets up NAT itself",
}
_MAX_U8, _MAX_U16, _MAX_U32 = 0xFF, 0xFFFF, 0xFFFFFFFF
_MAX_DEPTH = 64


class NetworkConfig(NamedTuple):
    """A validated network configuration."""

    version: str
    name: str
    bridge: str
    mtu: int | None  # in bytes, or None for the bridge's MTU
    hairpin: bool
    subnet: str
    gateway: IPv4Address | None
    routes: tuple[Route, ...]
    requested_ipv4: str
    requested_ipv6: str
    dns: Mapping[str, Any]
    delegate: str  # the type of another IPAM plugin; empty for the router's own IPAM
    prev_result: Mapping[str, Any] | None
    valid_attachments: frozenset[tuple[str, str]] | None = None


def decode_config(configuration: bytes) -> tuple[str, dict[str, Any]]:
    """Decode the JSON. Returns its CNI version, which the result must have too, and the document. Raises CniError."""
    try:
        document = json.loads(configuration, object_pairs_hook=fields.normalize_keys, parse_constant=_refuse_constant)
        _check_depth(document)
    except (ValueError, RecursionError) as error:
        text = f"decoding version from network config: {_describe_json_error(configuration, error)}"
        raise errors.CniError(text, errors.DECODING_FAILURE) from error
    if not isinstance(document, dict):
        raise errors.CniError("decoding version from network config: it is no JSON object", errors.DECODING_FAILURE)
    version = document.get("cniVersion") or _DEFAULT_VERSION
    if version not in VERSIONS:
        supported = " ".join(f'"{known}"' for known in VERSIONS)
        details = f"config is {fields.quote_value(version)}, plugin supports [{supported}]"
        raise errors.CniError("incompatible CNI versions", errors.INCOMPATIBLE_VERSION, details)
    return version, document


def parse_config(version: str, document: Mapping[str, Any], arguments: str, bridge: str) -> NetworkConfig:
    """Validate the document. `arguments` is CNI_ARGS, and `bridge` the default bridge. Raises CniError."""
    for name, refusal in _REFUSED_FLAGS.items():
        if fields.read_flag(document, name, False):
            raise errors.CniError(refusal, errors.UNSUPPORTED_FIELD)
    ipam = fields.read_object(document, "ipam")
    mtu = document.get("mtu") or 0
    if type(mtu) is not int or mtu < 0:
        raise fields.invalid_field("mtu", mtu, "a number of bytes")
    ipam_type = fields.read_text(ipam, "type")
    requested_ipv4, requested_ipv6 = _read_requested_addresses(document, arguments)
    return NetworkConfig(
        version=version,
        name=fields.read_text(document, "name"),
        bridge=fields.read_text(document, "bridge") or bridge,
        mtu=mtu or None,
        hairpin=fields.read_flag(document, "hairpinMode", True),
        subnet=_read_subnet(ipam),
        gateway=_read_address(ipam, "gateway"),
        routes=tuple(_parse_route(route) for route in fields.read_list(ipam, "routes", dict)),
        requested_ipv4=requested_ipv4,
        requested_ipv6=requested_ipv6,
        dns=_read_dns(document),
        delegate="" if ipam_type in _OWN_IPAM_TYPES else ipam_type,
        prev_result=fields.read_object(document, "prevResult") or None,
        valid_attachments=_read_valid_attachments(document),
    )


def select_ipam_fields(document: Mapping[str, Any]) -> dict[str, Any]:
    """Select the fields for `weave-ipam`, which gets the whole configuration of its caller, including `ipMasq`."""
    names = ("name", "ipam", "runtimeConfig", "args", "prevResult", fields.VALID_ATTACHMENTS)
    return {name: document[name] for name in names if name in document}


def parse_cni_args(text: str) -> dict[str, str]:
    """Parse CNI_ARGS, which has the form KEY=VALUE;KEY=VALUE."""
    return {name: value for name, equals, value in (pair.partition("=") for pair in text.split(";")) if equals}


def read_pod_name(arguments: str) -> str:
    """Read NAMESPACE/NAME from CNI_ARGS; empty for a container that is not a Kubernetes pod."""
    cni_args = parse_cni_args(arguments)
    return format_pod_name(cni_args.get("K8S_POD_NAMESPACE", ""), cni_args.get("K8S_POD_NAME", ""))


def _refuse_constant(name: str) -> NoReturn:
    raise ValueError(f"{name} is not a JSON value")


def _check_depth(document: object) -> None:
    """Refuse a document that is nested too deeply to be encoded again, for an error or a result. Raises ValueError."""
    level = [document]
    for _ in range(_MAX_DEPTH):
        level = [
            value
            for node in level
            if isinstance(node, dict | list)
            for value in (node.values() if isinstance(node, dict) else node)
        ]
        if not level:
            return
    raise ValueError(f"it is nested more than {_MAX_DEPTH} levels deep")


def _read_subnet(ipam: Mapping[str, Any]) -> str:
    text = fields.read_text(ipam, "subnet")
    try:
        if text:
            ip_network(text, strict=False)
    except ValueError:
        raise fields.invalid_field("subnet", text, "a network") from None
    return text


def _read_address(document: Mapping[str, Any], name: str) -> IPv4Address | None:
    text = fields.read_text(document, name)
    try:
        return IPv4Address(text) if text else None
    except AddressValueError:
        raise fields.invalid_field(name, text, "an IPv4 address") from None


def _parse_route(value: Mapping[str, Any]) -> Route:
    text = fields.read_text(value, "dst")
    try:
        destination = ip_network(text, strict=False)
    except ValueError:
        raise fields.invalid_field("dst", text, "a network") from None
    gateway_text = fields.read_text(value, "gw")
    try:
        gateway = ip_address(gateway_text) if gateway_text else None
        if gateway is not None and gateway.version != destination.version:
            raise ValueError
    except ValueError:
        raise fields.invalid_field("gw", gateway_text, f"an IPv{destination.version} address") from None
    return Route(
        destination,
        gateway,
        mtu=fields.read_number(value, "mtu", _MAX_U16),
        advmss=fields.read_number(value, "advmss", _MAX_U16),
        priority=fields.read_number(value, "priority", _MAX_U32),
        table=fields.read_number(value, "table", _MAX_U32),
        scope=fields.read_number(value, "scope", _MAX_U8),
    )


def _read_requested_addresses(document: Mapping[str, Any], arguments: str) -> tuple[str, str]:
    """The requested IPv4 and IPv6 address, if any: from the capability `ips`, from `args`, or from CNI_ARGS."""
    configured = fields.read_list(fields.read_object(document, "runtimeConfig"), "ips", str)
    configured = configured or fields.read_list(
        fields.read_object(fields.read_object(document, "args"), "cni"), "ips", str
    )
    by_family: dict[int, str] = {}
    for text in configured or filter(None, parse_cni_args(arguments).get("IP", "").split(",")):
        try:
            version = ip_interface(text).version
        except ValueError:
            if configured:
                raise fields.invalid_field("ips", text, "an address") from None
            raise errors.CniError(
                f"invalid CNI_ARGS: IP is {fields.quote_value(text)}, not an address", errors.INVALID_VARIABLE
            ) from None
        # `podman network reload` repeats a static address.
        if by_family.get(version, text) != text:
            refusal = f"more than one IPv{version} address was requested: an interface gets only one"
            raise errors.CniError(refusal, errors.INVALID_CONFIGURATION)
        by_family[version] = text
    return by_family.get(4, ""), by_family.get(6, "")


def _read_dns(document: Mapping[str, Any]) -> dict[str, Any]:
    """Read the field `dns`. Values of the runtime's capability `dns` take precedence."""
    runtime = fields.read_object(fields.read_object(document, "runtimeConfig"), "dns")
    dns = dict(fields.read_object(document, "dns"))
    fields.read_text(dns, "domain")
    for name, capability in (("nameservers", "servers"), ("search", "searches"), ("options", "options")):
        if values := fields.read_list(runtime, capability, str) or fields.read_list(dns, name, str):
            dns[name] = values
    return dns


def _read_valid_attachments(document: Mapping[str, Any]) -> frozenset[tuple[str, str]] | None:
    if fields.VALID_ATTACHMENTS not in document:
        return None
    entries = fields.read_list(document, fields.VALID_ATTACHMENTS, dict)
    return frozenset((fields.read_text(entry, "containerID"), fields.read_text(entry, "ifname")) for entry in entries)


def _describe_json_error(configuration: bytes, error: Exception) -> str:
    """Describe a JSON syntax error. An error at the start of the input is worded as by Go's decoder."""
    text = configuration.decode(errors="replace").lstrip()
    if not text:
        return "unexpected end of JSON input"
    for literal in _LITERALS:
        if text[0] == literal[0]:
            for actual, expected in zip(text, literal, strict=False):
                if actual != expected:
                    return f"invalid character '{actual}' in literal {literal} (expecting '{expected}')"
    if text[0] not in '{["-0123456789':
        return f"invalid character '{text[0]}' looking for beginning of value"
    return str(error)
