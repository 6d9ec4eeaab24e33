"""`cluster remove`: the key loses its links for good, and the others keep theirs."""

from dataclasses import replace
from random import Random

import pytest

from tests.weave_py.kubernetes.clusters.simulation import Cluster, Clusters
from tests.weave_py.kubernetes.clusters.test_members import assert_all_connected
from weave_py.kubernetes.clusters.commands.changes import join_set
from weave_py.kubernetes.clusters.keys import ClusterKey
from weave_py.kubernetes.clusters.records import encode_message, sign_record
from weave_py.kubernetes.clusters.removals import MAX_LISTS, encode_list, index_lists
from weave_py.kubernetes.clusters.secret import ClusterSettings
from weave_py.kubernetes.clusters.state import State

FORGERIES = ["no list", "true list", "altered list", "last record"]


def assert_locked_out(removed: Cluster, remaining: list[Cluster]) -> None:
    for cluster in remaining:
        assert not cluster.roster.accepts_link(removed.key)
        assert removed.number not in cluster.router.connections
        assert removed.key not in cluster.roster.records


def forge_removal(forger: Cluster, remover: Cluster, forgery: str) -> bytes:
    """A message in which the forger passes the removals on as if it stayed after them."""
    own, lists = forger.roster.own, remover.roster.build_stored().lists
    lists = {"true list": lists, "altered list": tuple(one + own.key for one in lists)}.get(forgery, ())
    removed = remover.roster.own.removed.union(index_lists(lists))
    own = replace(own, version=own.version + 100, removed=removed, lists=frozenset(lists))
    records = [sign_record(own, forger.roster.key)]
    if forgery == "last record":
        key = ClusterKey(own.key)
        records.append(sign_record(replace(own, key=key.public, known=own.known | {own.key}, has_left=True), key))
    return encode_message(records)


@pytest.mark.release
def test_removal_keeps_the_links_of_the_others_and_notifies_the_removed_cluster() -> None:
    world = Clusters()
    a, b, c, x = world.start_full_mesh("a", "b", "c", "x")
    links = [link for one in (a, b, c) for link in one.router.connections.values() if link.name != x.number]
    a.remove(x)
    assert x.number not in a.router.connections
    assert [member.name for member in a.channel.build_view().others] == ["b", "c"]
    world.run(3)
    assert len(links) == 6 and all(link.active for link in links)
    assert_locked_out(x, [a, b, c])
    assert_all_connected([a, b, c])
    assert (x.status.state, x.others, x.channel.list_addresses()) == (State.REMOVED, [], [])


def test_old_token_is_refused_at_once_and_a_new_one_admits_the_cluster_again() -> None:
    world = Clusters()
    a, b, x = world.start_star("a", "b", "x")
    b.stop()
    old_token = a.invite()
    a.remove(x)
    with_old_token = world.add("x", old_token)
    world.run(10)
    assert with_old_token.status.problem is not None and with_old_token.status.problem.code == "wrong-token"
    with_new_token = world.add("x", a.invite())
    world.run(2)
    assert_all_connected([a, with_new_token])


@pytest.mark.release
@pytest.mark.parametrize("offline_cluster_listens", [False, True])
def test_member_that_was_offline_during_two_removals_returns_by_itself(offline_cluster_listens: bool) -> None:
    world = Clusters()
    first, second, x, y = world.start_star("first", "second", "x", "y")
    offline, online = (first, second) if offline_cluster_listens else (second, first)
    offline.stop()
    for removed in x, y:
        online.remove(removed)
        world.run(10)
    offline.start()
    world.run(20)
    assert_all_connected([first, second])
    assert_locked_out(x, [first, second])
    assert_locked_out(y, [first, second])


def test_cluster_that_was_offline_at_its_removal_learns_of_it() -> None:
    world = Clusters()
    a, x = world.start_star("a", "x")
    x.stop()
    a.remove(x)
    x.start()
    world.run(20)
    assert_locked_out(x, [a])
    assert x.status.state is State.REMOVED


@pytest.mark.release
@pytest.mark.parametrize("seed", range(3))
@pytest.mark.parametrize("is_partitioned", [False, True])
def test_concurrent_removals_lock_both_clusters_out(seed: int, is_partitioned: bool) -> None:
    world = Clusters(seed)
    a, b, x, y = world.start_full_mesh("a", "b", "x", "y")
    if is_partitioned:
        world.partition([a, y], [b, x])
    a.remove(x)
    b.remove(y)
    world.run(10)
    world.partition()
    world.run(25)
    assert_all_connected([a, b])
    assert_locked_out(x, [a, b])
    assert_locked_out(y, [a, b])


@pytest.mark.release
def test_clusters_that_remove_each_other_end_with_one_of_them_locked_out() -> None:
    world = Clusters()
    a, b, c = world.start_full_mesh("a", "b", "c")
    a.remove(b)
    b.remove(a)
    world.run(15)
    winner, loser = (a, b) if "a" in c.links else (b, a)
    assert_all_connected([winner, c])
    assert_locked_out(loser, [winner, c])


@pytest.mark.parametrize("delay", [0, 0.02, 0.5])
@pytest.mark.parametrize("has_stored", [False, True])
def test_removal_completes_after_a_restart_of_the_remover(delay: float, has_stored: bool) -> None:
    world = Clusters()
    a, b, x = world.start_star("a", "b", "x")
    a.is_storing = False
    a.remove(x)
    world.run(delay)
    a.stored, a.is_storing = a.roster.build_stored() if has_stored else a.stored, True
    a.stop()
    a.start()
    world.run(15)
    assert_all_connected([a, b])
    assert_locked_out(x, [a, b])


def test_middle_of_a_chain_relays_its_removal_and_a_new_token_joins_the_ends() -> None:
    world = Clusters()
    a, b, c = world.start_chain()
    a.remove(b)
    world.run(20)
    assert_locked_out(b, [a, c])
    assert (a.links, c.links) == ({"c": "unreachable"}, {"a": "unreachable"})
    aliases = a.aliases, c.aliases
    c_token = c.invite()
    world.network.tcp_drops.clear()
    world.network.udp_drops.clear()
    a.join_again(c_token)
    world.run(5)
    assert_all_connected([a, c])
    assert (a.aliases, c.aliases) == aliases


@pytest.mark.release
def test_member_that_knows_only_a_removed_cluster_is_told_to_join_the_later_one() -> None:
    """The word of a removed cluster admits nobody."""
    world = Clusters()
    offline, x = world.start_full_mesh("offline", "x")
    offline.stop()
    later = world.add("later", x.invite())
    world.run(3)
    later.remove(x)
    x.stop()
    offline.start()
    world.run(15)
    assert str(offline.find_other("x").problem).endswith("was removed, join with a token of another member")
    assert str(later.find_other("offline").problem).endswith("run 'join' there instead")
    offline.join_again(later.invite())
    world.run(5)
    assert_all_connected([offline, later])
    assert_locked_out(x, [offline, later])


def test_returning_member_reaches_the_mesh_through_a_newcomer_with_a_new_token() -> None:
    world = Clusters()
    a, offline, x = world.start_star("a", "offline", "x")
    offline.stop()
    a.remove(x)
    newcomer = world.add("newcomer", a.invite())
    world.run(3)
    assert newcomer.aliases != offline.aliases
    world.cut(a, offline)
    offline.join_again(newcomer.invite())
    offline.start()
    world.run(5)
    assert_all_connected([a, offline, newcomer])
    assert_locked_out(x, [a, offline, newcomer])


@pytest.mark.release
@pytest.mark.parametrize("course", ["member hears first", "newcomer hears first", "newcomer removes it too"])
def test_clusters_that_a_removed_one_admits_behind_a_partition_end_with_it(course: str) -> None:
    world = Clusters(0)
    a, b, x = world.start_full_mesh("a", "b", "x")
    y = world.add("y", x.invite())
    world.partition([a], [b, x, y])
    world.run(2)
    z = world.add("z", y.invite())
    world.partition([a], [b, x, y, z])
    world.run(2)
    assert b.links["y"] == b.links["z"] == "connected"
    a.remove(x)
    if course == "newcomer removes it too":
        y.remove(x)
        world.run(1)
    elif course == "newcomer hears first":
        y.channel.on_gossip(a.channel.gossip())
        world.run(1)
    world.partition()
    world.run(15)
    assert_all_connected([a, b])
    assert {*a.router.connections, *b.router.connections} == {a.number, b.number}
    assert y.status.state is z.status.state is State.REMOVED


@pytest.mark.release
@pytest.mark.parametrize("skew", [-600, 600])
@pytest.mark.parametrize("has_gateway", [True, False])
def test_join_that_is_concurrent_with_a_revocation_is_dropped_and_told_why(skew: int, has_gateway: bool) -> None:
    world = Clusters()
    a, b = world.start_full_mesh("a", "b")
    a.epoch += skew
    late = world.add("late", b.invite())
    world.partition([a], [b, late])
    if not has_gateway:
        a.stop()
    a.remove()
    world.run(5)
    assert b.links["late"] == "connected"
    if not has_gateway:
        a.start()
    world.partition()
    world.run(15)
    assert_locked_out(late, [a, b])
    assert "unknown to a member that ran 'remove' or 'revoke'" in str(late.status.problem)
    again = world.add("late", b.invite())
    world.run(3)
    assert_all_connected([a, b, again])


@pytest.mark.release
@pytest.mark.parametrize("seed", range(10))
def test_exactly_the_keys_stay_that_each_removal_lists_or_precedes(seed: int) -> None:
    world, rng = Clusters(seed), Random(seed)
    # These two stay and listen, so that all others can be reached in the end.
    anchors = world.start_full_mesh("a", "b", "c", "d")[:2]
    backups = {one: (one.settings, one.stored) for one in world.all}
    tokens = [(one, one.invite(), one.roster.own.removed) for one in world.all]
    # The removals that each cluster's token knew, and the keys that each removal lists.
    preceding: dict[Cluster, frozenset[bytes]] = dict.fromkeys(world.all, frozenset())
    lists: dict[bytes, set[bytes]] = {}
    sides = {one: number % 2 for number, one in enumerate(world.all)}
    actions = [*["join"] * 4, "remove", "remove", "move", "leave", "restore"]
    for step, action in enumerate(rng.sample(actions, len(actions))):
        world.partition(*([one for one in sides if sides[one] == side] for side in (0, 1)))
        one = rng.choice([one for one in world.all if one.roster.is_member])
        one.epoch += rng.choice((-600, 600))
        if action == "join":
            tokens.append((one, one.invite(), one.roster.own.removed))
            inviter, token, known = rng.choice((tokens[-1], rng.choice(tokens)))
            new = world.add(f"n{step}", token)
            sides[new], preceding[new] = sides[inviter], known
        elif action == "remove":
            targets = rng.sample([other for other in world.all[2:] if other is not one], rng.randrange(2))
            listed = {one.key, *one.roster.records} - {target.key for target in targets}
            one.remove(*targets)
            lists[one.settings.removed[-1]] = listed
            # Each unlisted member passes the removal on at once, and claims to stay.
            for forger in (
                other for other in world.all if seed % 2 and other.key not in listed and other not in targets
            ):
                message = forge_removal(forger, one, rng.choice(FORGERIES))
                for other in anchors:
                    other.channel.on_gossip(message)
        elif action == "move":
            sides[one] ^= 1
        elif action == "leave" and one not in anchors:
            one.change(is_leaving=True)
        elif action == "restore" and one in backups:
            one.stop()
            one.settings, one.stored = backups[one]
            one.start()
        world.partition(*([one for one in sides if sides[one] == side] for side in (0, 1)))
        world.run(rng.choice((0.5, 4)))
    world.partition()
    world.run(20)
    # A removal is lost if its cluster is restored or dropped before another has heard of it.
    applied = lists.keys() & anchors[0].roster.own.removed
    ended = [one for one in world.all if any(one.key not in lists[key] for key in applied - preceding[one])]
    staying = [one for one in world.all if one not in ended and one.roster.own.claimed_at]
    members = [one for one in staying if one.key in (anchors[0].key, *anchors[0].roster.records)]
    # A newcomer is also lost with the only cluster that knew it.
    assert not any(one.key in member.roster.own.known for one in {*staying} - {*members} for member in members)
    assert {*staying} & {*backups} <= {*members}
    assert_all_connected(members)
    assert all(applied == lists.keys() & one.roster.own.removed for one in members)
    assert not any(one.key in member.roster.own.known for one in ended for member in members)


@pytest.mark.release
@pytest.mark.parametrize("name", ["x", "disguised"])
def test_removed_cluster_that_returns_with_the_token_of_an_unaware_member_is_removed_again(name: str) -> None:
    world = Clusters()
    a, b, x = world.start_full_mesh("a", "b", "x")
    token = b.invite()
    world.partition([a], [b, x])
    a.remove(x)
    x.change(is_leaving=True)
    world.run(2)
    a.stop()
    x.stop()
    world.partition()
    returned = world.add(name, token)
    world.run(3)
    world.add("accomplice", returned.invite())
    world.run(3)
    assert b.links[name] == b.links["accomplice"] == "connected"
    b.stop()
    b.start()
    a.start()
    world.run(15)
    assert (a.links, b.links) == ({"b": "connected"}, {"a": "connected"})
    assert_locked_out(returned, [a, b])


@pytest.mark.release
def test_two_removals_of_one_cluster_keep_only_the_keys_that_both_list() -> None:
    world = Clusters()
    x, a, b = world.start_full_mesh("x", "a", "b")
    world.partition([a], [b, x])
    newcomer = world.add("newcomer", x.invite())
    world.partition([a], [b, x, newcomer])
    world.run(3)
    b.remove(x)
    world.run(2)
    a.remove(x)
    world.partition()
    world.run(15)
    assert_all_connected([a, b])
    assert_locked_out(newcomer, [a, b])


def test_restored_inviter_does_not_cut_off_the_cluster_that_it_has_forgotten() -> None:
    world = Clusters()
    a, b = world.start_star("a", "b")
    backup = a.settings, a.stored
    later = world.add("later", a.invite())
    world.run(2)
    a.stop()
    a.settings, a.stored = backup
    a.start()
    for number in range(10):
        a.change(addresses=(f"192.0.2.1:{number + 1}",))
    b.channel.on_gossip(a.channel.gossip())
    assert later.key in b.roster.records


def test_restored_inviter_that_leaves_before_it_connects_is_heard() -> None:
    world = Clusters()
    a, b = world.start_star("a", "b")
    backup = a.settings, a.stored
    world.add("later", a.invite())
    world.run(2)
    a.stop()
    a.settings, a.stored = backup
    a.change(is_leaving=True)
    a.start()
    world.run(15)
    assert (a.status.problem, list(b.links)) == (None, ["later"])


@pytest.mark.release
@pytest.mark.parametrize("event", ["inviter stops", "inviter leaves", "remover is removed"])
def test_late_guest_is_removed_without_its_inviter_or_the_remover(event: str) -> None:
    world = Clusters()
    remover, aware, inviter, unaware = world.start_full_mesh("remover", "aware", "inviter", "unaware")
    guest = world.add("guest", inviter.invite())
    world.partition([remover, aware], [inviter, unaware, guest])
    remover.change(removed=(bytes(32),))
    world.run(3)
    assert "guest" in unaware.links
    if event == "remover is removed":
        aware.remove(remover)
    else:
        inviter.change(is_leaving=event == "inviter leaves")
        world.run(1)
        inviter.stop()
    world.partition()
    world.run(15)
    assert_locked_out(guest, [aware, unaware])


@pytest.mark.release
def test_restored_member_removes_no_guest_for_a_revocation_that_it_has_already_applied() -> None:
    world = Clusters()
    a, b, x, offline = world.start_star("a", "b", "x", "offline")
    offline.stop()
    backup = b.settings, b.stored
    a.change(removed=(bytes(32),))
    world.run(2)
    newcomer = world.add("newcomer", x.invite())
    world.run(3)
    b.remove(x)
    world.run(2)
    b.stop()
    world.run(2)
    b.settings, b.stored = backup
    b.start()
    world.run(15)
    assert_all_connected([a, b, newcomer])


@pytest.mark.release
@pytest.mark.parametrize("has_revoked", [False, True])
def test_new_token_does_not_bring_back_a_key_that_was_dropped_while_offline(has_revoked: bool) -> None:
    world = Clusters()
    a, b = world.start_full_mesh("a", "b")
    dropped = world.add("dropped", b.invite())
    world.partition([a], [b, dropped])
    world.run(3)
    dropped.stop()
    a.remove()
    world.partition()
    world.run(15)
    successor = world.add("successor", a.invite())
    world.run(3)
    assert (alias := successor.aliases) == dropped.aliases
    if has_revoked:
        dropped.remove()
    dropped.join_again(token := successor.invite(uses=1))
    dropped.start()
    world.run(5)
    assert (successor.aliases, dropped.status.state) == (alias, State.REMOVED)
    again = world.add("dropped", token)
    world.run(3)
    assert_all_connected([a, b, successor, again])


@pytest.mark.release
def test_member_that_two_concurrent_revocations_list_is_accepted_by_one_that_was_offline() -> None:
    world = Clusters()
    a, b, offline = world.start_full_mesh("a", "b", "offline")
    offline.stop()
    later = world.add("later", a.invite())
    world.run(5)
    world.partition([a], [b], [later, offline])
    for revoker in a, b:
        revoker.remove()
        later.channel.on_gossip(revoker.channel.gossip())
    offline.start()
    world.run(15)
    a.channel.on_gossip(offline.channel.gossip())
    assert offline.links.get("later") == "connected" and later.key in a.roster.records


@pytest.mark.release
def test_guest_whose_first_records_have_the_removal_of_its_inviter_does_not_list_itself() -> None:
    world = Clusters()
    a, unaware, x = world.start_full_mesh("a", "unaware", "x")
    guest = world.add("guest", x.invite())
    world.partition([a], [unaware, x, guest])
    for _ in range(1000):
        world.run(0 if guest.key in x.roster.records else 0.001)
    guest.stop()
    world.run(1)
    world.partition([a], [unaware], [x, guest])
    a.remove(x)
    x.channel.on_gossip(a.channel.gossip())
    guest.start()
    world.run(10)
    unaware.channel.on_gossip(guest.channel.gossip())
    world.partition()
    world.run(15)
    assert_locked_out(guest, [a, unaware])


@pytest.mark.release
@pytest.mark.parametrize("forgery", FORGERIES)
def test_second_key_of_a_removed_cluster_cannot_stay_by_passing_the_removal_on(forgery: str) -> None:
    world = Clusters()
    a, unaware, x = world.start_full_mesh("a", "unaware", "x")
    second = world.add("second", x.invite())
    world.partition([a], [unaware, x, second])
    world.run(3)
    second.stop()
    a.remove(x)
    unaware.channel.on_gossip(forge_removal(second, a, forgery))
    a.channel.on_gossip(unaware.channel.gossip())
    world.partition()
    world.run(15)
    assert_locked_out(second, [a, unaware])
    assert_all_connected([a, unaware])
    assert not a.roster.own.lists and not unaware.roster.own.lists


def test_member_that_has_missed_more_lists_than_are_kept_catches_up_with_a_token() -> None:
    world = Clusters()
    a, offline = world.start_star("a", "offline")
    offline.stop()
    world.run(5)
    for _ in range(MAX_LISTS + 1):
        a.remove()
    assert len(a.roster.build_stored().lists) == MAX_LISTS
    offline.start()
    world.run(5)
    assert_all_connected([a, offline])
    assert len(a.roster.own.removed - offline.roster.own.removed) == 1
    offline.join_again(a.invite())
    assert offline.roster.own.removed == a.roster.own.removed


@pytest.mark.release
def test_concurrent_lists_arrive_although_only_records_of_unlisted_newcomers_have_them() -> None:
    world = Clusters(3)
    a, b = world.start_full_mesh("a", "b")
    world.partition([a], [b])
    a.remove()
    b.remove()
    # Each guest has a lower key than its inviter.
    seeds = sorted((number.to_bytes(32) for number in range(200)), key=lambda seed: ClusterKey(seed).public)
    sides = []
    for one, seed in zip((a, b), seeds, strict=False):
        settings = ClusterSettings(f"guest-{one.settings.name}", seed, b"", b"", one.settings.pods)
        sides.append([one, world.restore(join_set(settings, one.invite()), None)])
    world.partition(*sides)
    world.run(3)
    assert not a.roster.own.lists and not b.roster.own.lists
    world.partition()
    world.run(15)
    assert_all_connected([a, b])


def drop_offline_inviter(world, a, b):
    """Return a stopped guest of b that a revocation in a has dropped, and its token."""
    dropped = world.add("dropped", b.invite())
    world.partition([a], [b, dropped])
    world.run(3)
    token = dropped.invite()
    dropped.stop()
    a.remove()
    world.partition()
    world.run(15)
    return dropped, token


@pytest.mark.release
def test_member_that_joins_with_the_token_of_a_dropped_cluster_keeps_no_link_to_it() -> None:
    world = Clusters()
    a, b = world.start_full_mesh("a", "b")
    dropped, token = drop_offline_inviter(world, a, b)
    b.join_again(token)
    dropped.start()
    world.run(10)
    assert_locked_out(dropped, [a, b])
    assert dropped.status.state is State.REMOVED


@pytest.mark.release
def test_member_that_never_had_the_list_keeps_no_link_to_a_dropped_inviter() -> None:
    world = Clusters()
    a, b = world.start_full_mesh("a", "b")
    dropped, token = drop_offline_inviter(world, a, b)
    later = world.add("later", a.invite())
    world.run(3)
    later.join_again(token)
    dropped.start()
    world.run(10)
    assert_locked_out(dropped, [a, b, later])
    assert dropped.status.state is State.REMOVED


@pytest.mark.release
@pytest.mark.parametrize("is_removed", [True, False])
def test_former_member_cannot_complete_a_removal_that_it_has_left_in_a_last_record(is_removed: bool) -> None:
    world = Clusters()
    a, b, x = world.start_full_mesh("a", "b", "x")
    key, lists = ClusterKey(bytes(32)), index_lists([encode_list([], [a.key])])
    last = replace(x.roster.own, key=key.public, removed=frozenset(lists), has_left=True)
    a.channel.on_gossip(encode_message([sign_record(last, key)]))
    world.run(1)
    if is_removed:
        a.remove(x)
    else:
        x.change(is_leaving=True)
    world.run(3)
    with_list = replace(x.roster.own, lists=frozenset(lists.values()))
    a.roster.merge_records([sign_record(with_list, x.roster.key)], sender=bytes(32))
    world.run(3)
    assert_all_connected([a, b])


@pytest.mark.release
def test_revocation_frees_the_room_of_departed_clusters(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("weave_py.kubernetes.clusters.members._MAX_RECORDS", 4)
    world = Clusters()
    a, b, *guests = world.start_star("a", "b", "x", "y")
    for guest in guests:
        guest.change(is_leaving=True)
    world.run(3)
    assert a.roster.is_full
    outdated = b.channel.gossip()
    a.remove()
    a.channel.on_gossip(outdated)
    later = world.add("later", a.invite())
    world.run(3)
    assert_all_connected([a, b, later])


@pytest.mark.release
def test_revocation_keeps_the_last_records_that_an_offline_member_needs() -> None:
    world = Clusters()
    offline, inviter = world.start_full_mesh("offline", "first")
    offline.stop()
    for name in "second", "third", "fourth":
        successor = world.add(name, inviter.invite())
        world.run(3)
        inviter.change(is_leaving=True)
        world.run(2)
        inviter.stop()
        inviter = successor
        inviter.remove()
    offline.start()
    world.run(15)
    assert_all_connected([offline, inviter])


def test_join_of_a_member_ends_if_its_inviter_has_left_before_a_revocation() -> None:
    world = Clusters()
    a, b, inviter = world.start_star("a", "b", "inviter")
    b.stop()
    b.join_again(inviter.invite())
    inviter.change(is_leaving=True)
    world.run(2)
    inviter.stop()
    a.remove()
    b.start()
    world.run(15)
    assert not b.roster.is_joining
