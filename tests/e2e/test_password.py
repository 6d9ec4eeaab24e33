"""One command changes the password of a running mesh, without interrupting traffic, and for good."""

import json
import os
import signal
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path

import pytest

from lab.net import LabError, inside, run
from lab.router import RANGE, peer_name, wait_until
from lab.traffic import ping, run_echo_session, send_tcp_stream
from tests.clusters import Cluster, cluster, mesh_links
from tests.kube_nodes import kubernetes
from tests.rings import await_one_ring


def renewals(testbed: Cluster) -> list[int]:
    """How often each connection has changed its key, at both ends."""
    rows = [row for router in testbed.routers.values() for row in router.report()["Router"]["Connections"]]
    return [row["Counters"]["KeyRenewals"] for row in rows if row["State"] == "established"]


@pytest.mark.parametrize("hosts", [3, pytest.param(20, marks=[pytest.mark.timeout(580)])])
def test_three_changes_under_load_end_nothing(hosts: int) -> None:
    """Each container exchanges messages with the next one throughout, and a bulk stream runs as well."""
    with cluster() as testbed, ExitStack() as stack, ThreadPoolExecutor() as streams:
        testbed.start_all(hosts, "--conn-limit", "0", password="first")
        testbed.await_links(mesh_links(hosts), 240)
        containers = [testbed.container(number) for number in testbed.routers]
        testbed.await_routes(120)
        ended = [router.report()["Router"]["TerminationCount"] for router in testbed.routers.values()]
        talks = [
            stack.enter_context(run_echo_session(one, containers[at - 1], f"10.32.0.{at or hosts}"))
            for at, one in enumerate(containers)
        ]
        for change, author in enumerate((1, hosts, 2), 1):
            stream = streams.submit(send_tcp_stream, containers[0], containers[2], "10.32.0.3", 30_000_000)
            exchanges = [talk.exchanges for talk in talks]
            answer = json.loads(testbed.routers[author].weave("password", "rotate", "--json"))
            assert (answer["Peers"], answer["Lacking"], answer["Valid"]) == (hosts - 1, [], 2)
            assert json.loads(testbed.routers[author].weave("password", "finish", "--json"))["Valid"] == 1
            wait_until("all keys are new", lambda times=change: min(renewals(testbed)) >= times, 60)  # type: ignore[misc]
            assert len(renewals(testbed)) == hosts * (hosts - 1)
            assert stream.result() > 0
            wait_until(
                "all flows continue",
                lambda h=exchanges: all(t.has_exchanged(n + 5) for t, n in zip(talks, h, strict=True)),
                60,
            )  # type: ignore[misc]
        assert [router.report()["Router"]["TerminationCount"] for router in testbed.routers.values()] == ended
        print(f"{hosts} routers, 3 changes; the longest silence of a stream: {max(t.longest_gap for t in talks):.2f} s")


@pytest.mark.gate
def test_rotated_password_reaches_all_peers_and_survives_a_restart() -> None:
    with cluster(fastdp=True) as testbed:
        testbed.start_all(3, password="first")
        testbed.await_links(mesh_links(3))
        one, _ = testbed.container(1), testbed.container(2)
        testbed.await_routes()
        routers = testbed.routers
        ended = [router.report()["Router"]["TerminationCount"] for router in routers.values()]
        for author in (1, 2, 3):
            shown = routers[author].weave("password", "rotate")
            assert "2 of 2 peers have the newest password. Accepted passwords: 2." in shown
            assert json.loads(routers[author].weave("password", "finish", "--json"))["Valid"] == 1
            assert ping(one, "10.32.0.2", count=2)
        assert [router.report()["Router"]["TerminationCount"] for router in routers.values()] == ended
        shown = routers[1].weave("password", "show")
        assert len(shown.strip()) == 64
        assert shown == routers[2].weave("password", "show")
        assert shown.strip() not in json.dumps(routers[1].report())
        # The router restarts with its original password.
        routers[2].stop()
        testbed.start(2, [1], password="first")
        testbed.await_links(mesh_links(3))


def test_rolling_update_adds_and_removes_a_password() -> None:
    """All routers stay connected after every step."""
    with cluster(fastdp=True) as testbed:
        testbed.start_all(3)
        testbed.await_links(mesh_links(3))
        one, two = testbed.container(1), testbed.container(2)
        testbed.await_routes()
        for password, optional in (("p", True), ("p", False), ("p", True), (None, False)):
            for number in testbed.routers:
                testbed.routers[number].stop()
                others = [other for other in testbed.routers if other != number]
                testbed.start(number, others, *(["--password-optional"] if optional else []), password=password)
                testbed.await_links(mesh_links(3))
            testbed.await_routes()
            assert ping(one, "10.32.0.2", count=2)
            assert ping(two, "10.32.0.1", count=2)


def test_stalled_peer_gets_the_password_when_it_resumes() -> None:
    with cluster(fastdp=True) as testbed:
        testbed.start_all(2, password="first")
        testbed.await_links(mesh_links(2))
        testbed.await_routes()
        first, second = testbed.routers.values()
        os.kill(second.pid, signal.SIGSTOP)
        try:
            with pytest.raises(LabError, match=r"\(host2\) lacks it"):
                first.weave("password", "rotate")
        finally:
            os.kill(second.pid, signal.SIGCONT)
        first.await_password_confirmations()
        first.finish_password_rotation()
        assert second.weave("password", "show") == first.weave("password", "show")


def test_stopped_owner_is_not_locked_out() -> None:
    with cluster(ipam=RANGE) as testbed:
        testbed.start_all(2, password="first")
        testbed.await_links(mesh_links(2))
        testbed.attach(1), testbed.attach(2)
        await_one_ring(testbed)
        first = testbed.routers[1]
        testbed.routers[2].stop()
        testbed.await_links({1: set()})
        assert "(host2) is unreachable" in first.weave("password", "rotate", "--finish", check=False)
        with pytest.raises(LabError, match=r"locked out: \S+\(host2\)"):
            first.weave("password", "finish")
        testbed.start(2, [1], password="first")
        testbed.await_links(mesh_links(2))
        testbed.await_routes()
        first.weave("password", "give", "host2")
        assert "1 of 1 peers have the newest password. Accepted passwords: 1." in first.weave("password", "finish")


def test_optional_password_is_rotated_through_a_relay_but_not_sent_to_a_peer_without_one() -> None:
    with cluster() as testbed:
        for number, password in enumerate(("first", "first", "first", None), 1):
            flags = ["--no-discovery", *(["--password-optional"] if password else [])]
            testbed.start(number, [number - 1] if number > 1 else [], *flags, password=password)
        testbed.await_links({1: {2}, 2: {1, 3}, 3: {2, 4}, 4: {3}})
        testbed.await_routes()
        answer = json.loads(testbed.routers[1].weave("password", "rotate", "--json", check=False))
        assert answer["Given"] == [peer_name(2), peer_name(3)]
        assert [row["Name"] for row in answer["Lacking"]] == [peer_name(4)]
        assert testbed.routers[3].weave("password", "show") == testbed.routers[1].weave("password", "show")


def test_commands_in_a_pod_use_the_unix_socket_in_spite_of_a_tcp_address(tmp_path: Path) -> None:
    with cluster(ipam=RANGE) as testbed, kubernetes(testbed, tmp_path) as kube:
        path = str(tmp_path / "s")
        kube.add(1)
        router = kube.start(1, WEAVE_SOCKET=path, WEAVE_PASSWORD="first")

        def run_password(*arguments: str) -> str:
            variables = ("WEAVE_HTTP_ADDR=127.0.0.1:6784", f"WEAVE_SOCKET={path}")
            command = (sys.executable, "-m", "weave_py.cli", "password", *arguments)
            return run(*inside(router.host.namespace, "env", *variables, *command))

        assert router.request("POST", "/password/finish").status == 403
        assert "Accepted passwords: 2." in run_password("rotate")
        assert "Accepted passwords: 1." in run_password("finish")


def test_rotated_password_is_not_shown_while_another_overrides_it() -> None:
    with cluster() as testbed:
        router = testbed.start(1, [], password="first")
        router.rotate_password()
        rotated = router.weave("password", "show")
        for password, is_shown in (("other", False), ("first", True)):
            router.stop()
            router = testbed.start(1, [], password=password)
            assert (router.weave("password", "show", check=False) == rotated) == is_shown
