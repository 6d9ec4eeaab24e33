"""Checks of the state on disk, and of devices of earlier routers."""

import glob
import shutil
from collections.abc import Iterator
from pathlib import Path

from linux.netlink.links import links
from weave_py.doctor.check import Host
from weave_py.doctor.finding import Finding, error, warning
from weave_py.host.bridge.device import DATAPATH

_LEAST_SPACE_BYTES = 4 << 20
_OLD_DEVICES = {DATAPATH: "openvswitch", "vethwe-datapath": "veth"}


def files(host: Host) -> Iterator[Finding]:
    """Damaged state files that were moved aside, and a full disk."""
    state = Path(f"{host.prefix}data.sqlite")
    for path in sorted(glob.glob(f"{glob.escape(str(state))}.damaged-*")):
        if not path.endswith("-wal"):
            yield warning(
                f"a damaged state file is kept as {path}",
                "remove it when this host's containers have the right addresses",
            )
    free = next((shutil.disk_usage(place).free for place in state.parents if place.is_dir()), None)
    if free is not None:
        yield from space(str(state), free)


def space(path: str, free: int) -> Iterator[Finding]:
    """Too little free space; in octets."""
    if free < _LEAST_SPACE_BYTES:
        yield error(
            f"{free >> 10} KiB are free on the disk of {path}",
            "free some space: without it addresses can be neither allocated nor freed",
            key="space",
        )


def old_devices(host: Host) -> Iterator[Finding]:
    """Unused devices of Weave Net 2.8."""
    left = [link.name for link in links() if _OLD_DEVICES.get(link.name) == link.kind]
    if left:
        yield warning(
            f"devices of Weave Net 2.8 are left: {', '.join(left)}",
            "if you do not want to go back to it, remove them: ip link del NAME",
        )
