"""The routers' state through crashes and restarts, and its comparison between peers."""

import json
import shutil
import subprocess
import sys
from contextlib import closing

import pytest

from lab.net import inside
from lab.router import RANGE, wait_until, weave
from tests.clusters import chain_links, cluster, mesh_links
from tests.rings import assert_unique_addresses, await_one_ring
from weave_py.shared.store.store import Store


def test_only_a_killed_router_resumes_its_stored_peers() -> None:
    """After a clean stop, the router uses the peers on its command line."""
    with cluster() as testbed:
        testbed.start(1, [])
        testbed.start(2, [])
        weave(testbed.underlay.host(1), "connect", testbed.address(2))
        testbed.await_links(mesh_links(2))
        testbed.routers[1].stop(kill=True)
        testbed.start(1, [])
        testbed.await_links(mesh_links(2))
        assert f"Restart/resume detected - using persisted peer list: [{testbed.address(2)}]" in testbed.routers[1].log
        assert testbed.routers[1].stop() == 0
        testbed.start(1, [])
        assert weave(testbed.underlay.host(1), "status", "targets") == ""


def test_state_file_of_a_stopped_router_is_complete_without_its_log() -> None:
    with cluster(ipam=RANGE) as testbed:
        router = testbed.start(1, [])
        router.allocate("job")
        router.stop()
        shutil.copy(router.directory / "weavedata.sqlite", testbed.directory)
        with closing(Store(f"{testbed.directory}/weave")) as copy:
            assert "job" in copy.owned()


def test_peers_agree_across_a_relay_and_forget_a_dead_peer() -> None:
    with cluster() as testbed:
        testbed.start_all(3, chain=True)
        testbed.await_links(chain_links(3))

        def agreed_subjects(number: int) -> dict[str, list[str]]:
            agreement = json.loads(testbed.routers[number].get("/status/agree", "application/json"))
            return {peer["NickName"]: peer["Says"] for peer in agreement["Peers"] if not peer["Differs"]}

        subjects = ["topology", "bindings", "view"]

        def all_agree() -> bool:
            return all(
                agreed_subjects(number) == {f"host{other}": subjects for other in (1, 2, 3) if other != number}
                for number in (1, 2, 3)
            )

        wait_until("all routers report agreement", all_agree, 60)
        text = weave(testbed.underlay.host(1), "status", "agree")
        assert text.startswith("topology 2 agree with us (3 entries)\n")
        testbed.routers[3].stop(kill=True)
        wait_until("the dead peer is forgotten", lambda: agreed_subjects(1) == {"host2": subjects}, 60)


def test_second_router_on_the_same_state_file_exits() -> None:
    with cluster() as testbed:
        first = testbed.start(1, [])
        testbed.start(2, [])
        command = [sys.executable, "-m", "weave_py.programs.weaver", "--db-prefix", str(first.directory / "weave")]
        host = testbed.underlay.host(2)
        testbed.routers[2].stop()
        done = subprocess.run(inside(host.namespace, *command), capture_output=True, text=True, check=False, timeout=99)
        assert done.returncode == 1
        assert done.stderr.splitlines()[-1].endswith(
            f"is in use by another router (pid {first.pid}): stop it first, or choose another --db-prefix"
        )


@pytest.mark.gate
def test_doctor_passes_a_healthy_mesh_and_reports_a_password_mismatch() -> None:
    with cluster(ipam=RANGE, dns=True) as testbed:
        testbed.start_all(2, "--dns-upstream", "192.0.2.53", password="secret")
        testbed.await_links(mesh_links(2))
        testbed.await_routes()
        for number in (1, 2):
            testbed.routers[number].weave("attach", testbed.underlay.container(number))

        def findings(number: int) -> list[str]:
            router = testbed.routers[number]
            words = ("doctor", "--db-prefix", str(router.directory / "weave"), "--json")
            document = json.loads(router.weave(*words, check=False))
            assert document["NotChecked"] == {}
            # A kernel without ESP causes a finding of its own.
            rows = (row for row in document["Findings"] if row["Check"] != "kernel")
            return [f"{row['Check']}: {row['Remedy']}" for row in rows]

        wait_until("the doctor has no findings", lambda: findings(1) == findings(2) == [], 60)
        testbed.start(3, [1], "--dns-upstream", "192.0.2.53", password="another")
        expected = "connections: the passwords differ: give both the same password"
        wait_until("the doctor reports the mismatch", lambda: expected in findings(3), 60)


@pytest.mark.gate
def test_damaged_state_file_is_moved_aside_and_leases_are_recovered() -> None:
    """No address is allocated until the ring is known again, and running containers keep their addresses."""
    with cluster(ipam=RANGE) as testbed:
        first, second = testbed.start(1, []), testbed.start(2, [1])
        testbed.await_links(mesh_links(2))
        held = [testbed.attach(1), testbed.attach(1, container=3), testbed.attach(2)]
        await_one_ring(testbed)
        first.stop(kill=True)
        second.stop()
        path = first.directory / "weavedata.sqlite"
        path.write_bytes(b"not what was written" * 1000)
        for beside in path.parent.glob("weavedata.sqlite-*"):
            beside.unlink()

        # Without a peer the router has no ring, and reports the loss.
        testbed.start(1, [2])
        assert [aside.read_bytes()[:8] for aside in path.parent.glob("weavedata.sqlite.damaged-*Z")] == [b"not what"]
        lost = first.report()["State"]["Lost"]
        assert "weavedata.sqlite." in lost
        answer = testbed.routers[1].request("POST", "/ip/early?timeout=2")
        assert answer.status == 503
        assert lost in testbed.routers[1].log

        # The peer supplies the ring, and the containers' addresses are claimed again.
        testbed.start(2, [1])
        await_one_ring(testbed)
        owned = testbed.routers[1].list_allocations()
        for container in held[:2]:
            assert [cidr.partition("/")[0] for cidr in owned[container.namespace]] == container.addresses
        given = {testbed.routers[1].allocate(f"late{number}").partition("/")[0] for number in range(20)}
        assert len(given) == 20
        assert not given & {address for container in held for address in container.addresses}
        assert_unique_addresses(testbed)
        wait_until("the state is recovered", lambda: testbed.routers[1].report()["State"]["Lost"] is None, 30)


def test_router_without_ipam_awaits_no_ring_after_damage() -> None:
    with cluster() as testbed:
        router = testbed.start(1, [])
        router.stop()
        (router.directory / "weavedata.sqlite").write_bytes(b"not what was written" * 1000)
        router = testbed.start(1, [])
        assert "was damaged" in router.log
        assert router.report()["State"]["Lost"] is None
