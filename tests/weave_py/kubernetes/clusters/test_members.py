"""Joining, refusals and departures, with real routers on virtual time."""

import itertools
from dataclasses import replace

import pytest

from tests.weave_py.kubernetes.clusters.simulation import Cluster, Clusters, parse_networks
from weave_py.kubernetes.clusters import members
from weave_py.kubernetes.clusters.aliases import judge_alias
from weave_py.kubernetes.clusters.state import State


def assert_all_connected(clusters: list[Cluster]) -> None:
    """Each cluster sees all others at the aliases that they have, and no alias overlaps anything."""
    for one, other in itertools.permutations(clusters, 2):
        seen = one.find_other(other.settings.name)
        assert (one.status.state, seen.state, seen.aliases) == (State.MEMBER, State.CONNECTED, other.status.aliases)
        assert not any(judge_alias(alias, other.roster.own.plan.describe_networks("")) for alias in one.status.aliases)


def test_clusters_with_equal_ranges_get_aliases_in_the_order_of_joining() -> None:
    clusters = Clusters().start_star("west", "east", "north")
    assert [cluster.aliases for cluster in clusters] == ["248.0.0.0/12", "248.16.0.0/12", "248.32.0.0/12"]
    assert_all_connected(clusters)


def test_inviter_waits_without_alias_or_problem() -> None:
    world = Clusters()
    (west,) = world.start_star("west")
    world.run(60)
    assert (west.status.state, west.aliases, west.status.problem) == (State.WAITING, "", None)


@pytest.mark.parametrize(
    ("west", "east", "expected"),
    [
        ("10.50.0.0/16", "10.60.0.0/14", ("248.0.0.0/16", "248.4.0.0/14")),
        ("10.50.0.0/16", "10.50.0.0/16", ("248.0.0.0/16", "248.1.0.0/16")),
        ("10.50.0.0/16", "10.48.0.0/12", ("248.0.0.0/16", "248.16.0.0/12")),
        ("10.32.0.0/12", "10.60.0.0/16", ("248.0.0.0/12", "248.16.0.0/16")),
    ],
)
def test_every_pod_range_is_translated(west: str, east: str, expected: tuple[str, str]) -> None:
    world = Clusters()
    inviter = world.add("west", pods=west)
    joiner = world.add("east", inviter.invite(), pods=east)
    world.run(2)
    assert (inviter.aliases, joiner.aliases) == expected
    assert_all_connected(world.all)


def test_chain_connects_its_ends_and_survives_a_restart_of_all_gateways() -> None:
    world = Clusters()
    chain = world.start_chain()
    assert_all_connected(chain)
    aliases = [cluster.aliases for cluster in chain]
    for cluster in chain:
        cluster.stop()
    chain[2].start()
    assert chain[2].links == {"a": "unreachable", "b": "unreachable"}
    assert [str(member.aliases[0]) for member in chain[2].channel.build_view().others] == aliases[:2]
    chain[0].start()
    chain[1].start()
    world.run(10)
    assert_all_connected(chain)
    assert [cluster.aliases for cluster in chain] == aliases


@pytest.mark.release
@pytest.mark.parametrize("seed", range(4))
def test_concurrent_joins_get_distinct_aliases_and_leave_those_of_members(seed: int) -> None:
    world = Clusters(seed)
    a, b = world.start_star("a", "b")
    tokens = a.invite(), b.invite()
    for number in range(4):
        world.add(f"new{number}", tokens[number % 2], pods="10.64.0.0/12 fd32::a40:0/108")
    world.run(6)
    assert_all_connected(world.all)
    assert (a.aliases, b.aliases) == ("248.0.0.0/12", "248.16.0.0/12")


def test_later_join_yields_its_alias_when_a_partition_heals() -> None:
    world = Clusters()
    a, b = world.start_full_mesh("a", "b")
    world.partition([a], [b])
    early = world.add("early", a.invite())
    world.partition([a, early], [b])
    world.run(5)
    late = world.add("late", b.invite())
    world.partition([a, early], [b, late])
    world.run(5)
    assert early.aliases == late.aliases == "248.32.0.0/12"
    world.partition()
    world.run(15)
    assert (early.aliases, late.aliases) == ("248.32.0.0/12", "248.48.0.0/12")
    assert_all_connected(world.all)


@pytest.mark.parametrize(
    ("name", "plan", "code", "line"),
    [
        ("east", {}, "duplicate-name", "the name east is taken by another cluster: join with another --name"),
        (
            "north",
            {"aliases": "248.0.0.0/12"},
            "alias-overlap",
            "the alias 248.0.0.0/12 of north overlaps the alias 248.0.0.0/12 of west: join north again without --alias",
        ),
        (
            "north",
            {"networks": "10.60.7.0/24"},
            "alias-overlap",
            "the alias 10.60.0.0/16 of east overlaps the network of Services or nodes 10.60.7.0/24 of north: "
            "let east leave, and join again after north",
        ),
        ("north", {"pods": "32.0.0.0/5", "networks": "248.0.0.0/6"}, "alias-overlap", "the alias 248.0.0.0/12 of west"),
    ],
)
def test_refused_cluster_gets_one_line_at_both_ends_and_disturbs_nobody(
    name: str, plan: dict[str, str], code: str, line: str
) -> None:
    world = Clusters()
    west = world.add("west")
    west.change(accepted=parse_networks("10.60.0.0/16"))
    east = world.add("east", west.invite(), pods="10.60.0.0/16", aliases="10.60.0.0/16")
    world.run(5)
    views, link = [west.channel.build_view(), east.channel.build_view()], west.router.connections[east.number]
    refused = world.add(name, west.invite(), **plan)
    assert not world.network.clock.run(
        20, lambda: [west.channel.build_view(), east.channel.build_view()] != views, check=0.001
    )
    assert link.active
    assert (refused.status.state, refused.others, refused.channel.build_view().local) == (State.REFUSED, [], None)
    assert refused.status.problem is not None
    assert refused.status.problem.code == code and str(refused.status.problem).startswith(line)
    assert [other for other in west.others if other.state is State.REFUSED] == [refused.status]


def test_cluster_without_room_for_an_alias_is_asked_to_give_one() -> None:
    world = Clusters()
    west = world.add("west")
    east = world.add("east", west.invite(), pods="8.0.0.0/5")
    world.run(2)
    assert east.status.problem is not None and east.status.problem.code == "no-alias"


def test_clusters_without_a_common_family_report_it() -> None:
    world = Clusters()
    west = world.add("west")
    world.add("east", west.invite(), pods="fd32::a20:0/108")
    world.run(2)
    problem = west.find_other("east").problem
    assert problem is not None and problem.code == "no-common-family"


def test_wrong_token_is_named_and_leaves_no_trace_at_the_inviter() -> None:
    world = Clusters()
    west, _ = world.start_star("west", "east")
    north = world.add("north", replace(west.invite(), secret=bytes(32)))
    world.run(2)
    assert str(north.status.problem).startswith(f"west at {west.address} refuses the token")
    assert (north.status.state, west.links) == (State.JOINING, {"east": "connected"})


def test_closed_port_is_named_and_the_join_completes_when_it_opens() -> None:
    world = Clusters()
    west = world.add("west")
    token = west.invite()
    west.stop()
    east = world.add("east", replace(token, addresses=(west.address, "192.0.2.99:1")))
    world.run(2)
    assert str(east.status.problem).startswith(
        f"west cannot be reached ({west.address} refuses connections, 192.0.2.99:1 refuses connections): open that port"
    )
    assert "its Service was recreated with another port" in str(east.status.problem)
    west.start()
    world.run(3)
    assert_all_connected(world.all)
    assert (east.status.problem, east.channel.list_addresses()) == (None, [west.address])


def test_newcomer_to_a_full_mesh_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(members, "MAX_CLUSTERS", 2)
    world = Clusters()
    west, east, north = world.start_star("west", "east", "north")
    world.run(6)
    assert_all_connected([west, east])
    assert north.status.problem is not None and north.status.problem.code == "not-admitted"


def test_unreachable_member_keeps_its_alias_and_is_a_problem_only_after_a_failover_would_have_ended() -> None:
    world = Clusters()
    west, east = world.start_star("west", "east")
    east.stop()
    world.run(10)
    assert [(member.name, member.is_reachable) for member in west.channel.build_view().others] == [("east", False)]
    assert (west.links, west.find_other("east").problem) == ({"east": "unreachable"}, None)
    world.run(3)
    assert "kubectl weave cluster remove east" in str(west.find_other("east").problem)


def test_gateway_that_stored_nothing_recovers_its_alias_from_the_mesh() -> None:
    world = Clusters()
    west, east, north = world.start_star("west", "east", "north")
    east.change(is_leaving=True)
    world.run(1)
    north.stop()
    north.stored = None
    north.start()
    world.run(3)
    assert north.aliases == "248.32.0.0/12"
    assert_all_connected([west, north])


def test_cluster_that_left_is_forgotten_also_by_one_that_was_offline_and_its_name_is_free() -> None:
    world = Clusters()
    west, east, north = world.start_star("west", "east", "north")
    north.stop()
    east.change(is_leaving=True)
    world.run(1)
    assert (east.status.state, east.status.problem) == (State.LEFT, None)
    east.stop()
    north.start()
    world.run(3)
    assert (west.links, north.links) == ({"north": "connected"}, {"west": "connected"})
    again = world.add("east", west.invite())
    world.run(2)
    assert_all_connected([west, north, again])


@pytest.mark.parametrize(("joins", "departures"), [(1, 1), (2, 1), (2, 2), (3, 1)])
def test_member_that_was_offline_is_reached_by_the_newcomers_of_inviters_that_have_left(
    joins: int, departures: int
) -> None:
    """Each cluster invites the next before it leaves, and only the last one can dial the member."""
    world = Clusters()
    offline, *chain = world.start_star("offline", "inviter")
    offline.stop()
    for number in range(joins):
        chain.append(world.add(f"new{number}", chain[-1].invite()))
        world.cut(offline, chain[-2])
        world.run(2)
        if number < departures:
            chain[-2].change(is_leaving=True)
            world.run(1)
            chain[-2].stop()
    offline.start()
    world.run(15)
    assert_all_connected([offline, *chain[departures:]])


def test_member_that_nobody_can_dial_is_told_to_join_again_after_its_inviter_has_left() -> None:
    world = Clusters()
    inviter, offline = world.start_star("inviter", "offline")
    offline.stop()
    newcomer = world.add("newcomer", inviter.invite())
    world.run(2)
    inviter.change(is_leaving=True)
    world.run(1)
    inviter.stop()
    offline.start()
    world.run(15)
    assert str(offline.find_other("inviter").problem).endswith("join with a token of another member")
    assert "join it with a new token" in str(newcomer.find_other("offline").problem)
    offline.join_again(newcomer.invite())
    world.run(3)
    assert_all_connected([offline, newcomer])


def test_departure_that_reaches_nobody_names_the_remedy() -> None:
    world = Clusters()
    west, east = world.start_star("west", "east")
    west.stop()
    east.change(is_leaving=True)
    world.run(1)
    assert "run 'kubectl weave cluster remove east'" in str(east.status.problem)


def test_member_that_never_knew_a_cluster_does_not_confirm_its_departure() -> None:
    world = Clusters()
    west, offline = world.start_star("west", "offline")
    offline.stop()
    east = world.add("east", west.invite())
    world.run(2)
    west.stop()
    east.change(is_leaving=True)
    world.run(1)
    assert "run 'kubectl weave cluster remove east'" in str(east.status.problem)
    west.start()
    world.run(10)
    assert east.status.problem is None
