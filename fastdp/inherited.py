"""Finds the programs that an earlier router left in the kernel, for a router that has none itself."""

import socket
from typing import NamedTuple

from fastdp.maps import KEY, NO_LINK, ROUTER, Config, Route, host_text
from linux.bpf import tc
from linux.bpf.loader import maps_of

_FOREVER_NS = 1 << 62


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
    """Leave only unicast to the programs on this VXLAN device, since sleeve floods from now on. Raises OSError."""
    maps = maps_of(tc.attached(socket.if_nametoindex(device)))
    try:
        for key in maps["trees"].all_keys():
            maps["trees"].delete(key)
        # Without a parent no flood is accepted, while retained routes still relay unicast.
        for short, value in enumerate(maps["peers"].values()):
            if any(value):
                maps["peers"].set(KEY.pack(short), Route.unpack(value)._replace(upstream=NO_LINK, retained=True).pack())
        # Peers must prefer their routes to the new router, so probes no longer report it as away.
        if "router" in maps and (record := maps["router"].get(KEY.pack(0))) is not None:
            maps["router"].set(KEY.pack(0), ROUTER.pack(_FOREVER_NS, *ROUTER.unpack(record)[1:]))
    finally:
        for one in maps.values():
            one.close()
