"""Finds out by what packet rules can recognise the router's cgroup (v2).

From Linux 5.17, CAP_NET_RAW lets a process give its sockets the router's priority, but not the router's cgroup. The
router may see neither the cgroup file system nor its own place in it, so a rule in an empty network namespace records
what the kernel reads from one of its sockets. A kernel that fails this trial gets no such rule.
"""

import re
import socket
import sys
from pathlib import Path

from linux import netns
from linux.errors import HostError
from linux.netlink.rtnetlink import Rtnetlink
from linux.nft import expressions as nf
from linux.nft import readback
from linux.nft.elements import Key
from linux.nft.features import has_priority_for_net_raw
from linux.nft.ruleset import Hook, Transaction
from linux.nft.wire import NftError

# Rules try each level, since newer kernels count from the cgroup namespace of the program that loads the rule.
LEVELS = range(16)
_INITIAL_NAMESPACE = 0xEFFFFFFB  # PROC_CGROUP_INIT_INO
_TABLE, _CHAIN, _SET = "trial", "output", "digests"
_LOOPBACK_INDEX, _SET_TIMEOUT_S = 1, 3600.0
# The result for each cgroup that this process has been in, since a socket stays in the one in which it was created.
_digests: dict[str, int | None] = {}


def list_digests() -> tuple[int, ...]:
    """Return the values for `nf.socket_cgroup`; none if they are needless or unknown. Blocks in each new cgroup."""
    if has_priority_for_net_raw() and (path := _read_path()) not in _digests:
        try:
            _digests[path] = netns.run_in_new_namespace(_record_digest) if path else None
        except HostError, NftError, OSError:
            _digests[path] = None
    known = tuple(digest for digest in _digests.values() if digest is not None)
    return known if len(known) == len(_digests) else ()


def is_router_distinct() -> bool:
    """Return whether rules can distinguish the router's sockets from those of a process with CAP_NET_RAW. May block."""
    return not has_priority_for_net_raw() or bool(list_digests())


def _read_path() -> str:
    """Return the path of this process's cgroup; "" without cgroup v2, and for the root, which has all processes."""
    try:
        found = re.search(r"^0::(.*)", Path("/proc/self/cgroup").read_text(errors="replace"), re.MULTILINE)
        is_initial = Path("/proc/self/ns/cgroup").stat().st_ino == _INITIAL_NAMESPACE
    except OSError:
        return ""
    return "" if found is None or (is_initial and found[1] == "/") else found[1]


def _record_digest() -> int | None:
    """Send a datagram through one rule for each level. The last one that matches has the socket's own cgroup."""
    with Rtnetlink() as netlink:
        netlink.set_up(_LOOPBACK_INDEX)
    with Transaction(_TABLE) as change:
        change.ensure_table()
        change.add_dynamic_set(_SET, Key.TC_CLASS, size=len(LEVELS), timeout=_SET_TIMEOUT_S)
        change.add_chain(_CHAIN, Hook.OUTPUT)
        for level in LEVELS:
            # In a cgroup namespace, the path does not reveal the root.
            is_distinct = nf.has_socket() + nf.socket_below_root_cgroup(level)
            change.add_rule(_CHAIN, is_distinct, nf.set_priority_to_cgroup(level))
        change.add_rule(_CHAIN, nf.has_socket(), nf.update_set((nf.PacketField.PRIORITY,), _SET, nf.counter()))
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock:
        sock.bind(("127.0.0.1", 0))
        sock.sendto(b"", sock.getsockname())
    digests = (int.from_bytes(element.key, sys.byteorder) for element in readback.list_elements(_TABLE, _SET))
    # The priority stays 0 if no rule has matched.
    return next(digests, 0) or None
