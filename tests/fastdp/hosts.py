"""Three hosts in network namespaces, of which the second runs the eBPF programs."""

import contextlib
import os
import socket
import struct
import time
from collections.abc import Iterator
from dataclasses import dataclass

from fastdp.kernel import AttachedPrograms
from fastdp.maps import (
    KEY,
    NO_SHORT_ID,
    UPCALL_SIZE,
    FloodTree,
    KernelPathKind,
    KernelRoute,
    LinkCounters,
    ProgramConfig,
    UpcallReason,
    format_host,
    mac_key,
    pack_address,
    pack_host,
    unpack_upcall,
)
from lab.net import Underlay, inside, run
from lab.router import socket_in
from tests.namespaces import within
from tests.taps import open_tap
from weave_py.router.bridge.device import ensure_bridge
from weave_py.router.bridge.tap import CONTROL_NAME, TAP_NAME, open_control
from weave_py.router.bridge.vxlan.external import ensure_vxlan

RELAY = "02:00:00:00:00:02"
PORT = 6784
ONE, OURSELF, THREE, FOUR = 2911, 4026, 2217, 2639
LOCAL = bytes.fromhex("02aa00000200")
_ALL = 3


@dataclass(slots=True)
class Lab:
    """Three hosts; the programs run on the second, the others send and capture packets."""

    underlay: Underlay
    kernel: AttachedPrograms
    tap: int
    senders: dict[str, socket.socket]
    listeners: dict[str, socket.socket]
    # The outer TTL of the last packet that `read_sent` returned.
    ttl: int = 0

    def send(self, source: str, payload: bytes) -> None:
        self.senders[source].sendto(payload, (self.underlay.host(2).address, PORT))

    def read_sent(self, wait: float = 0.2) -> list[tuple[str, bytes]]:
        """(receiver, UDP payload) of what the second host sent, with outer headers as the reference has them."""
        time.sleep(wait)
        found: list[tuple[str, bytes]] = []
        for address, listener in self.listeners.items():
            while True:
                try:
                    data = listener.recv(65536)
                except BlockingIOError:
                    break
                if data[12:14] != b"\x08\x00" or data[23] != 17 or data[26:30] != socket.inet_aton("10.99.0.2"):
                    continue
                if struct.unpack_from(">H", data, 36)[0] != PORT:
                    continue
                assert data[15] == 0 and data[20:22] == b"\x40\0", "TOS 0, DF"
                self.ttl = data[22]
                assert data[40:42] == b"\0\0", "no UDP checksum"
                found.append((address, data[42 : 14 + struct.unpack_from(">H", data, 16)[0]]))
        return found

    def read_upcalls(self) -> list[tuple[int, int, bytes]]:
        """(reason, VNI, frame) of what came up to the daemon."""
        found: list[tuple[int, int, bytes]] = []
        while True:
            try:
                data = os.read(self.kernel.control_fd, 65536)
            except BlockingIOError:
                return found
            reason, vni, remote = unpack_upcall(data)
            if reason in list(UpcallReason) and format_host(remote).startswith("10.99.0."):
                found.append((reason, vni, data[UPCALL_SIZE:]))

    def write(self, name: str, key: int, value: bytes) -> None:
        self.kernel.maps[name].set(KEY.pack(key), value)

    def route(self, short: int, kind: KernelPathKind, hop: str = "0.0.0.0") -> None:
        # Traffic with a host is counted under its number.
        route = KernelRoute(
            kind,
            pack_host(hop),
            pack_host("10.99.0.2"),
            self.kernel.vxlan_ifindex,
            int(hop.rpartition(".")[2]),
        )
        self.write("peers", short, route.pack())


@contextlib.contextmanager
def open_lab() -> Iterator[Lab]:
    underlay = Underlay(f"wfp{os.getpid()}")
    try:
        names = {number: underlay.host(number).namespace for number in (1, 2, 3)}

        def start() -> tuple[AttachedPrograms, int]:
            ensure_bridge("weave", RELAY, 1376)
            tap, control = open_tap("weave", 1376, flood_unknown=False), open_control(65521)
            return AttachedPrograms(
                lambda port, prepare: ensure_vxlan("weave", port, 1376, floods=True, prepare=prepare),
                PORT,
                control,
                TAP_NAME,
                CONTROL_NAME,
            ), tap

        # The bridge itself must send nothing.
        run(*inside(names[2], "sysctl", "-q", "-w", "net.ipv6.conf.default.disable_ipv6=1"))
        kernel, tap = within(names[2], start)
        listeners, senders = {}, {}
        for number in (1, 3):
            address = underlay.host(number).address
            senders[address] = socket_in(names[number], socket.SOCK_DGRAM)
            listeners[address] = socket_in(names[number], socket.SOCK_RAW, socket.AF_PACKET)
            listeners[address].bind(("eth0", _ALL))
            listeners[address].setblocking(False)
        made = Lab(underlay, kernel, tap, senders, listeners)
        kernel.maps["config"].set(
            KEY.pack(0),
            ProgramConfig(OURSELF, OURSELF, kernel.sleeve_ifindex, kernel.control_ifindex, kernel.vxlan_ifindex).pack(),
        )
        for address in listeners:
            kernel.maps["sources"].set(pack_host(address), KEY.pack(int(address.rpartition(".")[2])))
        made.route(ONE, KernelPathKind.FAST, "10.99.0.1")
        for short in (THREE, FOUR):
            made.route(short, KernelPathKind.FAST, "10.99.0.3")
        for source, hop in ((ONE, THREE), (THREE, ONE), (FOUR, ONE)):
            made.write("trees", source, FloodTree((hop,), False).pack())
        made.write("trees", OURSELF, FloodTree((ONE, THREE), False).pack())
        kernel.maps["locals"].set(mac_key(LOCAL), pack_address(0, NO_SHORT_ID))
        yield made
        for sock in (*listeners.values(), *senders.values()):
            sock.close()
        kernel.close()
        os.close(tap)
    finally:
        underlay.remove()


def unicast(target: str, source: str) -> bytes:
    return bytes.fromhex(target) + bytes.fromhex(source) + b"\x08\x00" + bytes(46)


def read_link_counters(kernel: AttachedPrograms, link: int) -> LinkCounters:
    return LinkCounters.unpack(kernel.read_totals(), link)
