"""What holds in any order of delivery, and whatever records a member with modified code signs."""

import base64
import itertools
from dataclasses import replace
from ipaddress import ip_network
from random import Random
from typing import Any

import pytest

from mesh.session.messages import MAX_MESSAGE_BYTES
from tests.weave_py.kubernetes.clusters.simulation import Cluster, Clusters
from tests.weave_py.kubernetes.clusters.test_members import assert_all_connected
from tests.weave_py.kubernetes.clusters.test_removal import assert_locked_out, drop_offline_inviter
from tests.weave_py.kubernetes.clusters.test_trust import get_code, run_command
from weave_py.kubernetes.clusters.keys import ClusterKey, compute_proof
from weave_py.kubernetes.clusters.names import ClusterError
from weave_py.kubernetes.clusters.records import MAX_RECORD_BYTES, encode_message, sign_record
from weave_py.kubernetes.clusters.removals import MAX_CLUSTERS, MAX_LISTS, MAX_REMOVED, encode_list, index_lists
from weave_py.kubernetes.clusters.secret import encode_members, read_members


def forge_record(forger: Cluster, signer: ClusterKey | None = None, **changes: Any) -> bytes:
    signer, own = signer or forger.roster.key, forger.roster.own
    return sign_record(replace(own, key=signer.public, version=own.version + 100, **changes), signer)


def deliver(receiver: Cluster, *records: bytes) -> None:
    receiver.channel.on_gossip(encode_message(records))


def create_keys(count: int, start: int = 0) -> frozenset[bytes]:
    return frozenset(number.to_bytes(32) for number in range(start, start + count))


def restart_from_secret(cluster: Cluster) -> None:
    text = encode_members(cluster.roster.build_stored())
    assert len(base64.b64decode(text)) < 900 << 10
    cluster.stop()
    cluster.stored = read_members({"data": {"members": text}})
    cluster.start()


# --- limits ---


@pytest.mark.parametrize(("field", "count"), [("removed", 2 * MAX_REMOVED), ("known", 20000)])
def test_oversized_record_is_reported_and_leaves_no_trace(field: str, count: int) -> None:
    world = Clusters()
    a, x = world.start_star("a", "x")
    stored = a.stored
    deliver(a, forge_record(x, **{field: create_keys(count)}))
    world.run(1)
    assert a.stored == stored and get_code(a.find_other("x")) == "limit"


@pytest.mark.release
def test_removal_spreads_and_is_stored_after_each_history_was_filled_differently() -> None:
    world = Clusters()
    a, b, c, x = world.start_full_mesh("a", "b", "c", "x")
    second = world.add("second", x.invite())
    world.partition([a], [b, c, x, second])
    world.run(2)
    for number, one in enumerate((a, b, c)):
        deliver(one, forge_record(x, removed=create_keys(MAX_REMOVED, number * MAX_REMOVED)))
    world.run(1)
    run_command(a, "remove x")
    world.partition()
    world.run(10)
    for one in a, b, c:
        restart_from_secret(one)
        assert one.stored.abridged and len(one.links) == 2 and get_code(one.status) == "limit"
        assert len(one.roster.own.removed) <= MAX_REMOVED + 2
    world.run(5)
    assert_all_connected([a, b, c])
    assert_locked_out(x, [a, b, c])
    assert_locked_out(second, [a, b, c])
    assert len(a.roster.list_signed()) == 3
    with pytest.raises(ClusterError, match="accepts no new member"):
        run_command(a, "revoke")


@pytest.mark.release
def test_secret_holds_a_roster_with_every_part_at_its_limit() -> None:
    a, x = Clusters().start_star("a", "x")
    keys = [ClusterKey(seed) for seed in sorted(create_keys(520))]
    present, departed = keys[: MAX_CLUSTERS - 2], keys[MAX_CLUSTERS:]
    known = frozenset({a.key, x.key, *(key.public for key in present)})
    networks = tuple(ip_network(f"{'ffff:' * 7}{number + 4096:x}") for number in range(100))
    large = {"plan": x.roster.own.plan._replace(networks=networks[:64]), "accepted": networks, "name": "n" * 63}
    large |= {"addresses": (".".join(["h" * 59] * 4) + ":65535",) * 8}
    lists = index_lists(encode_list([key], known) for key in create_keys(MAX_LISTS))
    removed = frozenset(lists)
    deliver(a, forge_record(x, known=known), *(forge_record(x, key, **large) for key in present))
    x.roster.own = replace(x.roster.own, version=100)
    deliver(a, forge_record(x, removed=removed, lists=frozenset(lists.values())))
    last = [forge_record(x, key, name="n" * 63, has_left=True, removed=removed) for key in departed]
    deliver(a, *last)
    x.roster.own = replace(x.roster.own, version=200)
    deliver(a, forge_record(x, removed=create_keys(MAX_REMOVED)))
    assert a.roster.is_out_of_room and a.roster.is_closed and len(a.roster.own.lists) == MAX_LISTS
    assert len(a.roster.list_signed({a.key})[0]) < MAX_RECORD_BYTES
    assert len(a.channel.gossip()) + MAX_CLUSTERS * MAX_RECORD_BYTES < MAX_MESSAGE_BYTES
    restart_from_secret(a)
    a.remove(x)
    restart_from_secret(a)
    assert_locked_out(x, [a])


# --- claims ---


@pytest.mark.parametrize("order", [1, -1])
def test_earlier_claim_wins_in_either_order_of_arrival_as_in_0_2_0(order: int) -> None:
    a, x, y = Clusters().start_star("a", "x", "y")
    for record in [forge_record(x, name="same", claimed_at=1), forge_record(y, name="same", claimed_at=2)][::order]:
        deliver(a, record)
    assert {one.key for one in a.roster.members} == {a.key, x.key}


@pytest.mark.parametrize("seed", [0, 1, 32, *(pytest.param(seed, marks=pytest.mark.release) for seed in range(2, 20))])
def test_concurrent_claims_converge_in_any_order(seed: int) -> None:
    world, rng = Clusters(seed), Random(seed)
    world.start_star("a", "b")

    # The clock stands still, so only these deliveries happen.
    messages = []
    for name in rng.choices("cdefg", k=4):
        inviter = rng.choice([one for one in world.all if one.roster.is_member])
        new = world.add(name, token := inviter.invite())
        new.epoch += rng.randrange(-600, 600)
        inviter.roster.merge_records(new.roster.list_signed(), new.key, compute_proof(token.secret, new.key))
        new.roster.merge_records(inviter.roster.list_signed())
        for _ in range(rng.randrange(8)):
            messages.append(rng.choice(world.all).roster.list_signed())
            rng.choice(world.all).roster.merge_records(rng.choice(messages))
        restart_from_secret(rng.choice(world.all))
    pairs = list(itertools.permutations([one.roster for one in world.all], 2))
    rounds = (
        [one.merge_records(other.list_signed()) for one, other in rng.sample(pairs, len(pairs))] for _ in range(20)
    )
    assert not all(map(any, rounds))
    (members,) = {frozenset(one.roster.members) for one in world.all}
    assert {one.name for one in members} == {one.settings.name for one in world.all}


def test_concurrent_claims_converge_after_the_oldest_member_has_left() -> None:
    world = Clusters()
    a, b, c = world.start_full_mesh("a", "b", "c")
    one, other = world.add("one", a.invite()), world.add("other", b.invite())
    world.partition([a, c, one], [b, other])
    world.run(3)
    assert one.aliases == other.aliases
    a.change(is_leaving=True)
    world.run(1)
    a.stop()
    world.partition()
    world.run(15)
    assert_all_connected([b, c, one, other])


# --- removals ---


def test_mutual_removals_that_arrive_together_end_both_clusters() -> None:
    a, b, c = Clusters().start_star("a", "b", "c")
    a.remove(b)
    b.remove(a)
    deliver(c, *a.roster.list_signed({a.key}), *b.roster.list_signed({b.key}))
    assert not c.roster.records


def test_dropped_inviter_that_copies_the_removals_gets_neither_a_place_nor_a_say() -> None:
    world = Clusters()
    a, b = world.start_full_mesh("a", "b")
    dropped, token = drop_offline_inviter(world, a, b)
    b.join_again(token)
    dropped.start()
    removed = b.roster.own.removed
    last = forge_record(dropped, ClusterKey(bytes(32)), removed=removed | {a.key}, has_left=True)
    dropped.channel.gossip = lambda: encode_message([forge_record(dropped, removed=removed), last])
    world.run(10)
    assert_locked_out(dropped, [a, b])
    assert_all_connected([a, b])
