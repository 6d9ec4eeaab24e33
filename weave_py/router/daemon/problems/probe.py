"""A program that probes the kernel features that the router needs. It runs in its own network namespace.

It prints the missing features with their reasons as JSON. The namespace and its devices disappear when it exits.
"""

import fcntl
import json
import os
import struct
import sys
from collections.abc import Callable

from linux.netlink.rtnetlink import Rtnetlink
from linux.nft.own_tables import FIREWALL
from linux.nft.wire import NftError

_TUNSETIFF, _TAP_WITHOUT_HEADER = 0x400454CA, 0x1002


def _create_tap() -> None:
    descriptor = os.open("/dev/net/tun", os.O_RDWR | os.O_CLOEXEC)
    try:
        fcntl.ioctl(descriptor, _TUNSETIFF, struct.pack("16sH22x", b"probe-tap", _TAP_WITHOUT_HEADER))
    finally:
        os.close(descriptor)


def main() -> None:
    """Probe every feature."""
    missing = {}
    with Rtnetlink() as host:
        probes: dict[str, Callable[[], object]] = {
            "tun": _create_tap,
            "bridge": lambda: host.add_bridge("probe-bridge", "02:00:00:00:00:01"),
            "veth": lambda: host.add_veth("probe-veth", 1500, "probe-peer"),
            "vxlan": lambda: host.add_vxlan("probe-vxlan", 1376, 6784),
            "nftables": FIREWALL.exists,
        }
        for feature, attempt in probes.items():
            try:
                attempt()
            except (OSError, NftError) as error:
                reason = getattr(error, "strerror", None) or (error.args[-1] if error.args else error)
                missing[feature] = str(reason).lower()
    json.dump(missing, sys.stdout)


if __name__ == "__main__":
    main()
