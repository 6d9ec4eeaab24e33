"""Options of networks (`docker network create -o`) and of endpoints (`--driver-opt`); see docs/hosts/docker.md.

The parsers return a problem, which is one line with the option and the reason, for each option that cannot be applied.
The plugin refuses a call with problems, or only logs them if a refusal would break a network of 0.1.0.

Sans-IO.
"""

import re
from collections.abc import Mapping
from typing import NamedTuple

from weave_py.hosts.docker.errors import PluginError

MULTICAST = "works.weave.multicast"
HAIRPIN = "works.weave.hairpin"
FOREIGN_ADDRESSES = "works.weave.foreign-ipam"
MTU = "com.docker.network.driver.mtu"
INTERFACE_PREFIX = "com.docker.network.container_iface_prefix"
_DOCKER = "com.docker.network."
_GENERIC = f"{_DOCKER}generic"
_FAMILIES = {f"{_DOCKER}enable_ipv4": "--ipv4", f"{_DOCKER}enable_ipv6": "--ipv6"}
# The engine applies these itself, to networks of every driver.
_APPLIED_BY_ENGINE = (
    f"{_DOCKER}advertise_addr_nmsgs",
    f"{_DOCKER}advertise_addr_ms",
    f"{_DOCKER}internal",
)
# Options of Docker's built-in drivers, by the prefix of their names.
_UNSUPPORTED = {
    f"{_DOCKER}bridge.": "it configures a bridge of Docker's, and all networks of the mesh share the router's bridge",
    f"{_DOCKER}host_ipv": "traffic to other networks leaves by docker_gwbridge; set the option there",
    f"{_DOCKER}driver.overlay.": "it belongs to the driver overlay",
    "encrypted": "the routers encrypt all networks or none; launch them with a password",
}
_ENDPOINT = f"{_DOCKER}endpoint."
_INTERFACE_NAME, _SYSCTLS = f"{_ENDPOINT}ifname", f"{_ENDPOINT}sysctls"
# The string options that the engine adds to an endpoint; its other additions are lists.
_ADDED_BY_ENGINE = (f"{_ENDPOINT}macaddress", f"{_ENDPOINT}name")
# The settings that `weave_py.hosts.docker.endpoint` writes after the engine has applied the user's.
_OWN_SYSCTL = re.compile(r"\.(accept_ra|base_reachable_time(?:_ms)?|delay_first_probe_time|ucast_solicit)\s*=")
# The engine appends a number, and Linux allows 15 bytes.
_PREFIX = re.compile(r"[A-Za-z0-9_][A-Za-z0-9_.-]{0,12}")
_MIN_MTU, _MIN_IPV6_MTU = 68, 1280
_MAX_QUOTED_CHARACTERS = 100
# The values that Go's strconv.ParseBool accepts, so that files written for Weave Net mean the same.
_TRUE = frozenset(("1", "t", "T", "TRUE", "true", "True"))
_FALSE = frozenset(("0", "f", "F", "FALSE", "false", "False"))


class NetworkOptions(NamedTuple):
    multicast: bool = False  # containers get a multicast route
    hairpin: bool = True  # the bridge may send a frame back through the port on which it arrived
    foreign_addresses: bool = False  # another IPAM driver is accepted
    mtu: int = 0  # of the containers' interfaces; 0 for the bridge's MTU
    interface_prefix: str = "ethwe"
    # Unsupported endpoint options are refused. Off for networks of 0.1.0, whose containers must restart.
    strict: bool = False


def _select_user_options(options: Mapping[str, object]) -> Mapping[str, object]:
    """Select the user's options in a CreateNetwork call. The engine's API shows only those."""
    generic = options.get(_GENERIC, options)
    return generic if isinstance(generic, Mapping) else {}


def parse_options(options: Mapping[str, object], bridge_mtu: int = 0) -> tuple[NetworkOptions, list[str]]:
    """Parse the options of a CreateNetwork call, and list their problems. `bridge_mtu` is the limit, if known."""
    parsed, problems = NetworkOptions(), []
    for name, value in _select_user_options(options).items():
        try:
            parsed = _apply_option(parsed, name, str(value), options, bridge_mtu)
        except PluginError as error:
            problems.append(str(error))
    return parsed, problems


def _apply_option(
    parsed: NetworkOptions, name: str, value: str, options: Mapping[str, object], bridge_mtu: int
) -> NetworkOptions:
    if name == MULTICAST:
        return parsed._replace(multicast=_parse_boolean(name, value))
    if name == HAIRPIN:
        return parsed._replace(hairpin=_parse_boolean(name, value))
    if name == FOREIGN_ADDRESSES:
        return parsed._replace(foreign_addresses=_parse_boolean(name, value))
    if name == MTU:
        minimum = _MIN_IPV6_MTU if options.get(f"{_DOCKER}enable_ipv6") is True else _MIN_MTU
        return parsed._replace(mtu=_parse_mtu(value, minimum, bridge_mtu))
    if name == INTERFACE_PREFIX:
        if not _PREFIX.fullmatch(value):
            raise PluginError(f"{_describe_invalid(name, value)}: give at most 13 letters, digits, dots and dashes")
        return parsed._replace(interface_prefix=value)
    if name in _FAMILIES:
        # Newer engines have applied this option already.
        if _parse_boolean(name, value) != options.get(name, name.endswith("4")):
            raise PluginError(f"option {name} is not supported by this engine: use {_FAMILIES[name]}")
    elif name not in _APPLIED_BY_ENGINE:
        reasons = (reason for prefix, reason in _UNSUPPORTED.items() if name.startswith(prefix))
        known = ", ".join((MULTICAST, HAIRPIN, FOREIGN_ADDRESSES, MTU, INTERFACE_PREFIX))
        raise PluginError(f"option {escape_text(name)} is not supported: {next(reasons, f'the driver has {known}')}")
    return parsed


def _parse_boolean(name: str, value: str) -> bool:
    """Parse a boolean. An empty value means true."""
    if value in _TRUE or not value:
        return True
    if value in _FALSE:
        return False
    raise PluginError(_describe_invalid(name, value))


def _parse_mtu(value: str, minimum: int, bridge_mtu: int) -> int:
    """Parse an MTU. 0 means the default, as for Docker's built-in drivers."""
    if not re.fullmatch(r"[0-9]{1,5}", value):
        raise PluginError(f"{_describe_invalid(MTU, value)}: give a number of bytes")
    mtu = int(value)
    if 0 < mtu < minimum:
        raise PluginError(f"option {MTU}={mtu} is too small: IPv{4 if minimum == _MIN_MTU else 6} needs {minimum}")
    if 0 < bridge_mtu < mtu:
        raise PluginError(f"option {MTU}={mtu} exceeds the mesh's MTU of {bridge_mtu}: lower it, or raise --mtu")
    return mtu


def check_endpoint_options(options: Mapping[str, object]) -> tuple[list[str], list[str]]:
    """List the problems in the options of a CreateEndpoint call, in which the engine mixes its own with the user's.

    Problems in the second list must only be logged, because a future engine may add those options to every endpoint.
    """
    problems: list[str] = []
    uncertain: list[str] = []
    for name, value in options.items():
        if not isinstance(value, str) or name in _ADDED_BY_ENGINE:
            continue
        if name == _SYSCTLS:
            if match := _OWN_SYSCTL.search(value):
                problems.append(
                    f"option {name} is not supported for {match[1]}: the router sets it for every container"
                )
        elif name == _INTERFACE_NAME:
            problems.append(
                f"option {name} (in compose: interface_name) is not supported: Docker lets a plugin choose only "
                f"the prefix of the name; give the network the option {INTERFACE_PREFIX}"
            )
        else:
            text = f"option {escape_text(name)} is not supported for an endpoint: the driver has {_SYSCTLS}"
            (uncertain if name.startswith(_ENDPOINT) else problems).append(text)
    return problems, uncertain


def escape_text(text: str) -> str:
    """Truncate and escape a user's text, so that it fits into a one-line message."""
    return ascii(text[:_MAX_QUOTED_CHARACTERS])[1:-1]


def _describe_invalid(name: str, value: str) -> str:
    """Describe an invalid value in Weave Net's words."""
    return f'unrecognized value "{escape_text(value)}" for option {name}'
