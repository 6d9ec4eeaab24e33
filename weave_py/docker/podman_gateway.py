"""Makes this host the gateway of a podman network whose subnet is outside all exposed ones.

The CNI plugin exposes only the default subnet, so the host has neither a return route nor NAT for any other. Exposing
one also lets the host's other containers reach it. For an internal network, or one of an earlier release, whose
operator may rely on that separation, the command is therefore only suggested.
"""

import subprocess
import sys
from ipaddress import IPv4Network, IPv6Interface, ip_interface

from weave_py.console.client import CliError, fetch_report
from weave_py.console.timing import TIMING
from weave_py.docker.podman_options import Document, PodmanOptions, has_marker
from weave_py.ipam.inet6 import extract_ipv4


def ensure_return_route(network: Document, options: PodmanOptions, cidr: str) -> None:
    """Expose the subnet of a container's address if need be. Raises CliError if the host remains unable to reply."""
    if not (options.default_route or options.dns) or (exposure := fetch_report().get("Exposure")) is None:
        return
    subnet, routed = _derive_ipv4_subnet(cidr), [row["Address"] for row in exposure["Addresses"]]
    if not options.default_route:
        routed.append(exposure.get("NamesAddress", ""))
    if any(subnet.subnet_of(_derive_ipv4_subnet(address)) for address in routed if address):
        return
    if not (options.default_route and has_marker(network, "addresses_checked")):
        remedy = f"run 'weave expose net:{subnet}', which also opens it to this host's other containers"
        raise CliError(f"{subnet} is not exposed: {remedy}")
    # The command waits without limit if the subnet is full.
    command = (sys.executable, "-P", "-m", "weave_py.cli", "expose", f"net:{subnet}")
    try:
        subprocess.run(command, capture_output=True, text=True, timeout=TIMING.operation_timeout, check=True)
    except subprocess.SubprocessError as error:
        reason = error.stderr.strip() if isinstance(error, subprocess.CalledProcessError) else "no free address"
        raise CliError(f"unable to expose {subnet} ({reason}): run 'weave expose' with an address in it") from error


def _derive_ipv4_subnet(cidr: str) -> IPv4Network:
    address = ip_interface(cidr)
    if isinstance(address, IPv6Interface):
        host_bits = address.max_prefixlen - address.network.prefixlen
        return IPv4Network((extract_ipv4(address.ip), 32 - host_bits), strict=False)
    return address.network
