"""Installs and removes the programs of senders.bpf.c, and the packet rules that complete them.

All of it outlives the router. Source: tuntap.rst and nf_tables.h of Linux.
"""

import fcntl
import socket
import struct
from collections.abc import Mapping, Sequence
from pathlib import Path

from linux.bpf import tc, tcx
from linux.bpf.elf import parse_object
from linux.bpf.loader import SOCKET_FILTER, load_object
from linux.netlink.links import get_link
from linux.nft import expressions as nf
from linux.nft.own_tables import SENDER_LABELS
from linux.nft.ruleset import Hook

_CHAIN = "output"
# Other programs' rules may set a priority, so ours write one after them.
_LAST = 10000
_LABEL, _TAP_FILTER = "weave_label", "weave_tap"
_INJECTED = 0x7E210000
_TUNSETFILTEREBPF, _NO_PROGRAM = 0x800454E1, -1


class SenderPrograms:
    """The loaded programs. Raises BpfError, ObjectError."""

    def __init__(self) -> None:
        content = parse_object(Path(__file__).with_name("senders.bpf.o").read_bytes())
        programs, maps = load_object(content, only=(_LABEL,))
        self._label = programs[_LABEL]
        self._tap_filter = load_object(content, SOCKET_FILTER, maps, (_TAP_FILTER,)).programs[_TAP_FILTER]
        self.own_sockets = maps["own_sockets"]

    def label_bridge(self, bridge: str, flood_ports: Sequence[str]) -> None:
        """Label what is written to the bridge. `flood_ports` take its floods to peers. Raises NftError, OSError."""
        self._attach_label(bridge)
        is_unchecked, label = nf.packet_type(socket.PACKET_HOST), nf.set_priority(_INJECTED)
        rules = SENDER_LABELS.describe()
        rules.add_chain(_CHAIN, Hook.OUTPUT, _LAST)
        for port in flood_ports:
            rules.add_rule(_CHAIN, is_unchecked, nf.out_interface(port), label, comment=f"past tc, to {port}")
        SENDER_LABELS.ensure(rules)

    def filter_taps(self, taps: Mapping[str, int]) -> None:
        """Drop injected frames at TAP devices, given by name and descriptor. Raises OSError."""
        for name, descriptor in taps.items():
            if self._attach_label(name):
                fcntl.ioctl(descriptor, _TUNSETFILTEREBPF, struct.pack("i", self._tap_filter))

    def _attach_label(self, interface: str) -> bool:
        """Attach the program before all others, whose verdicts may skip it. Return False if the interface is gone."""
        if (link := get_link(interface)) is None:
            return False
        if tcx.is_usable(link.index, self._label):
            tcx.ensure_first_program(link.index, self._label, "egress")
            return True
        try:
            tc.ensure_filter(link.index, "egress", self._label, tc.FIRST_PRIORITY, _LABEL)
        except tc.AttachError as error:
            raise tc.AttachError(error.errno, f"{interface}: {error.strerror}") from error
        return True


def remove_tap_filter(descriptor: int) -> None:
    """Raises OSError."""
    fcntl.ioctl(descriptor, _TUNSETFILTEREBPF, struct.pack("i", _NO_PROGRAM))


def remove_labels(bridge: str) -> None:
    """Undo `label_bridge`. Raises NftError, OSError."""
    rules = SENDER_LABELS.describe()
    rules.absent_chains.add(_CHAIN)
    SENDER_LABELS.ensure(rules)
    if (link := get_link(bridge)) is not None:
        tcx.remove_program(link.index, _LABEL, "egress")
        if any(entry.name == _LABEL for entry in tc.list_filters(link.index, "egress")):
            tc.detach(link.index, "egress", tc.FIRST_PRIORITY)
