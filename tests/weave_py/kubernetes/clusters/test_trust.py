"""What a cluster accepts: ranges, tokens, keys on links, and copies. The commands run on simulated gateways."""

import time
from dataclasses import replace

import pytest

from mesh.session.connection import Connection
from tests.weave_py.kubernetes.clusters.simulation import EPOCH, Cluster, Clusters, parse_networks
from tests.weave_py.kubernetes.clusters.test_cluster_commands import define_service, export_secret, plan, plan_settings
from tests.weave_py.kubernetes.clusters.test_members import assert_all_connected
from tests.weave_py.kubernetes.clusters.test_removal import assert_locked_out
from weave_py.kubernetes.clusters.keys import ClusterKey
from weave_py.kubernetes.clusters.members import Roster
from weave_py.kubernetes.clusters.names import ClusterError
from weave_py.kubernetes.clusters.records import sign_record
from weave_py.kubernetes.clusters.state import ClusterStatus, State
from weave_py.kubernetes.clusters.token import encode_token


def run_command(cluster: Cluster, line: str) -> None:
    cluster.settings = plan_settings(line, export_secret(cluster))
    cluster.change()


def get_code(status: ClusterStatus) -> str:
    return status.problem.code if status.problem else ""


def list_routed(cluster: Cluster) -> list[str]:
    """The aliases that the gateway routes, which must be those that it gives to the nodes."""
    routed = [alias for member in cluster.channel.build_view().others for alias in member.aliases]
    assert routed == [alias for other in cluster.others for alias in other.aliases]
    return list(map(str, routed))


# --- ranges ---


@pytest.mark.parametrize("network", ["172.16.0.0/16", "198.51.100.0/24", "fd00:db::/108"])
def test_alias_outside_of_the_alias_space_is_routed_only_where_it_is_accepted(network: str) -> None:
    world = Clusters()
    west, north = world.start_star("west", "north")
    east = world.add("east", west.invite(), pods=network, aliases=network)
    world.run(3)
    assert (list_routed(west), list_routed(east)) == ([north.aliases], [])
    assert west.find_other("east").problem == east.find_other("west").problem
    assert f"kubectl weave cluster accept {network}" in str(west.find_other("east").problem)
    run_command(west, f"accept {network}")
    run_command(west, "accept 10.200.0.0/16")
    world.run(1)
    assert (list_routed(west), list_routed(north)) == ([network, north.aliases], [west.aliases])
    run_command(west, "accept --only 172.16.0.0/17")
    world.run(1)
    assert list_routed(west) == [north.aliases]


@pytest.mark.parametrize("members", [("west",), ("west", "east")])
def test_cluster_whose_networks_fill_the_alias_space_blocks_no_other(members: tuple[str, ...]) -> None:
    world = Clusters()
    west, *_ = world.start_star(*members)
    large = world.add("large", west.invite(), networks="240.0.0.0/4")
    world.run(3)
    north = world.add("north", west.invite())
    world.run(5)
    assert (north.links.get("west"), get_code(large.status)) == ("connected", "alias-overlap")


# --- tokens ---


@pytest.mark.release
def test_token_outlasts_the_return_of_a_member_that_has_missed_a_departure_and_a_removal() -> None:
    world = Clusters()
    offline, west, leaving, removed = world.start_full_mesh("offline", "west", "leaving", "removed")
    offline.stop()
    leaving.change(is_leaving=True)
    west.remove(removed)
    world.run(3)
    leaving.stop()
    west.invite()
    offline.start()
    offline.router.connection_maker.stop()
    world.run(20)
    assert west.links == {"offline": "connected"} and west.roster.list_invitations()


@pytest.mark.release
def test_newcomer_that_brings_the_news_of_a_removal_also_brings_the_departures() -> None:
    world = Clusters()
    offline, west, leaving, removed = world.start_full_mesh("offline", "west", "leaving", "removed")
    offline.stop()
    leaving.change(is_leaving=True)
    west.remove(removed)
    world.run(3)
    leaving.stop()
    removed.stop()
    newcomer = world.add("newcomer", west.invite())
    world.run(3)
    world.cut(offline, west)
    offline.start()
    world.run(15)
    assert_all_connected([offline, west, newcomer])
    assert offline.roster.own.removed == west.roster.own.removed


@pytest.mark.parametrize("revoker", [0, 1], ids=["the inviter", "another member"])
def test_revocation_ends_the_token_and_no_link(revoker: int) -> None:
    world = Clusters()
    west, east = members = world.start_star("west", "east")
    token, link = west.invite(), west.router.connections[east.number]
    run_command(members[revoker], "revoke")
    world.run(1)
    late, invited = world.add("late", token), world.add("invited", west.invite())
    world.run(10)
    assert link.active and get_code(late.status) == "wrong-token" and not late.roster.records
    assert_all_connected([west, east, invited])


@pytest.mark.release
def test_links_open_after_more_revocations_than_fit_into_a_handshake() -> None:
    world = Clusters()
    west, east = world.start_star("west", "east")
    west.change(removed=tuple(number.to_bytes(32) for number in range(1000)))
    world.run(1)
    east.stop()
    east.start()
    world.add("north", west.invite())
    world.run(5)
    assert_all_connected(world.all)


def test_expired_token_admits_nobody_and_its_clusters_reconnect() -> None:
    world = Clusters()
    west = world.add("west")
    token = west.invite(expires_at=int(EPOCH + world.network.clock.now()) + 5)
    east = world.add("east", token)
    world.run(6)
    east.stop()
    east.start()
    late = world.add("late", token)
    world.run(5)
    assert (west.links, get_code(late.status)) == ({"east": "connected"}, "wrong-token")


@pytest.mark.release
@pytest.mark.parametrize("has_stored", [False, True])
def test_uses_of_a_token_hold_for_concurrent_joins_a_failover_and_a_departure(has_stored: bool) -> None:
    world = Clusters()
    west = world.add("west")
    token, west.is_storing = west.invite(uses=2), has_stored
    newcomers = [world.add(name, token) for name in "abc"]
    world.run(5)
    first, second, refused = sorted(newcomers, key=lambda cluster: get_code(cluster.status))
    refused.stop()
    west.stop()
    west.start()
    world.run(10)
    assert_all_connected([west, first, second])
    first.change(is_leaving=True)
    refused.start()
    world.run(10)
    assert (list(west.links), get_code(refused.status)) == ([second.settings.name], "wrong-token")


def test_refused_cluster_corrects_its_name_with_the_same_single_use_token() -> None:
    world = Clusters()
    west, _ = world.start_star("west", "east")
    token = west.invite(uses=1)
    second = world.add("east", token)
    world.run(3)
    run_command(second, f"join --name north {encode_token(token)}")
    world.run(3)
    assert_all_connected(world.all)


def test_token_admits_one_cluster_for_a_day_unless_its_options_differ() -> None:
    west, before = Clusters().add("west"), time.time()
    for line in "invite", "invite --expires 15m --uses 3", "invite":
        west.settings = plan_settings(line, export_secret(west), define_service())
    assert len({one.secret for one in west.settings.invitations}) == 3
    for one, (uses, seconds) in zip(west.settings.invitations, [(1, 86400), (3, 900), (1, 86400)], strict=True):
        assert one.uses == uses and before + seconds <= one.expires_at <= time.time() + seconds + 1


def test_holder_of_a_token_cannot_stand_in_for_its_inviter() -> None:
    world = Clusters()
    west = world.add("west")
    token = west.invite()
    other = world.restore(replace(west.settings, private_key=bytes(32)), None)
    east = world.add("east", replace(token, addresses=(other.address,)))
    world.run(5)
    assert not east.roster.records and "the gateway of an unknown cluster" in str(east.status.problem)


# --- keys ---


@pytest.mark.release
@pytest.mark.parametrize("proof", ["none", "malformed", "another key", "another session", "reflected"])
def test_link_in_the_name_of_a_member_needs_its_signature_of_that_session(proof: str) -> None:
    world = Clusters()
    west, east, north = world.start_star("west", "east", "north")
    east.stop()
    east.start()
    own, other = east.router.sign_session, north.router.sign_session
    assert own is not None
    east.router.sign_session = {
        "none": None,
        "malformed": lambda *session: {"Cluster": "[]"},
        "another key": other,
        "another session": lambda key, outbound, ephemeral: own(bytes(32), outbound, ephemeral),
        "reflected": lambda key, outbound, ephemeral: own(key, not outbound, ephemeral),
    }[proof]
    admitted: list[Connection] = []
    west.router.on_peer_may_accept = admitted.append
    held = east.roster.list_signed()
    west.change(accepted=parse_networks("10.200.0.0/16"))
    world.run(10)
    assert not admitted and east.roster.list_signed() == held
    east.router.sign_session = own
    world.run(10)
    assert_all_connected(world.all)


@pytest.mark.release
def test_removed_cluster_keeps_no_link_in_the_name_of_an_absent_member() -> None:
    world = Clusters()
    west, absent, removed = world.start_star("west", "absent", "removed")
    absent.stop()
    removed.stop()
    removed.number = absent.number
    removed.start()
    world.run(10)
    west.remove(removed)
    world.run(60)
    assert (west.links, len(west.router.connections)) == ({"absent": "unreachable"}, 0)


def test_password_replaces_no_signature() -> None:
    world = Clusters()
    west, east = world.start_star("west", "east")
    east.stop()
    east.start()
    east.router.sign_session = None
    world.run(10)
    assert west.links == {"east": "unreachable"}


def test_removal_includes_the_identities_that_wait_for_the_name_or_the_alias() -> None:
    world = Clusters()
    west, east = world.start_star("west", "east")
    waiting = world.add("east", west.invite()), world.add("other", west.invite(), aliases=east.aliases)
    world.run(3)
    run_command(west, "remove east")
    world.run(10)
    for cluster in (east, *waiting):
        assert_locked_out(cluster, [west])


def test_revocation_removes_the_identity_that_waits_for_a_name_but_not_the_member() -> None:
    world = Clusters()
    west, east = world.start_star("west", "east")
    waiting = world.add("east", west.invite())
    world.run(3)
    run_command(west, "revoke")
    world.run(3)
    assert_locked_out(waiting, [west, east])
    assert_all_connected([west, east])


def test_revocation_spares_a_newcomer_whose_claim_is_not_stored_yet() -> None:
    world = Clusters()
    west, _ = world.start_star("west", "east")
    north = world.add("north", west.invite())
    while north.key not in west.roster.records:
        world.run(0.001)
    outdated = export_secret(west)
    world.run(3)
    west.change(removed=plan_settings("revoke", outdated).removed)
    world.run(1)
    assert north.status.state is State.MEMBER


def test_cluster_that_has_not_joined_yet_cannot_revoke() -> None:
    world = Clusters()
    with pytest.raises(ClusterError, match="only a member can revoke"):
        run_command(world.add("east", world.add("west").invite()), "revoke")


def test_departure_is_final() -> None:
    world = Clusters()
    west, east = world.start_star("west", "east")
    returning = sign_record(replace(east.roster.own, version=1000), ClusterKey(east.settings.private_key))
    east.change(is_leaving=True)
    world.run(1)
    assert not west.roster.merge_records([returning])
    assert not west.router.connections


@pytest.mark.parametrize("cause", ["departure", "revocation"])
def test_last_record_admits_no_key_after_a_known_departure_or_a_missed_revocation(cause: str) -> None:
    world = Clusters()
    west, east = world.start_star("west", "east")
    stranger = world.add("stranger").roster
    last = sign_record(replace(east.roster.own, has_left=True, known=frozenset({stranger.own.key})), east.roster.key)
    if cause == "departure":
        west.roster.merge_records([last])
    else:
        run_command(west, "revoke")
    west.roster.merge_records([last, *stranger.list_signed()], stranger.own.key)
    assert not west.roster.list_present()


# --- copies and backups ---


@pytest.mark.release
@pytest.mark.parametrize("uid", ["another", "uid"], ids=["the Secret", "etcd"])
def test_copy_is_refused_until_it_is_adopted_and_all_three_say_why(uid: str) -> None:
    world = Clusters()
    west, east = world.start_star("west", "east")
    link, copy = west.router.connections[east.number], world.restore(east.settings, east.stored, uid)
    world.run(20)
    assert not copy.diagnosis.is_isolated()
    world.run(40)
    assert link.active and not list_routed(copy)
    assert [get_code(one) for one in (copy.status, east.status, west.find_other("east"))] == ["copy", *["copied"] * 2]
    east.stop()
    copy.stop()
    copy.start()
    world.run(20)
    assert west.links == {"east": "unreachable"}
    run_command(copy, "adopt")
    world.run(20)
    assert_all_connected([west, copy])
    assert (copy.aliases, copy.status.problem, west.find_other("east").problem) == (east.aliases, None, None)


@pytest.mark.release
def test_copy_is_refused_by_a_member_that_reaches_the_original_through_a_relay() -> None:
    world = Clusters()
    a, _, c = world.start_chain()
    c.router.connection_maker.stop()
    world.run(30)
    world.network.tcp_drops.clear()
    copy = world.restore(c.settings, c.stored)
    world.run(60)
    assert get_code(copy.status) == "copy" and c.number not in a.router.connections


@pytest.mark.release
def test_original_prevails_over_a_copy_that_a_starting_member_has_admitted() -> None:
    world = Clusters(2)
    west, starting = world.start_full_mesh("west", "starting")
    east = world.add("east", west.invite())
    world.run(30)
    starting.stop()
    world.run(10)
    link, copy = west.router.connections[east.number], world.restore(east.settings, east.stored)
    starting.start()
    world.run(0.2)
    assert starting.number in copy.router.connections
    world.run(45)
    assert link.active and get_code(copy.status) == "copy" and starting.number in east.router.connections


@pytest.mark.parametrize("uid", ["another", "uid"])
def test_copy_leaves_without_its_original(uid: str) -> None:
    world = Clusters()
    west, east = world.start_star("west", "east")
    copy = world.restore(east.settings, east.stored, uid)
    world.run(1)
    assert uid == "uid" or plan(f"join --name staging {encode_token(west.invite())}", export_secret(copy)) is None
    run_command(copy, "leave")
    world.run(5)
    assert (copy.status.state, copy.status.problem) == (State.LEFT, None)
    assert_all_connected([west, east])


def test_member_restored_from_before_its_departure_is_told_so() -> None:
    world = Clusters()
    west, east = world.start_star("west", "east")
    backup = east.settings, east.stored
    east.change(is_leaving=True)
    world.run(1)
    east.stop()
    restored = world.restore(*backup)
    world.run(3)
    assert str(restored.status.problem).startswith("this cluster was restored from before it left the mesh: get a new")
    assert not west.others


def test_inviter_restored_from_before_a_removal_and_a_join_learns_both_from_the_later_member() -> None:
    world = Clusters()
    west, removed = world.start_star("west", "removed")
    backup = west.settings, west.stored
    west.remove(removed)
    later = world.add("later", west.invite())
    world.run(3)
    west.stop()
    west.settings, west.stored = backup
    west.start()
    # Its own record overtakes the one that it has lost.
    for number in range(10):
        west.change(accepted=parse_networks(f"10.{number}.0.0/16"))
    world.run(15)
    assert_all_connected([west, later])
    assert_locked_out(removed, [west, later])
    assert not west.roster.list_invitations()


@pytest.mark.parametrize("name", ["east", "north"], ids=["its name", "its alias"])
def test_inviter_restored_from_before_a_departure_does_not_displace_the_successor(name: str) -> None:
    world = Clusters()
    west, leaving = world.start_star("west", "east")
    backup = west.settings, west.stored
    leaving.change(is_leaving=True)
    world.run(1)
    leaving.stop()
    successor = world.add(name, west.invite())
    world.run(3)
    aliases = successor.aliases
    west.stop()
    west.settings, west.stored = backup
    west.start()
    world.run(15)
    assert (successor.aliases, west.links) == (aliases, {name: "connected"})


def test_commands_work_after_earlier_settings_were_restored_under_a_running_gateway() -> None:
    world = Clusters()
    west, east = world.start_star("west", "east")
    backup = east.settings
    for line in "adopt", "adopt", "adopt", f"join {encode_token(west.invite())}":
        run_command(east, line)
    world.run(1)
    east.settings = backup
    east.channel.apply_settings(backup)
    world.run(1)
    assert not east.roster.is_joining
    joining = plan_settings(f"join {encode_token(west.invite())}", export_secret(east))
    assert Roster(joining, east.stored, east.uid, float).is_joining
    adopting = plan_settings("adopt", export_secret(east))
    assert not Roster(adopting, east.stored, "another", float).is_copy


def test_restored_cluster_cannot_revoke_before_it_is_adopted() -> None:
    """Its list would drop all clusters that have joined since the backup."""
    world = Clusters()
    for original in world.start_star("west", "east"):
        with pytest.raises(ClusterError, match="only a member can revoke"):
            run_command(world.restore(original.settings, original.stored, "restored"), "revoke")


@pytest.mark.release
def test_join_of_a_member_ends_with_the_removal_of_its_inviter() -> None:
    world = Clusters()
    _, east, gone = world.start_full_mesh("west", "east", "gone")
    join = f"join {encode_token(gone.invite())}"
    gone.stop()
    world.run(5)
    run_command(east, join)
    east.remove(gone)
    world.run(15)
    assert east.status.problem is None and gone.address not in east.channel.list_addresses()
    with pytest.raises(ClusterError, match="gone has left or was removed"):
        run_command(east, join)
