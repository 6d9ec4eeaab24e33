"""Access rules hold while programs, containers and hosts start and end. WEAVE_TEST_ROUNDS repeats each event."""

import contextlib
import json
import os
import shutil
import signal
from base64 import b64decode

import pytest

from lab.net import inside, run, run_ip
from lab.router import wait_until
from tests.e2e.access_mesh import (
    Stream,
    await_answered,
    count_arrivals,
    flood,
    open_mesh,
    read_arrivals,
)
from tests.e2e.host_keys import find_authority, find_key

pytestmark = pytest.mark.timeout(1800)

ROUNDS = int(os.environ.get("WEAVE_TEST_ROUNDS", "5"))
RULES = "allow host1,container:app@host1 -> host2,container:db tcp:5432,6000"
BOTH_PATHS = pytest.mark.parametrize("fastdp", [True, False], ids=["fastdp", "sleeve"])


@contextlib.contextmanager
def expect_no_arrival(mesh, *pairs):
    """Flood port 22 of each destination from its source."""
    with contextlib.ExitStack() as stack:
        for source, destination in pairs:
            count_arrivals(mesh.ends[destination].namespace, 22)
            stack.enter_context(flood(mesh.ends[source], mesh.ends[destination].addresses[0], 22))
        yield
    assert [read_arrivals(mesh.ends[destination].namespace) for _, destination in pairs] == [0] * len(pairs)


def await_service(mesh, destination="host2"):
    await_answered([attempt := mesh.attempt("host1", destination, "tcp:5432")], {attempt})


def power_off(mesh, number):
    """Leave only what a disk has: the bridge, its ports and all tables go."""
    router = mesh.testbed.routers[number]
    router.stop(kill=True)
    wait_until("weave-npc ends with its router", lambda: "python" not in list_programs(router.host.namespace), 30)
    links = json.loads(run("ip", "-n", router.host.namespace, "-json", "link"))
    run_ip(
        router.host.namespace, *(f"link delete {one['ifname']}" for one in links if one["ifname"].startswith("vxlan"))
    )
    run_ip(router.host.namespace, "link delete weave")
    for line in mesh.list_tables(number).splitlines():
        if "weave" in line:
            run(*inside(router.host.namespace, "nft", f"delete {line}"))


def list_programs(namespace):
    pids = run("ip", "netns", "pids", namespace).split()
    return run("ps", "-o", "args=", *pids, check=False) if pids else ""


@BOTH_PATHS
def test_killed_programs_open_nothing_and_end_no_connection(fastdp):
    with open_mesh(2, fastdp=fastdp) as mesh, contextlib.ExitStack() as stack:
        app, db = mesh.attach(1, "app"), mesh.attach(2, "db")
        mesh.apply(RULES)
        mesh.await_addresses()
        streams = [Stream(stack, app, db, 6000), Stream(stack, mesh.ends["host1"], mesh.ends["host2"], 6000)]
        stack.enter_context(expect_no_arrival(mesh, ("host1", "host2"), ("app", "db")))
        # The owners of addresses are stored with a delay.
        mesh.testbed.routers[2].stop()
        mesh.start(2)
        for _ in range(ROUNDS):
            mesh.await_rules()
            killed = mesh.find_npc(2)
            mesh.kill_npc(2)
            wait_until("weave-npc runs again", lambda killed=killed: mesh.find_npc(2) != killed, 30)
            for number in 2, 1:
                mesh.testbed.routers[number].stop(kill=True)
                mesh.start(number)
                await_service(mesh, "db")
                assert all(stream.works for stream in streams)
        mesh.await_rules()
        assert "were ended" not in mesh.testbed.routers[2].log and "npc_ended" not in mesh.list_tables(2)
        assert list_programs(mesh.ends["host2"].namespace).count("access.npc") == 1


@BOTH_PATHS
def test_booting_host_gets_no_denied_packet_even_if_it_has_missed_the_rules(fastdp):
    with open_mesh(2, fastdp=fastdp) as mesh:
        for number in range(ROUNDS):
            # Of every five boots, one follows no rules, one follows rules that allowed more, and three the same.
            if number % 5 < 2:
                mesh.apply(*[("", "off"), ("allow * -> * *",)][number % 5])
            power_off(mesh, 2)
            if number % 5 < 2:
                mesh.apply(RULES)
            with expect_no_arrival(mesh, ("host1", "host2")):
                mesh.start(2)
                await_service(mesh)
            run(*inside(mesh.ends["host2"].namespace, "nft", "delete table inet arrivals"))


def test_new_container_gets_no_denied_packet_even_at_the_address_of_one_that_may():
    with open_mesh(2) as mesh:
        neighbour, address = mesh.attach(2, "neighbour"), "10.33.0.9"
        mesh.apply("allow * -> container:open tcp:22\nallow host1 -> * tcp:5432")
        with flood(mesh.ends["host1"], address, 22), flood(neighbour, address, 22):
            for number in range(ROUNDS):
                # A stopped weave-npc takes the next container for the previous one.
                is_stopped, namespace = number % 5 == 1, mesh.create_namespace()
                count_arrivals(namespace, 22)
                if is_stopped:
                    previous = mesh.attach(2, "open", f"{address}/12", namespace=namespace)
                    wait_until("the floods arrive", lambda end=previous: read_arrivals(end.namespace), 30)
                    os.kill(mesh.find_npc(2), signal.SIGSTOP)
                    mesh.testbed.routers[2].weave("detach", f"{address}/12", namespace)
                    count_arrivals(namespace := mesh.create_namespace(), 22)
                mesh.attach(2, "closed", f"{address}/12", namespace=namespace)
                if is_stopped:
                    await_answered([mesh.attempt("host1", "closed")], set())
                    os.kill(mesh.find_npc(2), signal.SIGCONT)
                await_service(mesh, "closed")
                assert read_arrivals(namespace) == 0, number
                mesh.testbed.routers[2].weave("detach", f"{address}/12", namespace)
                run("ip", "netns", "delete", namespace)


def test_authority_from_an_old_backup_brings_back_no_rules():
    with open_mesh(2) as mesh:
        hub = mesh.testbed.routers[1]
        mesh.apply("allow * -> * *")
        hub.stop()
        shutil.copytree(hub.directory, backup := hub.directory.with_name("backup"))
        mesh.start(1)
        mesh.apply(RULES)
        mesh.testbed.routers[1].stop()
        shutil.rmtree(hub.directory)
        shutil.copytree(backup, hub.directory)
        with expect_no_arrival(mesh, ("host1", "host2")):
            # While it is alone, its document with the old rules gets the higher serial number.
            run_ip(hub.host.namespace, "link set eth0 down")
            mesh.start(1)
            for number in range(5):
                mesh.set_groups(2, f"group{number}")
            assert json.loads(mesh.testbed.routers[1].get("/access"))["Text"] == "allow * -> * *"
            run_ip(hub.host.namespace, "link set eth0 up")
            mesh.testbed.await_links({1: {2}, 2: {1}})
            mesh.await_rules()
            await_service(mesh)
        assert {json.loads(router.get("/access"))["Text"] for router in mesh.testbed.routers.values()} == {RULES}


def test_authority_from_an_old_backup_brings_back_no_group():
    with open_mesh(3) as mesh:
        routers = mesh.testbed.routers
        hub = routers[1]
        mesh.set_groups(3, "admins")
        mesh.apply(f"{RULES}\nallow admins -> host2 tcp:22")
        hub.stop()
        shutil.copytree(hub.directory, backup := hub.directory.with_name("backup"))
        mesh.start(1)
        mesh.set_groups(3, "staff")
        mesh.await_rules()
        routers[1].stop()
        shutil.rmtree(hub.directory)
        shutil.copytree(backup, hub.directory)
        with expect_no_arrival(mesh, ("host3", "host2")):
            run_ip(hub.host.namespace, "link set eth0 down")
            mesh.start(1)
            for number in range(6):
                mesh.set_groups(2, f"group{number}")
            # Without its file it signs no repair, so each router has to merge the documents itself.
            authority = find_authority(mesh.testbed)
            moved = authority.rename(authority.with_name("moved"))
            run_ip(hub.host.namespace, "link set eth0 up")
            wait_until("the restored document wins", lambda: "group5" in routers[2].get("/members"), 60)
            for number in (1, 3, 2):
                routers[number].stop()
            mesh.start(2)
            assert "admins" not in routers[2].get("/members")
            moved.rename(authority)
            for number in (1, 3):
                mesh.start(number)
            wait_until(
                "the authority has signed", lambda: b"staff" in b64decode(routers[3].get("/members/document")), 60
            )
            mesh.await_rules()


def test_rules_and_groups_outlast_their_authority_and_end_with_the_keys():
    with open_mesh(2) as mesh:
        testbed = mesh.testbed
        allowed, denied = attempts = [mesh.attempt("host1", "host2", port) for port in ("tcp:5432", "tcp:22")]
        mesh.set_groups(1, "admins")
        mesh.apply("allow admins -> host2 tcp:5432")
        testbed.routers[1].stop()
        testbed.routers[2].stop()
        for path in find_authority(testbed), find_key(testbed, 1), find_key(testbed, 2):
            path.unlink()
        mesh.start(1)
        mesh.start(2)
        power_off(mesh, 2)
        mesh.start(2)
        await_answered(attempts, {allowed})
        assert mesh.list_explained(attempts, 2) == {allowed}
        assert "access-inherited" in testbed.routers[2].get("/report", "application/json")
        assert mesh.weave(1, "access")[1].count("previous authority") == 2

        mesh.apply("allow host1 -> host2 tcp:22")
        await_answered(attempts, {denied})
        assert "access-inherited" not in str(testbed.routers[2].report()["Problems"])

        for number in 1, 2:
            testbed.routers[number].stop()
            testbed.start(number, [3 - number], "--keys-optional", password="secret")
        await_answered(attempts, {allowed, denied})
        wait_until("the log says so", lambda: "access rules are removed" in testbed.routers[2].log, 10)
        assert "weave_npc" not in mesh.list_tables(2)
