"""Transmit devices send the same packets as the program, and accept none."""

import asyncio
import contextlib
import logging
import socket
import time
from collections.abc import Callable, Coroutine, Iterator, Sequence

import pytest

from fastdp import transmit_devices
from fastdp.codec import encode_packet
from fastdp.kernel import KernelError
from fastdp.maps import KernelPathKind
from fastdp.timing import Timing
from fastdp.transmit_devices import TransmitPool, Tunnel
from lab.net import inside, run
from lab.router import socket_in
from linux.netlink.links import interface_name
from linux.netlink.rtnetlink import Rtnetlink
from tests.fastdp.hosts import LISTENS, OURSELF, THREE, Lab, unicast
from tests.namespaces import namespace, within
from weave_py.bridge.vxlan import transmit
from weave_py.links.datapaths.transmit_devices import TransmitDevices

FAR = "02aa00000900"
OWN = "02cc00000001"


@contextlib.contextmanager
def container(made: Lab) -> Iterator[Callable[[bytes], object]]:
    """Something on the bridge that sends frames."""
    name = made.underlay.host(2).namespace
    run("ip", "-n", name, "link", "add", "c0", "master", "weave", "type", "veth", "peer", "name", "c1")
    for link in ("c0", "c1", "weave"):
        run("ip", "-n", name, "link", "set", link, "up")
    time.sleep(1)
    with socket_in(name, socket.SOCK_RAW, socket.AF_PACKET) as sender:
        sender.bind(("c1", 0))
        yield lambda frame: sender.send(frame)


@pytest.mark.parametrize("size", [46, 1376])
def test_transmit_device_sends_the_same_packet_as_the_program(lab: Lab, size: int) -> None:
    frame = bytes.fromhex(FAR + OWN) + b"\x88\xb5" + bytes(size)
    lab.send("10.99.0.3", encode_packet(THREE, OURSELF, unicast(OWN, FAR)))
    with container(lab) as send:
        lab.read_sent()
        for tx_ifindex in (0, lab.tunnel(0, "10.99.0.3", THREE)):
            lab.route(THREE, KernelPathKind.FAST, "10.99.0.3", tx_ifindex)
            before = lab.kernel.read_link_counters(3)
            send(frame)
            # `read_sent` checks the outer headers.
            assert lab.read_sent() == [("10.99.0.3", encode_packet(OURSELF, THREE, frame))]
            now = lab.kernel.read_link_counters(3).since(before)
            assert (now.frames_out, now.bytes_out) == (1, len(frame))
    shown = run("ip", "-n", lab.underlay.host(2).namespace, "-s", "link", "show", "vethwe-w0").splitlines()
    assert shown[-1].split()[1] == "1"


def test_transmit_device_drops_incoming_packets(lab: Lab) -> None:
    """A packet to its port reaches neither a socket of the host, nor the bridge, nor another host."""
    name = lab.underlay.host(2).namespace
    lab.tunnel(0, "10.99.0.3", THREE)
    mac = run("ip", "-n", name, "link", "show", "vethwe-w0").partition("link/ether ")[2].split()[0]
    inner = bytes.fromhex(mac.replace(":", "") + OWN) + b"\x08\x00" + build_datagram("10.77.0.1", "10.99.0.2", 5005)
    for setting in ("all", "default", "vethwe-w0"):
        run(*inside(name, "sysctl", "-q", "-w", f"net.ipv4.conf.{setting}.rp_filter=0"))
    with socket_in(name, socket.SOCK_DGRAM) as open_:
        open_.bind(("10.99.0.2", 5005))
        open_.setblocking(False)
        for number in range(4):
            data = b"\x08\0\0\0" + (number << 8).to_bytes(4, "big") + inner
            lab.senders["10.99.0.1"].sendto(data, ("10.99.0.2", LISTENS))
        assert lab.read_sent() == []
        with pytest.raises(BlockingIOError):
            open_.recv(100)
        assert lab.kernel.read_counts()["refused"] == 1
        # The host would have taken it: without the program it arrives.
        run("tc", "-n", name, "qdisc", "del", "dev", "vethwe-w0", "clsact")
        lab.senders["10.99.0.1"].sendto(b"\x08\0\0\0\0\0\x01\0" + inner, ("10.99.0.2", LISTENS))
        time.sleep(0.2)
        assert open_.recv(100) == b"forged"


def build_datagram(source: str, target: str, port: int) -> bytes:
    """An IPv4 packet with a few bytes of UDP."""
    content = bytes.fromhex("04d2") + port.to_bytes(2, "big") + (8 + 6).to_bytes(2, "big") + b"\0\0" + b"forged"
    header = bytearray(b"\x45\0" + (20 + len(content)).to_bytes(2, "big") + b"\0\0\0\0\x40\x11\0\0")
    header += socket.inet_aton(source) + socket.inet_aton(target)
    total = sum(int.from_bytes(header[at : at + 2], "big") for at in range(0, 20, 2))
    total = (total & 0xFFFF) + (total >> 16)
    header[10:12] = ((~total) & 0xFFFF).to_bytes(2, "big")
    return bytes(header) + content


class World:
    """A pool of devices in one namespace, whose activation may fail."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self.refuse = False
        self.changes = 0
        self.tunnels = TransmitPool(
            loop, TransmitDevices(1376), self.seal, self.changed, logging.getLogger("test.transmit")
        )

    def seal(self, index: int) -> None:
        if self.refuse:
            raise KernelError("it cannot be set up: Address already in use")
        with Rtnetlink() as netlink:
            netlink.set_up(index)

    def changed(self) -> None:
        self.changes += 1

    async def reconcile(self, *wanted: Tunnel, used: tuple[int, ...] = ()) -> None:
        """Until there is nothing left to do."""
        for _ in range(12):
            self.tunnels.reconcile(wanted, used)
            await asyncio.sleep(0.1)

    def names(self, *wanted: Tunnel) -> list[str]:
        return [interface_name(self.tunnels.find_ifindex(one)) for one in wanted]


def tunnel(number: int, local: str = "127.0.0.1") -> Tunnel:
    return Tunnel(local, f"127.0.1.{number}", 6784, number)


def play(scenario: Callable[[], Coroutine[None, None, None]]) -> None:
    with namespace() as name:
        within(name, lambda: asyncio.run(scenario()))


def world() -> World:
    return World(asyncio.get_running_loop())


async def there() -> Sequence[transmit.TransmitDevice]:
    """Return all transmit devices."""
    return await asyncio.to_thread(transmit.list_devices)


def test_pool_creates_desired_devices_and_removes_unused_ones() -> None:
    one, two, other = tunnel(1), tunnel(2), tunnel(1, "127.0.0.2")

    async def scenario() -> None:
        made = world()
        await made.reconcile(one, two)
        assert made.names(one, two) == ["vethwe-w0", "vethwe-w1"] and made.changes == 2
        # It is no longer desired, but still in use.
        previous = made.tunnels.find_ifindex(one)
        await made.reconcile(other, two, used=(previous,))
        assert interface_name(previous) == "vethwe-w0" and made.names(other) == ["vethwe-w2"]
        await made.reconcile(other, two)
        assert interface_name(previous) == "" and made.tunnels.find_ifindex(one) == 0
        assert len(made.tunnels.list_ifindexes()) == len(await there()) == 2
        # They listen on one port.
        assert len({device.local_port for device in await there()}) == 1
        made.tunnels.close()

    play(scenario)


def test_device_removed_by_another_program_is_recreated() -> None:
    async def scenario() -> None:
        made = world()
        await made.reconcile(tunnel(1))
        await asyncio.to_thread(transmit.remove_all)
        made.tunnels.reconcile([tunnel(1)], ())
        assert made.tunnels.find_ifindex(tunnel(1)) == 0 and made.changes == 2, "at once"
        await made.reconcile(tunnel(1))
        assert made.names(tunnel(1)) == ["vethwe-w0"]
        made.tunnels.close()

    play(scenario)


def test_a_removed_device_is_reported_until_it_is_replaced() -> None:
    async def scenario() -> None:
        made = world()
        await made.reconcile(tunnel(1))
        made.refuse = True
        await asyncio.to_thread(transmit.remove_all)
        await made.reconcile(tunnel(1))
        with pytest.raises(KernelError, match=r"the transmit device for 127\.0\.1\.1 is gone"):
            made.tunnels.check_devices()
        made.refuse = False
        async with asyncio.timeout(20):
            while not made.tunnels.find_ifindex(tunnel(1)):
                await made.reconcile(tunnel(1))
        assert made.tunnels.check_devices() == ()
        made.tunnels.close()

    play(scenario)


def test_complete_devices_are_adopted_and_incomplete_ones_removed() -> None:
    async def scenario() -> None:
        made = world()
        await made.reconcile(tunnel(1), tunnel(2))
        before = made.tunnels.list_ifindexes()
        made.tunnels.close()
        await asyncio.to_thread(run, "ip", "link", "add", "vethwe-w7", "type", "vxlan", "id", "9", "dstport", "7999")
        made = world()
        assert made.tunnels.list_ifindexes() == before and len(await there()) == 2
        await made.reconcile(tunnel(1), tunnel(2), tunnel(3))
        assert (
            set(before) < set(made.tunnels.list_ifindexes())
            and len({device.local_port for device in await there()}) == 1
        )
        made.tunnels.close()

    play(scenario)


def test_adopted_devices_are_spared_until_their_neighbours_connect(monkeypatch: pytest.MonkeyPatch) -> None:
    async def scenario() -> None:
        made = world()
        await made.reconcile(tunnel(1), tunnel(2))
        before = made.tunnels.list_ifindexes()
        made.tunnels.close()
        made = world()
        await made.reconcile(tunnel(3))
        assert set(before) < set(made.tunnels.list_ifindexes()), "their neighbours have not connected yet"
        made.tunnels.close()
        monkeypatch.setattr(transmit_devices, "TIMING", Timing(inherited_tx_device=0.0))
        made = world()
        await made.reconcile(tunnel(3))
        assert made.names(tunnel(3)) == ["vethwe-w2"] and len(await there()) == 1
        made.tunnels.close()

    play(scenario)


def test_failed_device_is_removed_reported_and_retried_later(monkeypatch: pytest.MonkeyPatch) -> None:
    async def scenario() -> None:
        made = world()
        made.refuse = True
        await made.reconcile(tunnel(1))
        assert made.tunnels.problem.endswith("Address already in use") and not await there() and not made.changes
        made.refuse = False
        await made.reconcile(tunnel(1))
        assert not made.tunnels.list_ifindexes(), "not at once"
        made.tunnels.close()
        monkeypatch.setattr(transmit_devices, "TIMING", Timing(tx_device_retry=0.0))
        made = world()
        made.refuse = True
        made.tunnels.reconcile([tunnel(1)], ())
        await asyncio.sleep(0.3)
        made.refuse = False
        await made.reconcile(tunnel(1))
        assert made.names(tunnel(1)) == ["vethwe-w0"] and not made.tunnels.problem
        made.tunnels.close()

    play(scenario)


def test_pool_creates_at_most_the_maximum_number_of_devices(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(transmit_devices, "MAX_DEVICES", 2)

    async def scenario() -> None:
        made = world()
        await made.reconcile(tunnel(1), tunnel(2), tunnel(3))
        assert [bool(made.tunnels.find_ifindex(tunnel(number))) for number in (1, 2, 3)] == [True, True, False]
        await made.reconcile(tunnel(2), tunnel(3))
        assert [bool(made.tunnels.find_ifindex(tunnel(number))) for number in (1, 2, 3)] == [False, True, True]
        made.tunnels.close()

    play(scenario)
