"""Options of networks (`docker network create -o`) and of endpoints (`--driver-opt`). docs/docker.md lists them.

Parsers return what they cannot apply as problems, each a line with the option's name and the reason. The plugin refuses
a call with problems, or only logs them where a refusal would stop a network of an earlier release.
"""

import re
from collections.abc import Mapping
from typing import NamedTuple

from weave_py.docker.errors import PluginError

MULTICAST = "works.weave.multicast"
HAIRPIN = "works.weave.hairpin"
FOREIGN_ADDRESSES = "works.weave.foreign-ipam"
MTU = "com.docker.network.driver.mtu"
INTERFACE_PREFIX = "com.docker.network.container_iface_prefix"
_DOCKER = "com.docker.network."
_GENERIC = f"{_DOCKER}generic"
_FAMILIES = {f"{_DOCKER}enable_ipv4": "--ipv4", f"{_DOCKER}enable_ipv6": "--ipv6"}
# The engine applies these itself, to networks of every driver.
_APPLIED_BY_ENGINE = (f"{_DOCKER}advertise_addr_nmsgs", f"{_DOCKER}advertise_addr_ms", f"{_DOCKER}internal")
# Options of Docker's own drivers, by the beginning of their names.
_UNSUPPORTED = {
    f"{_DOCKER}bridge.": "it configures a bridge of Docker's, and all networks of the mesh share the router's bridge",
    f"{_DOCKER}host_ipv": "traffic to other networks leaves by docker_gwbridge; set the option there",
    f"{_DOCKER}driver.overlay.": "it belongs to the driver overlay",
    "encrypted": "the routers encrypt all networks or none; launch them with a password",
}
_ENDPOINT = f"{_DOCKER}endpoint."
_INTERFACE_NAME, _SYSCTLS = f"{_ENDPOINT}ifname", f"{_ENDPOINT}sysctls"
# What the engine adds to an endpoint's options as text; its other additions are lists.
_ADDED_BY_ENGINE = (f"{_ENDPOINT}macaddress", f"{_ENDPOINT}name")
# The settings that `weave_py.docker.endpoint` writes after the engine has applied the user's.
_OWN_SYSCTL = re.compile(r"\.(accept_ra|base_reachable_time(?:_ms)?|delay_first_probe_time|ucast_solicit)\s*=")
# The engine appends a number, and Linux allows 15 bytes.
_PREFIX = re.compile(r"[A-Za-z0-9_][A-Za-z0-9_.-]{0,12}")
_MIN_MTU, _MIN_IPV6_MTU = 68, 1280
_SHOWN_CHARACTERS = 100
# The values that Go's strconv.ParseBool accepts, so that files written for Weave Net mean the same.
_TRUE = frozenset(("1", "t", "T", "TRUE", "true", "True"))
_FALSE = frozenset(("0", "f", "F", "FALSE", "false", "False"))


class NetworkOptions(NamedTuple):
    """`multicast`: containers get a multicast route. `hairpin`: the bridge may send a frame back to its port.

    `foreign_addresses`: another IPAM driver is accepted. `mtu`: of the containers' interfaces, 0 for the bridge's.
    `strict`: options of endpoints are refused; networks of earlier releases have containers that must start again.
    """

    multicast: bool = False
    hairpin: bool = True
    foreign_addresses: bool = False
    mtu: int = 0
    interface_prefix: str = "ethwe"
    strict: bool = False


def user_options(options: Mapping[str, object]) -> Mapping[str, object]:
    """The user's part of the options of a CreateNetwork call. The engine's API shows only that part."""
    generic = options.get(_GENERIC, options)
    return generic if isinstance(generic, Mapping) else {}


def parse_options(options: Mapping[str, object], bridge_mtu: int = 0) -> tuple[NetworkOptions, list[str]]:
    """The options of a CreateNetwork call, and their problems. `bridge_mtu` is the limit, if it is known."""
    found, problems = NetworkOptions(), []
    for name, value in user_options(options).items():
        try:
            found = _apply_option(found, name, str(value), options, bridge_mtu)
        except PluginError as error:
            problems.append(str(error))
    return found, problems


def _apply_option(
    found: NetworkOptions, name: str, value: str, options: Mapping[str, object], bridge_mtu: int
) -> NetworkOptions:
    if name == MULTICAST:
        return found._replace(multicast=_parse_boolean(name, value))
    if name == HAIRPIN:
        return found._replace(hairpin=_parse_boolean(name, value))
    if name == FOREIGN_ADDRESSES:
        return found._replace(foreign_addresses=_parse_boolean(name, value))
    if name == MTU:
        least = _MIN_IPV6_MTU if options.get(f"{_DOCKER}enable_ipv6") is True else _MIN_MTU
        return found._replace(mtu=_parse_mtu(value, least, bridge_mtu))
    if name == INTERFACE_PREFIX:
        if not _PREFIX.fullmatch(value):
            raise PluginError(f"{_invalid(name, value)}: give at most 13 letters, digits, dots and dashes")
        return found._replace(interface_prefix=value)
    if name in _FAMILIES:
        # Newer engines have applied it by now.
        if _parse_boolean(name, value) != options.get(name, name.endswith("4")):
            raise PluginError(f"option {name} is not supported by this engine: use {_FAMILIES[name]}")
    elif name not in _APPLIED_BY_ENGINE:
        reasons = (reason for start, reason in _UNSUPPORTED.items() if name.startswith(start))
        known = ", ".join((MULTICAST, HAIRPIN, FOREIGN_ADDRESSES, MTU, INTERFACE_PREFIX))
        raise PluginError(f"option {shown(name)} is not supported: {next(reasons, f'the driver has {known}')}")
    return found


def _parse_boolean(name: str, value: str) -> bool:
    """An empty value means true."""
    if value in _TRUE or not value:
        return True
    if value in _FALSE:
        return False
    raise PluginError(_invalid(name, value))


def _parse_mtu(value: str, least: int, bridge_mtu: int) -> int:
    """0 means the default, as for Docker's drivers."""
    if not re.fullmatch(r"[0-9]{1,5}", value):
        raise PluginError(f"{_invalid(MTU, value)}: give a number of bytes")
    mtu = int(value)
    if 0 < mtu < least:
        raise PluginError(f"option {MTU}={mtu} is too small: IPv{4 if least == _MIN_MTU else 6} needs {least}")
    if 0 < bridge_mtu < mtu:
        raise PluginError(f"option {MTU}={mtu} exceeds the mesh's MTU of {bridge_mtu}: lower it, or raise --mtu")
    return mtu


def check_endpoint_options(options: Mapping[str, object]) -> tuple[list[str], list[str]]:
    """The problems of the options of a CreateEndpoint call, in which the engine mixes its own with the user's.

    The second list must not be refused: a later engine may add those options to every endpoint.
    """
    problems: list[str] = []
    uncertain: list[str] = []
    for name, value in options.items():
        if not isinstance(value, str) or name in _ADDED_BY_ENGINE:
            continue
        if name == _SYSCTLS:
            if own := _OWN_SYSCTL.search(value):
                problems.append(f"option {name} is not supported for {own[1]}: the router sets it for every container")
        elif name == _INTERFACE_NAME:
            problems.append(
                f"option {name} (in compose: interface_name) is not supported: Docker lets a plugin choose only "
                f"the prefix of the name; give the network the option {INTERFACE_PREFIX}"
            )
        else:
            text = f"option {shown(name)} is not supported for an endpoint: the driver has {_SYSCTLS}"
            (uncertain if name.startswith(_ENDPOINT) else problems).append(text)
    return problems, uncertain


def shown(text: str) -> str:
    """A user's text for a message: short, and on one line."""
    return ascii(text[:_SHOWN_CHARACTERS])[1:-1]


def _invalid(name: str, value: str) -> str:
    """Weave Net's text."""
    return f'unrecognized value "{shown(value)}" for option {name}'
