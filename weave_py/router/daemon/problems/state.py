"""Checks of the state on disk, and of the devices that Weave Net left."""

import glob
import os
from collections.abc import Iterator
from pathlib import Path

from linux.netlink.links import list_links
from weave_py.router.bridge.device import DATAPATH
from weave_py.shared.ipam.interfaces import RING_REMEDY
from weave_py.shared.runtime.check import CheckedHost
from weave_py.shared.runtime.finding import Finding, Severity
from weave_py.shared.runtime.problems import ProblemType

_MIN_FREE_BYTES = 4 << 20
_WEAVE_NET_DEVICES = {DATAPATH: "openvswitch", "vethwe-datapath": "veth"}

DAMAGED_STATE_KEPT = ProblemType(
    "damaged-state-kept",
    "state",
    Severity.WARNING,
    "a damaged state file is kept as {subject}",
    "remove it once this host's containers have the right addresses",
)
STATE_READ_ONLY = ProblemType(
    "state-read-only",
    "state",
    Severity.ERROR,
    "{directory} is read-only: the router cannot write {state}",
    "make it writable, or launch with another --db-prefix",
)
LOW_DISK_SPACE = ProblemType(
    "low-disk-space",
    "state",
    Severity.ERROR,
    "{free} KiB are free on the disk of {path}",
    "free some space: without it addresses can be neither allocated nor freed",
)
WEAVE_NET_DEVICES = ProblemType(
    "weave-net-devices",
    "state",
    Severity.WARNING,
    "unused devices of Weave Net 2.8 remain: {unused}",
    "unless you may want to roll back to it, remove them: {removal}",
)
STATE_LOST = ProblemType(
    "state-lost",
    "state",
    Severity.ERROR,
    "{what}",
    RING_REMEDY,
    summary="the state file was damaged, and the address ring is not known yet",
)
STATE_UNLINKED = ProblemType(
    "state-unlinked",
    "state",
    Severity.ERROR,
    "{path} or its log was deleted or replaced while the router ran: changes no longer survive a restart",
    "restart the router with its peers while they are reachable, then register missing names again",
)
WEAVE_NET_STATE_NEWER = ProblemType(
    "weave-net-state-newer",
    "state",
    Severity.ERROR,
    "Weave Net wrote {weave_net_wrote} after this router had created {path}",
    "if Weave Net has run on this host since, 'weave stop', move our file away and launch to import its state; "
    "otherwise move its file away",
)
MOVE_UNCONFIRMED = ProblemType(
    "move-unconfirmed",
    "state",
    Severity.ERROR,
    "the state of the peer {name} comes from another machine, so this host allocates no address",
    "if this machine replaces that one, run 'weave confirm-move'; if it is a copy, run 'weave reset' and start again",
)


def find_disk_problems(host: CheckedHost) -> Iterator[Finding]:
    """Report damaged state files that were moved aside, and a disk that is full or read-only."""
    state = Path(f"{host.prefix}data.sqlite")
    for path in sorted(glob.glob(f"{glob.escape(str(state))}.damaged-*")):
        if not path.endswith("-wal"):
            yield DAMAGED_STATE_KEPT.describe(path)
    directory = next(filter(Path.is_dir, state.absolute().parents))
    usage = os.statvfs(directory)
    if not (usage.f_flag & os.ST_RDONLY or (host.root and not os.access(directory, os.W_OK))):
        yield from find_low_space(str(state), usage.f_bavail * usage.f_frsize)
    # A running router whose directory is missing here has other mounts than we do.
    elif host.report is None or state.parent.is_dir():
        yield STATE_READ_ONLY.describe(directory=directory, state=state)


def find_low_space(path: str, free: int) -> Iterator[Finding]:
    """Report too little free space. `free` is in bytes."""
    if free < _MIN_FREE_BYTES:
        yield LOW_DISK_SPACE.describe(free=free >> 10, path=path)


def find_weave_net_devices(host: CheckedHost) -> Iterator[Finding]:
    """Report unused devices of Weave Net 2.8."""
    unused = [link.name for link in list_links() if _WEAVE_NET_DEVICES.get(link.name) == link.kind]
    if unused and not host.runs_weave_net:
        removal = " && ".join(f"ip link del {name}" for name in unused)
        yield WEAVE_NET_DEVICES.describe(unused=", ".join(unused), removal=removal)


def find_lost_state(host: CheckedHost) -> Iterator[Finding]:
    """Report a state file that was damaged or deleted, or that Weave Net has written since."""
    state = host.sections.get("State")
    if state is None:
        return
    if state["Lost"]:
        yield STATE_LOST.describe(what=str(state["Lost"]))
    if state.get("Unlinked"):
        yield STATE_UNLINKED.describe(path=state["Path"])
    if state["WeaveNetWrote"]:
        yield WEAVE_NET_STATE_NEWER.describe(weave_net_wrote=state["WeaveNetWrote"], path=state["Path"])
