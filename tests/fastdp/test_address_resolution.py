"""In a sparse mesh, the programs send a first ARP request or neighbour solicitation to its target's owner alone."""

import socket
import time
from ipaddress import IPv6Address, ip_address
from random import Random

import pytest

from fastdp.codec import encode_packet
from fastdp.maps import KEY, ROUTER, FloodTree, KernelPathKind
from fastdp.offload_maps import KernelBinding, pack_binding_host
from lab.net import run
from lab.router import socket_in
from linux.bpf.syscall import run_program
from mesh.base.names import PeerName
from tests.fastdp.hosts import FOUR, LOCAL, ONE, OURSELF, THREE, Lab, open_lab
from weave_py.router.bridge.inet6 import build_dad_probe, build_solicitation

OWNER, OWNER_MAC = PeerName(4), bytes.fromhex("02aa00000400")
SENDERS = {4: ip_address("10.32.0.2").packed, 6: ip_address("fd00::2").packed}
TARGETS = {4: ip_address("10.32.0.4").packed, 6: ip_address("fd00::4").packed}
both_families = pytest.mark.parametrize("version", [4, 6])


def build_request(target: bytes, sender: bytes, mac: bytes = LOCAL) -> bytes:
    if len(target) == 4:
        return b"\xff" * 6 + mac + bytes.fromhex("0806 0001 0800 0604 0001") + mac + sender + bytes(6) + target
    group, packet = build_solicitation(mac, IPv6Address(target))
    return group + mac + b"\x86\xdd" + packet[:8] + sender + packet[24:]


class Host:
    """The second host in a sparse mesh, with a container's port. The owner of `TARGETS` is behind a relay."""

    def __init__(self, lab: Lab) -> None:
        self.lab, self.maps = lab, lab.kernel.maps
        namespace = lab.underlay.host(2).namespace
        run(
            "ip", "-n", namespace, "link", "add", "port", "up", "master", "weave", "type", "veth", "peer", "name", "pod"
        )
        run("ip", "-n", namespace, "link", "set", "pod", "up")
        self.pod = socket_in(namespace, socket.SOCK_RAW, socket.AF_PACKET)
        self.pod.bind(("pod", 0))

    def reset(self) -> None:
        self.maps["requests"].set(KEY.pack(0), bytes(self.maps["requests"].info.value_size))
        self.maps["router"].set(KEY.pack(0), ROUTER.pack(1 << 62, b"", b""))
        self.maps["short_ids"].set(pack_binding_host(None), KEY.pack(OURSELF))
        self.maps["short_ids"].set(pack_binding_host(OWNER), KEY.pack(FOUR))
        self.lab.route(FOUR, KernelPathKind.FAST, "10.99.0.3")
        self.lab.write("trees", OURSELF, FloodTree((ONE, THREE), False).pack())
        for address in self.lab.kernel.offload.list_bindings():
            self.lab.kernel.offload.delete_binding(address)
        for target in TARGETS.values():
            self.lab.kernel.offload.set_binding(target, KernelBinding(OWNER_MAC, OWNER), 0)

    def send(self, frame: bytes) -> list[tuple[str, bytes]]:
        """Send a frame from the container, and return the VXLAN packets that leave the host."""
        self.pod.send(frame)
        return self.lab.read_sent(0.02)

    def floods(self, frame: bytes) -> bool:
        copies = [
            (host, encode_packet(OURSELF, hop, frame)) for host, hop in (("10.99.0.1", ONE), ("10.99.0.3", THREE))
        ]
        return self.send(frame) == copies

    def directs(self, frame: bytes) -> bool:
        return self.send(frame) == [("10.99.0.3", encode_packet(OURSELF, FOUR, OWNER_MAC + frame[6:]))]


@pytest.fixture(scope="module")
def shared_host():
    with open_lab() as lab:
        host = Host(lab)
        with host.pod:
            yield host


@pytest.fixture
def host(shared_host: Host) -> Host:
    shared_host.reset()
    return shared_host


@both_families
def test_first_request_of_each_sender_is_directed_and_repetitions_are_flooded(host, version):
    request = build_request(TARGETS[version], SENDERS[version])
    assert host.directs(request) and host.lab.ttl == 64
    assert host.floods(request) and host.floods(request)
    assert host.directs(build_request(TARGETS[version], SENDERS[version], bytes.fromhex("02aa00000201")))


def test_request_is_remembered_for_ten_seconds(host):
    request, before = build_request(TARGETS[4], SENDERS[4]), int(time.monotonic())
    assert host.directs(request)
    deadlines = set(memoryview(host.maps["requests"].get(KEY.pack(0))).cast("I")) - {0}
    assert len(deadlines) == 1 and before <= deadlines.pop() - 10 <= time.monotonic()
    host.maps["requests"].set(KEY.pack(0), KEY.pack(before) * (1 << 15))
    assert host.directs(request)


@both_families
def test_request_for_a_local_address_leaves_the_host_only_when_repeated(host, version):
    host.lab.kernel.offload.set_binding(TARGETS[version], KernelBinding(OWNER_MAC, None), 0)
    request = build_request(TARGETS[version], SENDERS[version])
    assert host.send(request) == []
    assert host.floods(request)


def test_probes_announcements_and_tagged_requests_are_flooded(host):
    request, target = build_request(TARGETS[4], SENDERS[4]), IPv6Address(TARGETS[6])
    frames = [build_request(TARGETS[4], bytes(4)), build_request(TARGETS[4], TARGETS[4])]
    frames += [
        group + LOCAL + b"\x86\xdd" + rest
        for group, rest in (build_dad_probe(target), build_solicitation(LOCAL, target))
    ]
    for frame in (*frames, request[:12] + b"\x81\0\0\5" + request[12:]):
        host.reset()
        assert host.floods(frame), frame.hex()


@both_families
@pytest.mark.parametrize("fault", ["full mesh", "no binding", "unknown host", "sleeve", "router away"])
def test_request_is_flooded_unless_its_owner_is_known_and_on_fastdp(host, version, fault):
    {
        "full mesh": lambda: host.maps["short_ids"].delete(pack_binding_host(None)),
        "no binding": lambda: host.lab.kernel.offload.delete_binding(TARGETS[version]),
        "unknown host": lambda: host.maps["short_ids"].delete(pack_binding_host(OWNER)),
        "sleeve": lambda: host.lab.route(FOUR, KernelPathKind.SLEEVE),
        "router away": lambda: host.maps["router"].set(KEY.pack(0), ROUTER.pack(0, b"", b"")),
    }[fault]()
    assert host.floods(build_request(TARGETS[version], SENDERS[version]))


def run_egress(host: Host, frame: bytes) -> bytes:
    """Return a frame as the program leaves it."""
    return run_program(host.lab.kernel.loaded.forwarding["egress"], frame).frame


def test_burst_of_first_requests_is_hardly_flooded_and_hides_no_repetition(host):
    host.lab.write("trees", OURSELF, FloodTree((), False).pack())
    targets = [bytes((10, 33, *divmod(number, 256))) for number in range(100)]
    for target in targets:
        host.lab.kernel.offload.set_binding(target, KernelBinding(OWNER_MAC, OWNER), 0)
    requests = [build_request(one, SENDERS[4], LOCAL[:5] + bytes((pod,))) for pod in range(20) for one in targets]
    assert sum(run_egress(host, request) == request for request in requests) < len(requests) / 100
    assert all(run_egress(host, request) == request for request in requests)


def is_directed(frame: bytes) -> bool:
    """The rule for a first request, by the layouts in RFC 826 and RFC 4861."""
    if frame[12:22] == bytes.fromhex("0806 0001 0800 0604 0001"):
        return frame[:6] == b"\xff" * 6 and frame[38:42] == TARGETS[4] and frame[28:32] not in (bytes(4), TARGETS[4])
    if (frame[12:14], frame[20:21], frame[54:55], frame[62:78]) != (b"\x86\xdd", b"\x3a", b"\x87", TARGETS[6]):
        return False
    is_global = any(frame[22:26]) and not IPv6Address(frame[22:38]).is_link_local
    return is_global and frame[:6] == b"\x33\x33\xff" + TARGETS[6][-3:]


@both_families
def test_mutated_frame_changes_only_in_its_destination_and_only_if_it_is_a_request(host, version):
    host.lab.write("trees", OURSELF, FloodTree((), False).pack())
    rng, directed = Random(version), 0
    # The kernel runs no program on a frame that is shorter than its IP header.
    shortest = {4: 34, 6: 54}[version]
    for _ in range(1000):
        mutated = bytearray(build_request(TARGETS[version], SENDERS[version]) + rng.randbytes(rng.randrange(20)))
        for _ in range(rng.randrange(3)):
            at = rng.choice([*range(6), *range(12, len(mutated))])
            mutated[at] = rng.choice((0, 0xFE, 0xFF, mutated[at] ^ 1 << rng.randrange(8)))
        frame = bytes(mutated[: rng.randrange(shortest, 2 * len(mutated))])
        host.maps["requests"].set(KEY.pack(0), bytes(4 << 15))
        assert run_egress(host, frame) == (OWNER_MAC + frame[6:] if is_directed(frame) else frame), frame.hex()
        directed += is_directed(frame)
    assert 200 < directed < 800
