"""Finds the programs that an earlier router left in the kernel, for a router that has none itself."""

import socket
from typing import NamedTuple

from bpf import tc
from bpf.loader import maps_of
from fastdp.maps import KEY, Config, host_text


class Former(NamedTuple):
    """The short id by which these programs send and receive, and the addresses of the hosts that they accept."""

    short_id: int
    hosts: frozenset[str]


def find_former(device: str) -> Former | None:
    """The programs on this VXLAN device; None if there are none of ours, or if they exchange frames with nobody."""
    try:
        maps = maps_of(tc.attached(socket.if_nametoindex(device)))
    except OSError:
        return None
    try:
        config = Config.unpack(maps["config"].get(KEY.pack(0)))
        hosts = frozenset(host_text(address) for address in maps["sources"].all_keys())
    except (KeyError, OSError):
        return None
    finally:
        for one in maps.values():
            one.close()
    return Former(config.ourself, hosts) if config.port and hosts else None


def stop_flooding(device: str) -> None:
    """Delete the flood trees of the programs on this VXLAN device; they go on forwarding unicast. Raises OSError."""
    maps = maps_of(tc.attached(socket.if_nametoindex(device)))
    try:
        for key in maps["trees"].all_keys():
            maps["trees"].delete(key)
    finally:
        for one in maps.values():
            one.close()
