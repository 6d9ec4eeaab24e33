"""A program that probes the kernel features that the router needs. It runs in its own network namespace.

It prints the missing features with their reasons as JSON. The namespace and its devices disappear when it exits.
"""

import fcntl
import json
import os
import struct
import sys
from collections.abc import Callable
from typing import Any

from pyroute2 import IPRoute
from pyroute2.netlink.exceptions import NetlinkError

from linux.nft import readback
from linux.nft.wire import NftError

_TUNSETIFF, _TAP_WITHOUT_HEADER = 0x400454CA, 0x1002
_VXLAN: dict[str, Any] = {"vxlan_id": 1, "vxlan_port": 6784}


def _create_tap() -> None:
    descriptor = os.open("/dev/net/tun", os.O_RDWR | os.O_CLOEXEC)
    try:
        fcntl.ioctl(descriptor, _TUNSETIFF, struct.pack("16sH22x", b"probe-tap", _TAP_WITHOUT_HEADER))
    finally:
        os.close(descriptor)


def _make_link_probe(kind: str, **options: Any) -> Callable[[], None]:
    def create_link() -> None:
        with IPRoute() as ip:
            ip.link("add", ifname=f"probe-{kind}", kind=kind, **options)

    return create_link


def main() -> None:
    """Probe every feature."""
    probes: dict[str, Callable[[], object]] = {
        "tun": _create_tap,
        "bridge": _make_link_probe("bridge"),
        "veth": _make_link_probe("veth", peer="probe-peer"),
        "vxlan": _make_link_probe("vxlan", **_VXLAN),
        "nftables": readback.tables,
    }
    missing = {}
    for feature, attempt in probes.items():
        try:
            attempt()
        except (OSError, NetlinkError, NftError) as error:
            reason = getattr(error, "strerror", None) or (error.args[-1] if error.args else error)
            missing[feature] = str(reason).lower()
    json.dump(missing, sys.stdout)


if __name__ == "__main__":
    main()
