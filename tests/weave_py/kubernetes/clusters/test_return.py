"""A member returns, from a backup or an outage, to a set that has changed meanwhile."""

import pytest

from tests.weave_py.kubernetes.clusters.simulation import Cluster, Clusters
from tests.weave_py.kubernetes.clusters.test_cluster_commands import export_secret, plan
from tests.weave_py.kubernetes.clusters.test_members import assert_all_connected
from tests.weave_py.kubernetes.clusters.test_trust import run_command
from weave_py.kubernetes.clusters.names import JOIN_IN_REVERSE, ClusterError
from weave_py.kubernetes.clusters.records import encode_message
from weave_py.kubernetes.clusters.token import encode_token


def restore_backup(cluster: Cluster, backup: tuple, address: str = "") -> None:
    cluster.stop()
    cluster.settings, cluster.stored = backup
    cluster.address = address or cluster.address
    cluster.start()


@pytest.mark.parametrize("name", ["new", "c"])
def test_guest_of_an_outdated_founder_displaces_no_earlier_member(name: str) -> None:
    world = Clusters()
    a, b = world.start_full_mesh("a", "b")
    a.stop()
    c = world.add("c", b.invite())
    world.run(5)
    aliases = c.aliases
    a.start()
    new = world.add(name, a.invite())
    world.partition([a, new], [b, c])
    world.run(5)
    assert new.aliases == aliases
    world.partition()
    world.run(20)
    assert c.aliases == aliases != new.aliases


def test_restored_hub_keeps_both_its_newcomer_and_the_member_that_it_had_lost() -> None:
    world = Clusters()
    a, b = world.start_star("a", "b")
    backup = a.settings, a.stored
    c = world.add("c", a.invite())
    world.run(5)
    restore_backup(a, backup, "192.0.2.99:6783")
    world.add("new", token := a.invite())
    for one in b, c:
        world.run(5)
        one.join_again(token)
    world.run(10)
    run_command(a, "revoke")
    world.run(5)
    assert_all_connected(world.all)


def test_restored_member_admits_a_later_one_whose_inviter_has_left() -> None:
    world = Clusters()
    a, b = world.start_full_mesh("a", "b")
    backup = b.settings, b.stored
    c = world.add("c", a.invite())
    world.run(3)
    a.change(is_leaving=True)
    world.run(2)
    a.stop()
    restore_backup(b, backup)
    world.run(20)
    assert_all_connected([b, c])


@pytest.mark.parametrize(
    ("has_revoked", "name", "keeps_key"), [(False, "b", True), (False, "d", False), (True, "b", False)]
)
def test_lone_member_keeps_its_key_for_a_token_of_its_set(has_revoked: bool, name: str, keeps_key: bool) -> None:
    world = Clusters()
    a, b = world.start_star("a", "b")
    b.stop()
    c = world.add("c", a.invite())
    world.run(3)
    a.change(is_leaving=True)
    world.run(2)
    last = a.roster.list_signed({a.key})
    a.stop()
    b.start()
    b.channel.on_gossip(encode_message(last))
    if has_revoked:
        b.remove()
    world.run(1)
    assert not b.others
    line = f"join {encode_token(c.invite())} --name={name}"
    if has_revoked:
        with pytest.raises(ClusterError, match="would forget which clusters were removed"):
            plan(line, export_secret(b))
        return
    assert (plan(line, export_secret(b)) is not None) is keeps_key
    if keeps_key:
        run_command(b, line)
        world.run(10)
        assert_all_connected([b, c])


def test_member_that_has_missed_the_replacement_of_its_hub_gets_advice_that_works() -> None:
    world = Clusters()
    a, x = world.start_star("a", "x")
    run_command(a, "revoke")
    world.run(2)
    x.stop()
    c = world.add("c", a.invite())
    world.run(3)
    a.stop()
    run_command(c, "remove a")
    x.start()
    x.join_again(c.invite())
    world.run(40)
    assert JOIN_IN_REVERSE in str(x.find_other("a").problem)
    c.join_again(x.invite())
    world.run(20)
    assert_all_connected([x, c])
