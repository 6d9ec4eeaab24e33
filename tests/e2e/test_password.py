"""One command changes the password of a running mesh, without interrupting traffic, and for good."""

import json
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import pytest

from lab.net import LabError
from lab.router import RANGE, peer_name, wait_until
from lab.traffic import ping, talking, tcp
from tests.clusters import Cluster, cluster, mesh_links
from tests.rings import await_one_ring


def renewals(made: Cluster) -> list[int]:
    """How often each connection has changed its key, at both ends."""
    rows = [row for router in made.routers.values() for row in router.report()["Router"]["Connections"]]
    return [row["Counters"]["KeyRenewals"] for row in rows if row["State"] == "established"]


@pytest.mark.parametrize("hosts", [3, pytest.param(20, marks=[pytest.mark.long, pytest.mark.timeout(580)])])
def test_three_changes_under_load_end_nothing(hosts: int) -> None:
    """Each host's container talks with the next one's all the while, and streams go on as well."""
    with cluster() as made, ExitStack() as all_the_while, ThreadPoolExecutor() as streams:
        made.start_all(hosts, "--conn-limit", "0", password="first")
        made.await_links(mesh_links(hosts), 240)
        containers = [made.container(number) for number in made.routers]
        made.await_routes(120)
        ended = [router.report()["Router"]["TerminationCount"] for router in made.routers.values()]
        talks = [
            all_the_while.enter_context(talking(one, containers[at - 1], f"10.32.0.{at or hosts}"))
            for at, one in enumerate(containers)
        ]
        for change, author in enumerate((1, hosts, 2), 1):
            stream = streams.submit(tcp, containers[0], containers[2], "10.32.0.3", 30_000_000)
            heard = [talk.exchanges for talk in talks]
            answer = json.loads(made.routers[author].weave("password", "rotate", "--json"))
            assert (answer["Peers"], answer["Lacking"], answer["Valid"]) == (hosts - 1, [], 2)
            assert json.loads(made.routers[author].weave("password", "finish", "--json"))["Valid"] == 1
            wait_until("all keys are new", lambda times=change: min(renewals(made)) >= times, 60)  # type: ignore[misc]
            assert len(renewals(made)) == hosts * (hosts - 1)
            assert stream.result() > 0
            wait_until("talks go on", lambda h=heard: all(t.has(n + 5) for t, n in zip(talks, h, strict=True)), 60)  # type: ignore[misc]
        assert [router.report()["Router"]["TerminationCount"] for router in made.routers.values()] == ended
        print(f"{hosts} routers, 3 changes; the longest silence of a stream: {max(t.silence for t in talks):.2f} s")


def test_changed_while_it_runs() -> None:
    with cluster(fastdp=True) as made:
        made.start_all(3, password="first")
        made.await_links(mesh_links(3))
        one, _ = made.container(1), made.container(2)
        made.await_routes()
        routers = made.routers
        ended = [router.report()["Router"]["TerminationCount"] for router in routers.values()]
        for author in (1, 2, 3):
            shown = routers[author].weave("password", "rotate")
            assert "2 of 2 peers have the newest password. Accepted passwords: 2." in shown
            assert json.loads(routers[author].weave("password", "finish", "--json"))["Valid"] == 1
            assert ping(one, "10.32.0.2", count=2)
        assert [router.report()["Router"]["TerminationCount"] for router in routers.values()] == ended
        shown = routers[1].weave("password", "show")
        assert len(shown.strip()) == 43
        assert shown == routers[2].weave("password", "show")
        assert shown.strip() not in json.dumps(routers[1].report())
        # With the password with which it was started the first time.
        routers[2].stop()
        made.start(2, [1], password="first")
        made.await_links(mesh_links(3))


@pytest.mark.slow
def test_a_mesh_gets_a_password_router_by_router_and_loses_it_again() -> None:
    """As a rolling update does it: at every moment all reach all."""
    with cluster(fastdp=True) as made:
        made.start_all(3)
        made.await_links(mesh_links(3))
        one, two = made.container(1), made.container(2)
        made.await_routes()
        for password, optional in (("p", True), ("p", False), ("p", True), (None, False)):
            for number in made.routers:
                made.routers[number].stop()
                others = [other for other in made.routers if other != number]
                made.start(number, others, *(["--password-optional"] if optional else []), password=password)
                made.await_links(mesh_links(3))
            made.await_routes()
            assert ping(one, "10.32.0.2", count=2)
            assert ping(two, "10.32.0.1", count=2)


def test_stopped_owner_is_not_locked_out() -> None:
    with cluster(ipam=RANGE) as made:
        made.start_all(2, password="first")
        made.await_links(mesh_links(2))
        made.attach(1), made.attach(2)
        await_one_ring(made)
        first = made.routers[1]
        made.routers[2].stop()
        made.await_links({1: set()})
        assert "(host2) is unreachable" in first.weave("password", "rotate", "--finish", check=False)
        with pytest.raises(LabError, match=r"locked out: \S+\(host2\)"):
            first.weave("password", "finish")
        made.start(2, [1], password="first")
        made.await_links(mesh_links(2))
        made.await_routes()
        first.weave("password", "give", "host2")
        assert "1 of 1 peers have the newest password. Accepted passwords: 1." in first.weave("password", "finish")


def test_optional_password_is_rotated_through_a_relay_but_not_sent_to_a_peer_without_one() -> None:
    with cluster() as made:
        for number, password in enumerate(("first", "first", "first", None), 1):
            flags = ["--no-discovery", *(["--password-optional"] if password else [])]
            made.start(number, [number - 1] if number > 1 else [], *flags, password=password)
        made.await_links({1: {2}, 2: {1, 3}, 3: {2, 4}, 4: {3}})
        made.await_routes()
        answer = json.loads(made.routers[1].weave("password", "rotate", "--json", check=False))
        assert answer["Given"] == [peer_name(2), peer_name(3)]
        assert [row["Name"] for row in answer["Lacking"]] == [peer_name(4)]
        assert made.routers[3].weave("password", "show") == made.routers[1].weave("password", "show")
