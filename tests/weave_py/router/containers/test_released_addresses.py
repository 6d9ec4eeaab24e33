"""Which conntrack entries two routers delete, and when, between the owners of an address."""

import asyncio
import errno
import logging
from collections import defaultdict
from functools import partial
from types import SimpleNamespace
from unittest.mock import MagicMock, Mock

import pytest

from mesh.base.interfaces import GossipError
from mesh.base.names import PeerName
from mesh.base.timing import TIMING
from mesh.overlay.bindings import BindingTable
from tests.weave_py.shared.ipam.hub import hub
from tests.weave_py.shared.kube_api.members import until
from weave_py.router.containers import conntrack_cleanup, released_addresses
from weave_py.shared.ipam.inet6 import Families

HOST, PEER = PeerName(1), PeerName(2)


class Pair:
    """The pods run on HOST. The `tracked` addresses have entries on `tracker`. Messages wait while PEER `is_slow`."""

    def __init__(self, ipam, store):
        self.store = store
        self.ipam, self.tracked, self.listings = ipam, set(), defaultdict(int)
        self.is_slow, self.backlog, self.tracker = False, [], PEER
        self.host, self.peer = self._create(HOST, PEER, ipam), self._create(PEER, HOST, Mock(universe=ipam.universe))

    def _create(self, name, other, ipam):
        incarnations = MagicMock(ourself=name, timing=TIMING, peers={other}, incarnation_of=lambda name: 7)
        channel = MagicMock(incarnations=incarnations)
        channel.broadcast_update = partial(self._send, "on_broadcast", name, other)
        channel.unicast = partial(self._send, "on_unicast", name)
        # In the place of the address families, `find_entries` learns which router calls it.
        router = released_addresses.ReleasedAddresses(
            name, ipam, lambda: name, BindingTable(name), self.store, logging.getLogger("test")
        )
        router.open_channels(lambda *arguments, digest: channel)
        return router

    def _send(self, method, sender, receiver, message):
        deliver = partial(getattr((self.host if receiver == HOST else self.peer)._replica, method), sender, message)
        self.backlog.append(deliver) if self.is_slow else asyncio.get_running_loop().call_soon(deliver)

    def find_entries(self, numbers, router):
        self.listings[router] += 1
        return {one: [] for one in set(self.tracked) if router == self.tracker and int.from_bytes(one) in numbers}

    async def restart_host(self, *, crashes=False):
        if not crashes:
            await self.host.stop()
        self.host = self._create(HOST, PEER, self.ipam)
        await self.host.load()
        await self.host.start()

    async def add(self, pod, cidr=None):
        await self.ipam.claim(pod, cidr) if cidr else (cidr := await self.ipam.allocate(pod))
        await self.host.clear_address(cidr)
        return cidr


@pytest.fixture
async def pair(monkeypatch):
    flags = {}
    store = Mock(flag=flags.get, set_flag=flags.__setitem__, remove_flag=flags.pop)
    async with hub("consensus=1") as made:
        pair = Pair(made.peers[1], store)
        monkeypatch.setattr(conntrack_cleanup, "find_entries", pair.find_entries)
        monkeypatch.setattr(
            conntrack_cleanup, "delete_entries", lambda found: pair.tracked.difference_update(found) or 0
        )
        monkeypatch.setattr(conntrack_cleanup, "_PAUSE_FACTOR", 0)
        tasks = [asyncio.create_task(one._cleaner.reconciler.run()) for one in (pair.host, pair.peer)]
        yield pair
        for task in tasks:
            task.cancel()
        await asyncio.wait(tasks)


@pytest.mark.parametrize("count", [2, 70])
async def test_only_the_first_pods_make_hosts_read_their_tables(pair, count):
    await asyncio.gather(*(pair.add(f"first{number}") for number in range(count)))
    for number in range(count):
        await pair.add(f"pod{number}")
    # The pods that come during a cleanup share the next one.
    assert pair.listings[HOST] == pair.listings[PEER] <= 2


@pytest.mark.parametrize("count", [2, 20])
async def test_releases_during_a_pause_share_the_cleanup_that_an_heir_waits_for(pair, monkeypatch, count):
    monkeypatch.setattr(conntrack_cleanup, "_PAUSE_FACTOR", 1e12)
    cidrs = [await pair.add(f"pod{number}") for number in range(count)]
    pair.tracked |= {cidr.addr.packed for cidr in cidrs}
    for number in range(count):
        await pair.ipam.delete(f"pod{number}")
    await pair.add("heir", cidrs[0])
    assert (pair.tracked, pair.listings[PEER]) == (set(), 2)


@pytest.mark.parametrize(("crashes", "listings"), [([False], 1), ([False, False], 1), ([True], 2), ([False, True], 2)])
async def test_first_pod_after_a_restart_makes_hosts_read_their_tables_only_after_a_crash(pair, crashes, listings):
    await pair.add("before")
    for has_crashed in crashes:
        await pair.restart_host(crashes=has_crashed)
    await pair.add("after")
    assert pair.listings[PEER] == listings


async def test_record_of_clean_addresses_expires(pair, monkeypatch):
    await pair.add("before")
    monkeypatch.setattr(released_addresses, "_RELEASE_S", 0)
    await pair.restart_host()
    await pair.add("after")
    assert pair.listings[PEER] == 2


@pytest.mark.parametrize("has_expired", [False, True])
async def test_restart_lists_a_release_again_unless_it_has_expired(pair, monkeypatch, has_expired):
    cidr = await pair.add("old")
    await pair.ipam.delete("old")
    with monkeypatch.context() as patch:
        for name in ("_RELEASE_S", "_RECENT_S") if has_expired else ():
            patch.setattr(released_addresses, name, 0)
        await pair.host._expire_own()
    await pair.restart_host()
    assert list(pair.host._table.own()) == ([] if has_expired else [cidr.addr.packed])
    assert pair.host._is_clear(int(cidr.addr)) == has_expired


@pytest.mark.parametrize(("uid", "is_asked"), [(7, False), (8, True)])
async def test_restarted_router_asks_only_the_peers_that_its_predecessor_did_not_know(pair, uid, is_asked):
    await pair.add("before")
    await pair.restart_host()
    pair.host._loop, pair.host._replica.channel.incarnations.incarnation_of = Mock(), lambda name: uid
    pair.host.on_peers([PEER], ())
    assert pair.host._loop.call_later.called == is_asked


async def test_entry_from_a_services_late_rules_is_deleted_before_a_later_heir_needs_it(pair, monkeypatch):
    cidr = await pair.add("old")
    pair.peer._loop = Mock()
    pair.tracked.add(cidr.addr.packed)
    await pair.ipam.delete("old")
    await until(lambda: not pair.tracked)
    pair.tracked.add(cidr.addr.packed)
    _, clean_again, *arguments = pair.peer._loop.call_later.call_args.args
    clean_again(*arguments)
    await until(lambda: not pair.tracked)
    monkeypatch.setattr(released_addresses, "_RECENT_S", 0)
    await pair.add("heir", cidr)
    assert pair.listings[PEER] == 3


async def test_slow_router_spares_the_entries_of_the_next_owner(pair, monkeypatch):
    reused, unused = await pair.add("old"), await pair.add("other")
    pair.is_slow = True
    await pair.ipam.delete("old")
    await pair.ipam.delete("other")
    releases = list(pair.backlog)
    with monkeypatch.context() as patch:
        patch.setattr(conntrack_cleanup, "_REPLY_TIMEOUT_S", 0)
        await pair.add("heir", reused)
    pair.tracked |= {reused.addr.packed, unused.addr.packed}
    pair.is_slow = False
    for deliver in releases:
        deliver()
    await until(lambda: unused.addr.packed not in pair.tracked)
    assert pair.tracked == {reused.addr.packed}


async def test_only_one_pod_waits_for_a_peer_that_never_replies(pair, monkeypatch):
    pair.is_slow = True
    monkeypatch.setattr(conntrack_cleanup, "_REPLY_TIMEOUT_S", 0)
    cidr = await pair.add("old")
    await pair.ipam.delete("old")
    monkeypatch.setattr(conntrack_cleanup, "_REPLY_TIMEOUT_S", 3600)
    assert await asyncio.wait_for(pair.add("heir", cidr), 60) == cidr


async def test_heir_does_not_wait_for_a_query_to_a_third_host(pair, monkeypatch):
    monkeypatch.setattr(conntrack_cleanup, "_REPLY_TIMEOUT_S", 3600)
    cidr, third = await pair.add("old"), PeerName(3)
    pair.is_slow, pair.tracked = True, {cidr.addr.packed, (cidr.addr + 1).packed}
    pair.peer._cleaner.channel.incarnations.peers.add(third)
    pair.peer._cleaner.schedule(third, conntrack_cleanup.collect_ranges([int(cidr.addr + 1)]))
    await until(lambda: bool(pair.backlog))
    pair.is_slow = False
    await pair.ipam.delete("old")
    await asyncio.wait_for(pair.add("heir", cidr), 60)
    assert pair.tracked == {(cidr.addr + 1).packed}


async def test_floating_address_keeps_its_connections_until_a_pod_gets_it(pair):
    cidr = await pair.ipam.allocate("pod")
    floating = cidr._replace(addr=cidr.addr + 1)
    pair.tracked |= {(cidr.addr + offset).packed for offset in range(3)}
    pair.ipam.is_bound = lambda address, requester: address == floating.addr
    await pair.host.clear_address(cidr)
    assert pair.tracked == {floating.addr.packed}
    await pair.add("heir", floating)
    assert not pair.tracked


@pytest.mark.parametrize("is_claimed", [False, True])
async def test_container_waits_only_for_an_outstanding_cleanup_of_its_own_host(pair, monkeypatch, is_claimed):
    async def lease(container):
        await (pair.ipam.claim(container, cidr) if is_claimed else pair.ipam.allocate(container, subnet))
        assert pair.ipam.find_holder(cidr.addr) == container

    monkeypatch.setattr(conntrack_cleanup, "_PAUSE_FACTOR", 1e12)
    pair.tracker, pair.is_slow = HOST, True
    subnet = pair.ipam.parse_subnet("10.32.0.0/30")
    await pair.ipam.allocate("other", subnet)
    cidr = await pair.ipam.allocate("first", subnet)
    await pair.ipam.delete("first")
    await until(lambda: not pair.host._cleaner.is_due(int(cidr.addr)))
    await lease("second")
    assert pair.listings[HOST] == 1
    pair.tracked.add(cidr.addr.packed)
    await pair.ipam.delete("second")
    await lease("third")
    assert not pair.tracked
    pair.tracked.add(cidr.addr.packed)
    await lease("third")
    assert pair.tracked


async def test_first_cleanup_covers_only_the_pods_subnet(pair):
    near, far = map(pair.ipam.parse_cidr, ("10.32.0.1/25", "10.32.0.200/25"))
    pair.tracked |= {(near.addr + 1).packed, far.addr.packed}
    await pair.add("near", near)
    assert pair.tracked == {far.addr.packed}
    await pair.add("far", far)
    assert not pair.tracked


async def test_failed_dump_refuses_only_an_address_that_was_released(pair, monkeypatch, caplog):
    monkeypatch.setattr(conntrack_cleanup, "find_entries", Mock(side_effect=OSError(errno.EINVAL, "no dump")))
    monkeypatch.setattr(conntrack_cleanup, "_REPLY_TIMEOUT_S", 0)
    for pod in ("first", "second"):
        cidr = await pair.add(pod)
        assert f"{cidr.addr} before its first use: [Errno 22] no dump" in caplog.text
    await pair.ipam.delete("second")
    with pytest.raises(OSError, match="no dump"):
        await pair.add("heir", cidr)


@pytest.mark.parametrize("size", [0, 5, 4 + 8 * 8193])
async def test_malformed_request_is_refused(pair, size):
    with pytest.raises(GossipError, match="no list of up to 8192 ranges"):
        pair.host._replica.on_unicast(PEER, b"\1\4" + bytes(size))


async def test_address_that_has_moved_to_another_host_keeps_its_connections():
    async with hub("consensus=1") as made:
        ipam, published = made.peers[1], []
        moved, ended = [(await ipam.allocate(ident)).addr for ident in ("moved", "ended")]
        bindings = SimpleNamespace(claims=lambda address: (PeerName(2 if address == moved.packed else 1),))
        component = released_addresses.ReleasedAddresses(
            PeerName(1), ipam, Families, bindings, Mock(), logging.getLogger("test")
        )
        component._replica = SimpleNamespace(publish=published.append)
        await ipam.delete("moved")
        assert published == []
        await ipam.delete("ended")
        assert list(component._table.own()) == [ended.packed]
