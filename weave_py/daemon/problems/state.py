"""Checks of the state on disk, and of the devices that Weave Net left."""

import glob
import os
from collections.abc import Iterator
from pathlib import Path

from linux.netlink.links import list_links
from weave_py.bridge.device import DATAPATH
from weave_py.runtime.check import CheckedHost
from weave_py.runtime.finding import Finding, error, warning

_MIN_FREE_BYTES = 4 << 20
_WEAVE_NET_DEVICES = {DATAPATH: "openvswitch", "vethwe-datapath": "veth"}


def find_disk_problems(host: CheckedHost) -> Iterator[Finding]:
    """Damaged state files that were moved aside, and a disk that is full or read-only."""
    state = Path(f"{host.prefix}data.sqlite")
    for path in sorted(glob.glob(f"{glob.escape(str(state))}.damaged-*")):
        if not path.endswith("-wal"):
            yield warning(
                f"a damaged state file is kept as {path}",
                "remove it once this host's containers have the right addresses",
            )
    directory = next(filter(Path.is_dir, state.absolute().parents))
    usage = os.statvfs(directory)
    if not (usage.f_flag & os.ST_RDONLY or (host.root and not os.access(directory, os.W_OK))):
        yield from find_low_space(str(state), usage.f_bavail * usage.f_frsize)
    # A running router whose directory is missing here has other mounts than we do.
    elif host.report is None or state.parent.is_dir():
        yield error(
            f"{directory} is read-only: the router cannot write {state}",
            "make it writable, or launch with another --db-prefix",
        )


def find_low_space(path: str, free: int) -> Iterator[Finding]:
    """Too little free space. `free` is in bytes."""
    if free < _MIN_FREE_BYTES:
        yield error(
            f"{free >> 10} KiB are free on the disk of {path}",
            "free some space: without it addresses can be neither allocated nor freed",
            key="space",
        )


def find_weave_net_devices(host: CheckedHost) -> Iterator[Finding]:
    """Unused devices of Weave Net 2.8."""
    unused = [link.name for link in list_links() if _WEAVE_NET_DEVICES.get(link.name) == link.kind]
    if unused:
        yield warning(
            f"unused devices of Weave Net 2.8 remain: {', '.join(unused)}",
            "unless you may want to roll back to it, remove them: ip link del NAME",
        )


def find_lost_state(host: CheckedHost) -> Iterator[Finding]:
    """A state file that was damaged, or that Weave Net has written since."""
    state = host.sections.get("State")
    if state is None:
        return
    if state["Lost"]:
        remedy = "connect this host to its peers: addresses are allocated again when the ring is known"
        yield error(str(state["Lost"]), remedy)
    if state["WeaveNetWrote"]:
        yield error(
            f"Weave Net wrote {state['WeaveNetWrote']} after this router had created {state['Path']}",
            "if Weave Net has run on this host since, 'weave stop', move our file away and launch to import its state; "
            "otherwise move its file away",
        )
