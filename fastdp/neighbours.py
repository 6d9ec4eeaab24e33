"""Attaches the programs that keep ARP, neighbour discovery and multicast from hosts that do not need them.

They come first on each overlay port of the bridge, and pass other frames on to the data path. Without them questions
for MAC addresses go to all hosts. Source: neighbours.bpf.c.
"""

import contextlib
import os
from collections.abc import Mapping
from pathlib import Path

from bpf import tc
from bpf.elf import parse
from bpf.loader import load
from bpf.syscall import Map

_KEY_BYTES = 16


class Neighbours:
    """The loaded programs and their maps. `existing`: maps of an earlier router, which are used if they fit.

    Raises BpfError.
    """

    def __init__(self, existing: Mapping[str, Map]) -> None:
        content = parse(Path(__file__).with_name("neighbours.bpf.o").read_bytes())
        # An earlier router's answers are out of date.
        if "answers" in existing:
            existing["answers"].close()
        loaded = load(content, existing={name: one for name, one in existing.items() if name != "answers"})
        self._programs, self._map, self._answers = loaded.programs, loaded.maps["neighbours"], loaded.maps["answers"]
        # The flood trees of multicast groups, which `fastdp.table` writes.
        self.groups = loaded.maps["groups"]

    def watch(self, device: int) -> None:
        """Attach them to a VXLAN device whose data path has the second place, or to a lone TAP. Raises AttachError."""
        self._attach(device, "ask")

    def watch_sleeve(self, device: int) -> None:
        """Attach them to sleeve's TAP beside a VXLAN device. Raises AttachError."""
        self._attach(device, "hush")

    def _attach(self, device: int, out: str) -> None:
        tc.attach(device, {"ingress": self._programs["hear"]}, tc.FIRST, "hear")
        tc.attach(device, {"egress": self._programs[out]}, tc.FIRST, out)

    def answer(self, address: bytes, mac: bytes, *, here: bool) -> None:
        """Answer questions for a packed IP address; one that is `here` answers by itself. Raises BpfError."""
        self._answers.set(address.ljust(_KEY_BYTES, b"\0"), mac + bytes((here, 0)))

    def forget(self, address: bytes) -> None:
        """Leave questions for a packed IP address to the network. Raises BpfError."""
        self._answers.delete(address.ljust(_KEY_BYTES, b"\0"))

    def close(self) -> None:
        """Close our descriptors, except that of `groups`; the programs keep running."""
        for descriptor in self._programs.values():
            with contextlib.suppress(OSError):
                os.close(descriptor)
        self._map.close()
        self._answers.close()
