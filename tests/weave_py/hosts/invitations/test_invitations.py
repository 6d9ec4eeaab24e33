"""Who gets the grant of an invitation, on simulated routers with a real component."""

import asyncio
import contextlib
import hashlib
import json
import logging
from types import SimpleNamespace
from urllib.parse import urlencode

import pytest
from nacl.public import PrivateKey, SealedBox

from mesh.base.names import PeerName
from tests.mesh.sim import Network
from weave_py.hosts.invitations import component
from weave_py.hosts.invitations.wire import Status, build_request
from weave_py.shared.http.messages import HttpError, HttpRoutes, Request
from weave_py.shared.store.store import StoreError

KEY, DAY_S = b"k" * 32, 86400
LAPTOP, THIEF, THIRD = (PrivateKey(bytes((number,)) * 32) for number in (8, 16, 24))


class Disk(dict):
    is_full = False
    flag = dict.get

    def set_flag(self, name, value):
        if self.is_full:
            raise StoreError("disk full")
        self[name] = value


class Mesh(Network):
    """Router 1 invites. `now` is its wall clock."""

    ipam = None

    def __init__(self):
        super().__init__()
        self.now, self.disk, self.components, self.tasks = 1e9, Disk(), {}, {}

    async def start(self, number, *peers):
        """Start a router, or replace it as after a crash."""
        if number in self.nodes:
            self.tasks[number].cancel()
            self.nodes[number].die()
        node = self.add(number, passwords=(b"secret",), discovery=False)
        store = self.disk if number == 1 else Disk()
        core = SimpleNamespace(router=node.router, store=store, ipam=self.ipam, log=logging.getLogger())
        made = self.components[number] = component.Invitations(core)
        made.open_channels(node.router.open_channel)
        await made.start()
        self.tasks[number] = asyncio.create_task(made.run())
        node.connect(self.nodes[peer] for peer in peers)
        self.clock.run(5)

    async def call(self, method, name, form=()):
        self.components[1].add_routes(routes := HttpRoutes())
        headers = {"content-type": "application/x-www-form-urlencoded"}
        request = Request(method, f"/invitations/{name}", headers, urlencode(form).encode())
        route = routes.find(request)
        assert route.root_only
        return json.loads((await route.handler(request)).body or "null")

    async def invite(self, name, *labels, seconds=DAY_S, key=KEY, peer=0):
        seats = [("seat", f"{label} {peer} 1 {label.encode().hex()}") for label in labels or [name]]
        await self.call("POST", name, [("key", key.hex()), ("seconds", seconds), *seats])

    def dial(self, number, host="192.0.2.1"):
        sent = bytearray()
        wire = SimpleNamespace(send=sent.extend, abort=lambda: None, unsent=lambda: 0)
        return self.nodes[number].router.add_stream(wire, local=("10.0.0.1", 6783), remote=(host, 9)), sent

    async def send(self, request, via=1):
        """Return the status and the box."""
        connection, sent = self.dial(via)
        for byte in request.encode():
            connection.receive(bytes((byte,)))
        async with asyncio.timeout(60):
            while len(sent) == 7:
                await asyncio.sleep(0.001)
                self.clock.run(0.001)
        connection.on_stream_lost("EOF")
        assert int.from_bytes(sent[8:10]) == len(sent[10:])
        return Status(sent[7]), bytes(sent[10:])

    async def ask(self, host, via=1, key=KEY):
        """Return the grant's text, or the status of a refusal."""
        status, box = await self.send(build_request(PeerName(1), key, bytes(host.public_key)), via)
        return SealedBox(host).decrypt(box).decode() if status is Status.GRANTED else status


@pytest.fixture
async def mesh(monkeypatch):
    made = Mesh()
    monkeypatch.setattr(component, "time", SimpleNamespace(time=lambda: made.now))
    monkeypatch.setattr(component, "TIMING", SimpleNamespace(store_retry=0.01))
    await made.start(1)
    yield made
    for task in made.tasks.values():
        task.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await task


def test_request_has_the_documented_bytes():
    ident = hashlib.blake2b(key=KEY, person=b"weave invite id", digest_size=16).digest()
    proof = hashlib.blake2b(b"p" * 32, key=KEY, person=b"weave invite req", digest_size=32).digest()
    assert build_request(PeerName(1), KEY, b"p" * 32).encode() == b"invite1\0\0\0\0\0\1" + ident + b"p" * 32 + proof


async def test_only_the_first_host_gets_the_grant_whenever_the_router_crashes(mesh):
    await mesh.invite("laptop")
    for host, expected in ((LAPTOP, "laptop"), (THIEF, Status.USED), (LAPTOP, "laptop")):
        await mesh.start(1)
        assert await mesh.ask(host) == expected
    assert not any(mesh.nodes[1].router.refusals.values())


async def test_hosts_that_ask_at_once_get_different_seats(mesh):
    await mesh.start(2, 1)
    await mesh.invite("edge", "edge-1", "edge-2")
    answers = await asyncio.gather(mesh.ask(LAPTOP), mesh.ask(THIEF, via=2), mesh.ask(THIRD, via=2))
    assert set(answers) == {"edge-1", "edge-2", Status.USED}


async def test_observed_request_helps_nobody_else(mesh):
    await mesh.invite("laptop")
    request = build_request(PeerName(1), KEY, bytes(LAPTOP.public_key))
    assert await mesh.send(request._replace(public_key=bytes(THIEF.public_key))) == (Status.UNKNOWN, b"")
    assert await mesh.send(build_request(PeerName(1), KEY, bytes(32))) == (Status.UNKNOWN, b"")
    assert await mesh.ask(THIEF, key=b"x" * 32) is Status.UNKNOWN
    status, box = await mesh.send(request)
    assert status is Status.GRANTED and b"laptop" not in box
    assert await mesh.ask(LAPTOP) == "laptop"


async def test_request_crosses_relays_while_the_inviter_is_reachable(mesh):
    await mesh.start(2, 1)
    await mesh.start(3, 2)
    await mesh.invite("laptop")
    assert await mesh.ask(LAPTOP, via=3) == "laptop"
    mesh.nodes[1].die()
    mesh.clock.run(5)
    assert await mesh.ask(LAPTOP, via=3) is Status.UNREACHABLE


async def test_full_disk_hands_out_nothing_but_withdraws(mesh):
    await mesh.invite("laptop")
    await mesh.invite("other", key=b"o" * 32)
    mesh.disk.is_full = True
    assert [await mesh.ask(LAPTOP), await mesh.ask(LAPTOP)] == [Status.NOT_STORED] * 2
    await mesh.call("DELETE", "other")
    assert await mesh.ask(THIRD, key=b"o" * 32) is Status.UNKNOWN
    with pytest.raises(HttpError, match="disk full"):
        await mesh.invite("third", key=b"t" * 32)
    mesh.disk.is_full = False
    assert await mesh.ask(LAPTOP) == "laptop"
    await mesh.start(1)
    assert await mesh.ask(THIRD, key=b"o" * 32) is Status.UNKNOWN


async def test_withdrawal_ends_a_fleet_or_one_of_its_seats(mesh):
    await mesh.invite("edge", "edge-1", "edge-2", "edge-3")
    await mesh.call("DELETE", "edge-1")
    assert await mesh.ask(LAPTOP) == "edge-2"
    expected = {"used": ["edge-2"], "free": ["edge-3"], "remaining": [], "unissued": ["edge-1", "edge-3"]}
    assert await mesh.call("DELETE", "edge") == expected
    await mesh.start(1)
    assert [await mesh.ask(LAPTOP), await mesh.ask(THIEF)] == [Status.UNKNOWN] * 2


@pytest.mark.parametrize(("jump", "expected"), [(DAY_S - 1, "laptop"), (DAY_S, Status.UNKNOWN), (-1e9, Status.UNKNOWN)])
async def test_invitation_holds_only_in_its_time_and_survives_a_wrong_clock(mesh, jump, expected):
    await mesh.invite("laptop")
    mesh.now += jump
    assert await mesh.ask(LAPTOP) == expected
    mesh.now -= jump
    assert await mesh.ask(LAPTOP) == "laptop"


@pytest.mark.parametrize("restarts", [False, True])
async def test_clock_that_is_set_back_neither_prolongs_nor_revives(mesh, restarts):
    await mesh.invite("laptop", seconds=DAY_S if restarts else 1)
    if restarts:
        mesh.now += DAY_S
        await mesh.start(1)
        mesh.now -= DAY_S
    async with asyncio.timeout(60):
        while KEY.hex() in mesh.disk["invitations"]:
            await asyncio.sleep(0.01)
    assert await mesh.ask(LAPTOP) is Status.UNKNOWN


async def test_state_from_a_backup_does_not_hand_out_the_key_of_a_member(mesh):
    await mesh.invite("laptop", peer=2)
    backup = dict(mesh.disk)
    assert await mesh.ask(LAPTOP) == "laptop"
    mesh.disk.update(backup)
    await mesh.start(1)
    await mesh.start(2, 1)
    assert await mesh.ask(THIEF) is Status.USED


@pytest.mark.parametrize(("owners", "answer"), [({1}, "laptop"), ({1, 2}, Status.USED)])
async def test_seat_of_a_sleeping_host_that_owns_addresses_is_not_free(mesh, owners, answer):
    await mesh.invite("laptop", peer=2)
    mesh.ipam = SimpleNamespace(ready=True, ring=SimpleNamespace(owners=lambda: owners))
    await mesh.start(1)
    assert await mesh.ask(THIEF) == answer


async def test_many_bad_requests_hold_bounded_state_and_keep_no_host_out(mesh):
    await mesh.start(2, 1)
    await mesh.invite("laptop")
    stored, router = dict(mesh.disk), mesh.nodes[2].router
    request = build_request(PeerName(1), b"x" * 32, bytes(THIEF.public_key)).encode()
    for number in range(1000):
        mesh.dial(2, f"198.51.100.{number % 8}")[0].receive((request, request[:9], request * 2)[number % 3])
    assert len(router.handshaking) <= mesh.limits.pending_handshakes
    assert mesh.disk == stored and await mesh.ask(LAPTOP, via=2) == "laptop"
    mesh.clock.run(mesh.timing.header_timeout + 1)
    assert not router.handshaking and list(router.connections) == [1]
