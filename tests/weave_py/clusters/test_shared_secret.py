"""Upgraded gateways with the Secrets and tokens of 0.2.0. `gateway/test_upgrade.py` runs that release itself."""

from dataclasses import replace

import pytest

from tests.weave_py.clusters.simulation import DEFAULT_RANGE, Cluster, Clusters, parse_networks
from tests.weave_py.clusters.test_members import assert_all_connected
from tests.weave_py.clusters.test_trust import get_code, list_routed, run_command
from weave_py.clusters.records import sign_record
from weave_py.clusters.secret import ClusterSettings
from weave_py.clusters.token import Token

SETTINGS = ClusterSettings("west", b"w" * 32, b"m" * 8, b"s" * 32, parse_networks(DEFAULT_RANGE))


def start_inviter(world: Clusters) -> tuple[Cluster, Token]:
    west = world.restore(SETTINGS, None)
    return west, replace(west.invite(), secret=SETTINGS.secret, inviter_key=b"")


def test_old_token_works_until_it_is_revoked() -> None:
    world = Clusters()
    west, token = start_inviter(world)
    east = world.add("east", token)
    world.run(3)
    link = west.router.connections[east.number]
    run_command(east, "revoke")
    world.run(1)
    late = world.add("late", token)
    world.run(5)
    assert link.active and get_code(late.status) == "wrong-token"
    west.stop()
    west.start()
    world.run(15)
    assert west.links == {"east": "connected"}


def test_old_token_opens_no_link_in_the_name_of_an_upgraded_member() -> None:
    world = Clusters()
    west, token = start_inviter(world)
    east = world.add("east", token)
    world.run(3)
    assert_all_connected([west, east])
    east.stop()
    east.start()
    east.router.sign_session, east.router.choose_passwords = None, lambda address, attempt: (token.secret,)
    world.run(10)
    assert west.links == {"east": "unreachable"}


@pytest.mark.parametrize("end", ["accept --only", "departure", "missed departure"])
def test_alias_from_before_the_upgrade_is_accepted_until_it_is_withdrawn_or_its_cluster_leaves(end: str) -> None:
    world = Clusters()
    west, token = start_inviter(world)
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


def test_cluster_that_joins_an_unaware_member_with_a_revoked_old_token_is_removed() -> None:
    world = Clusters()
    west, token = start_inviter(world)
    east = world.add("east", token)
    world.run(3)
    early = world.add("early", token)
    world.run(5)
    world.partition([east], [west, early, world.add("late", token)])
    run_command(east, "revoke")
    world.run(3)
    assert "late" in west.links
    world.partition()
    world.run(15)
    assert (list(west.links), list(east.links)) == (["early", "east"], ["early", "west"])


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


def test_secret_stays_readable_for_the_old_release_after_a_revocation() -> None:
    west, token = start_inviter(world := Clusters())
    run_command(west, "revoke")
    world.run(1)
    west.stop()
    west.start()
    stored = west.roster.build_stored().secret
    assert len(stored) == len(token.secret) and stored != token.secret and not west.roster.shared.secret


def test_newcomer_does_not_list_itself_after_the_revocation_of_its_old_token() -> None:
    world = Clusters()
    west, token = start_inviter(world)
    east = world.add("east", token)
    world.run(3)
    run_command(east, "revoke")
    late = world.add("late", token)
    late.roster.merge_records([*west.roster.list_signed({west.key}), *east.roster.list_signed({east.key})])
    assert late.roster.remover is not None and not late.roster.own.removed
