"""Gateways whose Secrets were written by 0.2.0."""

from dataclasses import replace

import pytest

from tests.vectors import load
from tests.weave_py.kubernetes.clusters.simulation import DEFAULT_RANGE, Clusters, parse_networks
from tests.weave_py.kubernetes.clusters.test_members import assert_all_connected
from tests.weave_py.kubernetes.clusters.test_trust import get_code, list_routed, run_command
from weave_py.kubernetes.clusters.records import sign_record
from weave_py.kubernetes.clusters.secret import ClusterSettings, read_members, read_settings

SETTINGS = ClusterSettings("west", b"w" * 32, b"m" * 8, b"s" * 32, parse_networks(DEFAULT_RANGE))


def test_gateways_connect_with_the_released_secrets() -> None:
    world = Clusters()
    secrets = {one["cluster"]: one["secret"] for one in load("stored", "secrets.json") if "0.2.0" in one["name"]}
    west, east = (world.restore(read_settings(secrets[name]), read_members(secrets[name])) for name in ("west", "east"))
    west.invite()
    # The stored addresses are not those of the simulation.
    east.roster.merge_records(west.roster.list_signed({west.key}))
    world.run(15)
    assert_all_connected([west, east])


@pytest.mark.parametrize("end", ["accept --only", "departure", "missed departure"])
def test_alias_from_before_the_upgrade_is_accepted_until_it_is_withdrawn_or_its_cluster_leaves(end: str) -> None:
    world = Clusters()
    west = world.restore(SETTINGS, None)
    token = west.invite()
    east = world.add("east", token, aliases="172.16.0.0/12")
    north = world.add("north", token)
    world.run(3)
    token = north.invite()
    world.run(3)
    assert west.stored is not None and list_routed(west) == [north.aliases]
    west.stored = replace(west.stored, home="")
    for _ in range(2):
        west.stop()
        west.start()
        world.run(10)
        assert list_routed(west) == ["172.16.0.0/12", north.aliases]
    if end == "accept --only":
        run_command(west, "accept --only 248.0.0.0/6")
    else:
        world.partition(*([[west], [east, north]] if end == "missed departure" else []))
        east.change(is_leaving=True)
        world.run(1)
        world.add("east", token, aliases="172.16.0.0/12")
        world.run(3)
        world.partition()
    world.run(15)
    assert get_code(west.find_other("east")) == "alias-not-accepted"


def test_members_keep_each_other_when_their_inviter_leaves_after_a_rollback_that_they_have_missed() -> None:
    world = Clusters()
    west, east, north = world.start_star("west", "east", "north")
    last = replace(west.roster.own, known=frozenset(), signs_links=False, has_left=True)
    east.roster.merge_records([sign_record(last, west.roster.key)])
    assert [record.key for record in east.roster.list_present()] == [north.key]


def test_used_up_token_admits_nobody_after_a_rollback_and_an_upgrade() -> None:
    world = Clusters()
    west = world.restore(SETTINGS, None)
    token = west.invite(uses=1)
    east = world.add("east", token)
    world.run(3)
    old = replace(west.roster.own, version=100, spent=(), signs_links=False)
    records = sign_record(old, west.roster.key), *west.roster.list_signed({east.key})
    west.stored = replace(west.roster.build_stored(), records=records, home="")
    for _ in range(2):
        west.stop()
        west.start()
    world.add("late", token)
    world.add("invited", west.invite(uses=1))
    world.run(10)
    assert list(west.links) == ["east", "invited"]
