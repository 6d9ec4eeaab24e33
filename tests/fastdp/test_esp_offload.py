"""ESP with the module `esp4_offload`: its guards, and decapsulation beside the VXLAN device.

`script/test-guest` has a kernel with ESP.
"""

import contextlib
import os
import re
import socket
import subprocess
import threading
from collections.abc import Iterator

import pytest

from fastdp import esp, esp_offload
from fastdp.esp_rules import EspTable
from fastdp.esp_session import REQID, TrafficSelector
from lab.net import inside, run
from lab.router import wait_until
from linux.netlink.xfrm import Xfrm, XfrmState
from mesh.overlay.frames import checksum
from tests.e2e.esp import NO_ESP
from tests.fastdp.offload_lab import (
    KERNEL,
    PATIENCE_S,
    PORT,
    OffloadLab,
    exchange,
    open_offload_lab,
    read_until,
    underlay_mac,
)
from tests.namespaces import within

needs_esp = pytest.mark.skipif(bool(NO_ESP), reason="this kernel has no ESP: a kernel with CONFIG_INET_ESP")
KEY = bytes(range(esp.KEY_BYTES))
ESP_START = 14 + 20
SO_RCVBUFFORCE = 33
MARKER = b"\xff" * 6 + underlay_mac(1) + b"\x88\xb5" + b"last".rjust(50)


@pytest.mark.parametrize(
    ("release", "version", "expected"),
    [
        ("5.10.0-32-cloud-amd64", "#1 SMP Debian 5.10.223-1 (2024-08-10)", False),
        ("6.1.0-31-amd64", "#1 SMP PREEMPT_DYNAMIC Debian 6.1.128-1 (2025-02-07)", False),
        ("6.1.0-37-amd64", "#1 SMP PREEMPT_DYNAMIC Debian 6.1.140-1 (2025-05-22)", True),
        ("6.8.0-200-generic", "#200-Ubuntu SMP PREEMPT_DYNAMIC Tue Jun 10 12:00:00 UTC 2025", False),
        ("6.12.28", "#1 SMP", False),
        ("6.12.29-talos", "#1 SMP", True),
        ("7.0-rc1", "#1 SMP", True),
    ],
)
def test_kernel_is_supported_only_with_both_fixes(release: str, version: str, expected: bool) -> None:
    assert esp_offload.is_supported(release, version) == expected


@pytest.fixture(scope="module")
def shared_lab() -> Iterator[OffloadLab]:
    """Hosts with the module, whose interfaces have GRO like a NIC."""
    was_loaded = esp_offload.is_loaded()
    run("modprobe", "--all", "esp4_offload", "nf_conntrack")
    with open_offload_lab() as lab:
        for number, node in lab.nodes.items():
            run(*inside(node.namespace, "ethtool", "-K", "eth0", "gro", "on"))
            # With scatter-gather, the receiver would decrypt the very pages that a capture on the switch still holds.
            run(*inside(lab.underlay.switch, "ethtool", "-K", f"p{number}", "tso", "off", "sg", "off"))
        yield lab
    if not was_loaded:
        wait_until("the module is unused", lambda: not subprocess.call(("rmmod", "esp4_offload")), PATIENCE_S)


def remove_keys(lab: OffloadLab, number: int) -> None:
    run(*inside(lab.nodes[number].namespace, "ip", "xfrm", "state", "flush"))


def set_keys(lab: OffloadLab, number: int, inbound_reqid: int = REQID) -> None:
    """Do what `Ipsec` does for a link."""
    local, remote = f"10.99.0.{number}", f"10.99.0.{3 - number}"
    spi = esp.PLAIN_SPIS[0]

    def install() -> None:
        EspTable().ensure({PORT}, {remote}, {})
        esp_offload.guard_nonces([f"vxlan-{PORT}"])
        with Xfrm() as xfrm:
            xfrm.add_sa(XfrmState(remote, local, spi, inbound_reqid), KEY)
            xfrm.add_sa(XfrmState(local, remote, spi, REQID), KEY)
            for policy in TrafficSelector(local, remote, PORT).policies(spi):
                xfrm.set_policy(policy)

    within(lab.nodes[number].namespace, install)


@pytest.fixture
def lab(shared_lab: OffloadLab) -> OffloadLab:
    shared_lab.reset()
    # All tests use the same key. A frame of an old association, such as a container's ARP probe, would use up its
    # sequence number in the other host's new one, so both hosts lose their keys first.
    for number in shared_lab.nodes:
        remove_keys(shared_lab, number)
    for number in shared_lab.nodes:
        set_keys(shared_lab, number)
    return shared_lab


def transfer(client: socket.socket, server: socket.socket, size: int) -> None:
    content = os.urandom(size)
    sender = threading.Thread(target=client.sendall, args=(content,))
    sender.start()
    with server.makefile("rb") as stream:
        assert stream.read(size) == content
    sender.join()


def connect_past_the_device(lab: OffloadLab) -> tuple[socket.socket, socket.socket]:
    """Return UDP sockets whose datagrams host 2 decapsulates in eBPF, if the kernel is supported."""
    client, server = lab.connect(socket.SOCK_DGRAM)
    with lab.count(2) as counts:
        exchange(client, server)
    assert counts["decapsulated"] == esp_offload.is_supported()
    return client, server


def hold_back_frame(lab: OffloadLab, client: socket.socket) -> bytes:
    """Return the ESP frame of a datagram, which the switch has dropped."""
    wire = lab.capture(lab.underlay.switch, "p1")
    run(*inside(lab.underlay.switch, "bridge", "link", "set", "dev", "p1", "state", "0"))
    client.send(b"secret".ljust(700))
    while len(frame := wire.recv(2000)) < 700:
        pass
    run(*inside(lab.underlay.switch, "bridge", "link", "set", "dev", "p1", "state", "3"))
    return frame


def assert_lost(server: socket.socket) -> None:
    """Check that nothing has arrived. A veth carries a packet within the sender's system call."""
    server.settimeout(0.5)
    with pytest.raises(TimeoutError):
        server.recv(2000)


@needs_esp
@pytest.mark.release
class TestWithModule:
    def test_queued_stream_leaves_encrypted_and_repeats_no_nonce(self, lab: OffloadLab) -> None:
        host, wire = lab.nodes[1].namespace, lab.capture(lab.underlay.switch, "p1")
        wire.setsockopt(socket.SOL_SOCKET, SO_RCVBUFFORCE, 32 << 20)
        client, server = lab.connect(socket.SOCK_STREAM)
        run("tc", "-n", host, "qdisc", "add", "dev", "eth0", "root", "netem", "delay", "5ms")
        client.sendall(b"secret" * 1000)
        with server.makefile("rb") as stream:
            assert stream.read(6000) == b"secret" * 1000
        transfer(client, server, 500_000)
        run("tc", "-n", host, "qdisc", "del", "dev", "eth0", "root")
        lab.capture(host).send(MARKER)
        frames = [frame for frame in read_until(wire, b"last") if frame[6:14] == underlay_mac(1) + b"\x08\x00"]
        assert {frame[23] for frame in frames} == {socket.IPPROTO_ESP}
        assert not any(b"secret" in frame for frame in frames)
        nonces = [frame[ESP_START + 8 : ESP_START + 16] for frame in frames]
        assert len(set(nonces)) == len(nonces) > 350

    @pytest.mark.parametrize("version", [4, 6])
    @pytest.mark.parametrize("by_service", [False, True])
    def test_container_gets_the_same_packets_as_through_the_device(self, lab, version, by_service) -> None:
        client, server = lab.connect(socket.SOCK_DGRAM, version=version, by_service=by_service)
        inside_container, seen = lab.capture(lab.containers[2]), []
        can_decapsulate = esp_offload.is_supported() and (version == 4 or KERNEL >= (6, 3))
        for uses_device in (False, True):
            if uses_device:
                lab.nodes[2].end_tunnel_lifetimes()
            with lab.count(2) as counts:
                exchange(client, server, b"message")
            assert counts["decapsulated"] == (can_decapsulate and not uses_device)
            frame = read_until(inside_container, b"message")[-1]
            read_until(inside_container, b"message")
            # IPv4's identification and checksum differ.
            seen.append(frame[:18] + frame[20:24] + frame[26:] if version == 4 else frame)
        assert seen[0] == seen[1]

    def test_requests_and_bulk_data_share_a_connection(self, lab: OffloadLab) -> None:
        client, server = lab.connect(socket.SOCK_STREAM)
        for _ in range(3):
            transfer(client, server, 200_000)
            exchange(client, server)
            transfer(server, client, 200_000)

    def test_cleartext_is_refused_while_the_link_is_admitted(self, lab: OffloadLab) -> None:
        client, server = connect_past_the_device(lab)
        run(*inside(lab.nodes[1].namespace, "sh", "-c", "ip xfrm policy flush; nft delete table inet weave_esp"))
        client.send(b"clear".ljust(1000))
        assert_lost(server)
        # The containers' own small frames, such as router solicitations, are counted too.
        rules = run(*inside(lab.nodes[2].namespace, "nft", "list chain inet weave_esp clear_in"))
        assert sum(map(int, re.findall(r"bytes (\d+)", rules))) >= 1000, rules

    def test_association_of_another_program_is_refused_while_the_link_is_admitted(self, lab: OffloadLab) -> None:
        client, server = connect_past_the_device(lab)
        remove_keys(lab, 2)
        set_keys(lab, 2, inbound_reqid=7)
        client.send(b"foreign")
        assert_lost(server)

    def test_rule_of_the_host_applies_once_the_lifetime_has_ended(self, lab: OffloadLab) -> None:
        client, server = connect_past_the_device(lab)
        lab.nodes[2].set_rules(f"chain input {{ type filter hook input priority 0; udp dport {PORT} drop; }}")
        lab.nodes[2].set_tunnel_lifetimes(-1)
        for _ in range(3):
            client.send(b"denied")
        assert_lost(server)

    def test_admission_does_not_cover_another_way_in(self, lab: OffloadLab) -> None:
        client, server = connect_past_the_device(lab)
        frame, stranger = hold_back_frame(lab, client), underlay_mac(9)
        rule = f"ether saddr {stranger.hex(':')} drop"
        lab.nodes[2].set_rules(f"chain input {{ type filter hook input priority 0; {rule}; }}")
        lab.inject(frame[:6] + stranger + frame[12:])
        assert_lost(server)

    @pytest.mark.skipif(KERNEL < (5, 13), reason="this kernel's veth has no GRO: WEAVE_GUEST_KERNEL=bookworm")
    @pytest.mark.parametrize("ttl", [1, 64])
    def test_host_neither_quotes_nor_forwards_its_own_packet_that_is_sent_back(self, lab: OffloadLab, ttl: int) -> None:
        frame = hold_back_frame(lab, connect_past_the_device(lab)[0])
        host, stranger = lab.nodes[1].namespace, "10.99.0.9"
        run(*inside(host, "sysctl", "-qw", "net.ipv4.ip_forward=1"))
        run("ip", "-n", host, "neighbour", "replace", stranger, "lladdr", underlay_mac(9).hex(":"), "dev", "eth0")
        header = bytearray(frame[14:ESP_START])
        header[8], header[10:16] = ttl, bytes(2) + socket.inet_aton(stranger)
        header[10:12] = checksum(bytes(header)).to_bytes(2, "big")
        wire = lab.capture(lab.underlay.switch, "p1")
        wire.send(underlay_mac(1) + underlay_mac(9) + frame[12:14] + header + frame[ESP_START:])
        wire.settimeout(0.5)
        with contextlib.suppress(TimeoutError):
            while True:
                assert b"secret" not in wire.recv(2000)
        assert "XfrmInStateMismatch 0 " not in " ".join(run(*inside(host, "cat", "/proc/net/xfrm_stat")).split())

    @pytest.mark.parametrize("kind", ["bridge", "macvlan"])
    def test_decrypted_frame_with_another_mac_address_reaches_no_container(self, lab: OffloadLab, kind: str) -> None:
        frame = hold_back_frame(lab, connect_past_the_device(lab)[0])
        host, spy = lab.nodes[2].namespace, lab.underlay.container(8 if kind == "bridge" else 9)
        if kind == "macvlan":
            device, commands = "eth0", [f"link add link eth0 name spy netns {spy} type macvlan"]
        else:
            # The bridge has an interface without the programs, as on a second network.
            device, commands = "far", [
                "link add other up type bridge",
                "link add near master other up type veth peer name far",
                f"link add spied master other up type veth peer name spy netns {spy}",
                "link set far up",
            ]  # fmt: skip
        run("ip", "-n", host, "-batch", "-", stdin="\n".join(commands))
        run("ip", "-n", spy, "link", "set", "spy", "up")
        if kind == "bridge":
            run(*inside(host, "sh", "-c", "ethtool -K near gro on && ethtool -K far tso off"))
        listener = lab.capture(spy, "spy")
        sender = lab.capture(host, device) if kind == "bridge" else lab.capture(lab.underlay.switch, "p2")
        listener.settimeout(0.5)

        def broadcast(content: bytes) -> list[bytes]:
            sender.send(b"\xff" * 6 + content)
            received = []
            with contextlib.suppress(TimeoutError):
                while True:
                    received.append(listener.recv(2000))
            return received

        wait_until("broadcasts arrive", lambda: MARKER in broadcast(MARKER[6:]), PATIENCE_S)
        assert not any(b"secret" in one for one in broadcast(frame[6:]))
