"""Reads what a runtime requests for one interface in ADD, and refuses what this plugin does not implement.

Only ADD refuses, so a pod that exists can always be checked and deleted. Keys that no document defines get a warning,
since the specification lets configurations and CNI_ARGS carry keys for others. docs/cni.md lists all keys.
Source: CNI specification 1.1 and its CONVENTIONS.md; Multus' `NetworkSelectionElement`; libcni's `LoadArgs`.
"""

from collections.abc import Iterator, Mapping
from ipaddress import ip_interface, ip_network
from typing import NamedTuple

from weave_py.cni.config import cni_arguments
from weave_py.cni.errors import INVALID_VARIABLE, CniError
from weave_py.cni.exemptions import MAX_SOURCES, Exemption, read_exemption
from weave_py.cni.fields import (
    POD_ANNOTATIONS,
    Document,
    invalid,
    parse_mac,
    quote_value,
    read_list,
    read_number,
    read_object,
    read_text,
    unsupported,
)
from weave_py.cni.result import addresses_of, has_interfaces

_VETH = "the interface is a veth pair, not a device of the host"
_REFUSED_FIELDS = {"deviceID": _VETH}
_REFUSED_CAPABILITIES = {
    "portMappings": "declare this capability for the plugin portmap instead, behind this one",
    "ipRanges": "addresses come from the range of the mesh; ipam.subnet selects a part of it",
    "aliases": "the plugin registers no names; 'weave dns-add' does",
    "deviceID": _VETH,
    "infinibandGUID": "the interface is Ethernet",
}
# The keys that are implemented, refused elsewhere, meant for the runtime, or mere information.
_FIELDS = frozenset((
    "cniVersion", "cniVersions", "name", "type", "disableCheck", "disableGC", "loadOnlyInlinedPlugins", "capabilities",
    "runtimeConfig", "args", "prevResult", "ipMasq", "isGateway", "ipam", "dns", "bridge", "mtu", "hairpinMode",
    "allowedSources", "annotationSources", *_REFUSED_FIELDS,
))  # fmt: skip
_IPAM_FIELDS = frozenset(("type", "subnet", "gateway", "routes"))
_ROUTE_FIELDS = frozenset(("dst", "gw", "mtu", "advmss", "priority", "table", "scope"))
_LIMIT_FIELDS = frozenset(("ingressRate", "ingressBurst", "egressRate", "egressBurst"))
_CAPABILITIES = frozenset(
    ("ips", "mac", "dns", "bandwidth", "cgroupPath", "CNIDeviceInfoFile", POD_ANNOTATIONS, *_REFUSED_CAPABILITIES)
)
_ARGUMENTS = frozenset(
    ("IP", "MAC", "IgnoreUnknown", "K8S_POD_NAMESPACE", "K8S_POD_NAME", "K8S_POD_UID", "K8S_POD_INFRA_CONTAINER_ID")
)
# The kernel's token bucket filter takes its rate in 32 bits of bytes a second. Its bucket holds four seconds at most,
# so at lower rates large frames would never pass.
_MIN_RATE_BITS_PER_S, _MAX_RATE_BITS_PER_S, _MAX_BURST_BITS = 64_000, 8 * 0xFFFFFFFF, (1 << 64) - 1


class Limit(NamedTuple):
    """A rate in bits a second, and a burst in bits."""

    rate: int
    burst: int


class Options(NamedTuple):
    """What is requested for an interface. `ingress` limits the traffic to the pod, `egress` that from it.

    `mac_declared`: the MAC address came by a capability, so the administrator has permitted the runtime to choose it.
    """

    mac: bytes | None = None
    mac_declared: bool = False
    ingress: Limit | None = None
    egress: Limit | None = None
    exemption: Exemption = Exemption()
    warnings: tuple[str, ...] = ()


def read_options(version: str, document: Document, arguments: str) -> Options:
    """The options of an ADD of `weave-net`. `arguments`: CNI_ARGS. Raises CniError."""
    runtime, given = read_object(document, "runtimeConfig"), cni_arguments(arguments)
    _refuse_keys("", document, _REFUSED_FIELDS)
    _refuse_keys("runtimeConfig.", runtime, _REFUSED_CAPABILITIES)
    bandwidth = read_object(runtime, "bandwidth")
    warnings = (
        *_warn_unknown("", document, _FIELDS),
        *_warn_unknown("runtimeConfig.", runtime, _CAPABILITIES),
        *_warn_unknown("runtimeConfig.bandwidth.", bandwidth, _LIMIT_FIELDS),
        *_check_ipam(document),
        *_check_arguments(given),
    )
    exemption = read_exemption(document, given.get("K8S_POD_NAMESPACE", ""))
    return Options(
        mac=_read_mac(document, given),
        mac_declared=bool(runtime.get("mac")),
        ingress=_read_limit(bandwidth, "ingress"),
        egress=_read_limit(bandwidth, "egress"),
        exemption=exemption.merge(_read_earlier_addresses(version, read_object(document, "prevResult"))),
        warnings=warnings,
    )


def read_ipam_options(document: Document, arguments: str) -> Options:
    """The same for `weave-ipam`. All keys but those about addresses belong to the plugin that calls it."""
    refused = {"ipRanges": _REFUSED_CAPABILITIES["ipRanges"]}
    _refuse_keys("runtimeConfig.", read_object(document, "runtimeConfig"), refused)
    return Options(warnings=(*_check_ipam(document), *_check_arguments(cni_arguments(arguments))))


def _refuse_keys(prefix: str, document: Document, reasons: Mapping[str, str]) -> None:
    for name, reason in reasons.items():
        # Runtimes pass empty values for pods that request nothing.
        if document.get(name):
            raise unsupported(prefix + name, document[name], reason)


def _warn_unknown(prefix: str, document: Document, known: frozenset[str]) -> Iterator[str]:
    if unknown := [prefix + name for name in document if name not in known and not name.startswith("cni.dev/")]:
        yield f"unknown keys have no effect: {quote_value(unknown)}"


def _check_ipam(document: Document) -> Iterator[str]:
    ipam = read_object(document, "ipam")
    yield from _warn_unknown("ipam.", ipam, _IPAM_FIELDS)
    keys = {name: None for route in read_list(ipam, "routes", dict) for name in route}
    yield from _warn_unknown("ipam.routes.", keys, _ROUTE_FIELDS)


def _check_arguments(given: Mapping[str, str]) -> Iterator[str]:
    unknown = [name for name in given if name not in _ARGUMENTS]
    ignore = given.get("IgnoreUnknown", "").lower()
    if ignore not in ("", "0", "false", "1", "true"):
        raise CniError(f"invalid CNI_ARGS: IgnoreUnknown is {quote_value(ignore)}, not 1 or 0", INVALID_VARIABLE)
    if unknown and ignore in ("0", "false"):
        raise CniError(f"invalid CNI_ARGS: {quote_value(unknown)} are unknown; set IgnoreUnknown=1", INVALID_VARIABLE)
    if unknown and not ignore:
        yield f"unknown keys of CNI_ARGS have no effect: {quote_value(unknown)}"


def _read_mac(document: Document, given: Mapping[str, str]) -> bytes | None:
    """The requested MAC address: from the capability, from `args`, or from CNI_ARGS."""
    runtime, args = read_object(document, "runtimeConfig"), read_object(read_object(document, "args"), "cni")
    configured = read_text(runtime, "mac") or read_text(args, "mac")
    text = configured or given.get("MAC", "")
    mac = parse_mac(text)
    if text and mac is None:
        if configured:
            raise invalid("mac", text, "a unicast MAC address")
        raise CniError(f"invalid CNI_ARGS: MAC is {quote_value(text)}, not a unicast MAC address", INVALID_VARIABLE)
    return mac


def _read_limit(bandwidth: Document, direction: str) -> Limit | None:
    rate = read_number(bandwidth, f"{direction}Rate", _MAX_RATE_BITS_PER_S)
    burst = read_number(bandwidth, f"{direction}Burst", _MAX_BURST_BITS)
    if rate and rate < _MIN_RATE_BITS_PER_S:
        raise invalid(f"{direction}Rate", rate, f"at least {_MIN_RATE_BITS_PER_S} bits a second")
    return Limit(rate, burst or 0) if rate else None


def _read_earlier_addresses(version: str, previous: Document) -> Exemption:
    """Validate the result of earlier plugins. The pod may send from the addresses that they gave it."""
    if previous and not has_interfaces(version):
        raise unsupported("prevResult", previous, f"version {version} has no chains of plugins; use 0.3.0 or later")
    for name in ("interfaces", "ips", "routes"):
        read_list(previous, name, dict)
    texts = addresses_of(previous, lambda interface: bool(interface.get("sandbox")))
    try:
        if len(texts) <= MAX_SOURCES:
            return Exemption(frozenset(ip_network(ip_interface(text).ip) for text in texts))
    except ValueError:
        pass
    raise invalid("prevResult.ips", texts, f"at most {MAX_SOURCES} IP addresses")
