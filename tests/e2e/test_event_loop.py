"""After its start, a router's event loop waits for neither the kernel's network configuration nor the disk.

The routers of these tests run with `loop_guard/sitecustomize.py`, which says what counts as a wait. Give a new command
or feature a line in a session here. To check the routers of any other test, put a copy of that folder on PYTHONPATH.
"""

import os
import re
import shutil
import sys
from pathlib import Path

import pytest

from fastdp.esp_rules import TABLE
from lab.net import inside, run
from lab.router import RANGE, wait_until
from lab.traffic import ping
from tests.clusters import cluster, mesh_links
from tests.console_sessions import await_success, open_hosts, run_ok
from tests.e2e.esp import NO_ESP
from tests.e2e.fast_links import NO_BPF, all_fast, containers, fastdp, filter_vxlan
from tests.e2e.test_kube_secret import await_event, kube, node, start, write_secret
from tests.kube_nodes import Kube, await_ready, start_node

__all__ = ["kube"]
pytestmark = pytest.mark.timeout(600)

SCRAPE = 'import urllib.request as r; r.urlopen("http://127.0.0.1:6784/metrics").read()'


def list_waits(guard: Path) -> list[str]:
    """Return what was recorded, each with its callers. The file is missing if no router had the guard."""
    return list(filter(None, re.split(r"\n(?! )", (guard / "waits").read_text())))


@pytest.fixture
def guard(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    copy = shutil.copytree(Path(__file__).with_name("loop_guard"), tmp_path / "guard")
    monkeypatch.setenv("PYTHONPATH", str(copy), prepend=os.pathsep)
    return copy


def test_event_loop_of_a_joined_host_never_waits(guard: Path) -> None:
    with open_hosts("hub", "laptop") as shells:
        hub, laptop = shells.values()
        for shell in hub, laptop:
            run_ok(shell, "rm -f /etc/resolv.conf && echo nameserver 127.0.0.53 > /etc/resolv.conf")
        run_ok(hub, "ip link add docker0 up type bridge && ip address add 172.17.0.1/16 dev docker0")
        run_ok(hub, "weave init")
        run_ok(laptop, run_ok(hub, "weave invite laptop").splitlines()[-1])
        for shell, name in (hub, "one"), (laptop, "two"):
            run_ok(shell, f"ip netns add {name} && weave attach {name} && weave dns-add {name} -h {name}.weave.local")
        await_success(hub, 'ip netns exec one ping -c 1 -W 1 "$(weave dns-lookup two)"')
        run_ok(hub, "ip route add 10.99.0.0/16 via 192.168.1.1 && nft add table inet other")
        run_ok(hub, "weave connect 192.168.1.12 && weave forget 192.168.1.12")
        run_ok(hub, "weave expose net:10.40.0.0/24 && weave hide net:10.40.0.0/24")
        run_ok(hub, "echo 'allow * -> * *' | weave access apply -")
        for command in (
            "access",
            "access drops",
            "access explain laptop hub:22",
            "status",
            "status mesh",
            "status dns",
            "report",
            "events",
            "members",
            "ps",
            "ping laptop",
            "doctor",
        ):
            # The doctor may have findings.
            assert hub.run(f"weave {command}")[0] in (0, 1)
        hub.run("weave dns-lookup elsewhere.test.")
        run_ok(hub, f"{sys.executable} -c '{SCRAPE}'")
        run_ok(hub, "ip link set weave down && nft delete table inet weave")
        await_success(hub, "ip link show weave | grep -w UP && nft list table inet weave")
        run_ok(hub, "weave dns-remove one -h one.weave.local && weave detach one")
        run_ok(laptop, "ip netns delete two")
        await_success(hub, "! weave status dns | grep -w two")
        run_ok(hub, "weave access group laptop guests")
        run_ok(hub, "weave revoke laptop")
    assert not (waits := list_waits(guard)), "\n".join(waits)


def test_event_loop_of_a_kubernetes_node_never_waits(guard: Path) -> None:
    with cluster(ipam=RANGE) as testbed:
        variables = {"KUBE_PEERS": f"{testbed.address(1)} {testbed.address(2)}", "WEAVE_NO_FASTDP": ""}
        nodes = [start_node(testbed, number, **variables) for number in (1, 2)]
        testbed.await_links(mesh_links(2))
        for router in nodes:
            await_ready(router)
        pod, other = testbed.attach(1), testbed.attach(2)
        wait_until("pods reach each other", lambda: ping(pod.namespace, other.address, count=1), 30)
        nodes[0].weave("connect", testbed.address(3))
        nodes[0].weave("detach", pod.namespace)
        nodes[0].weave("doctor", check=False)
        for path in ("/report?format=", "/metrics"):
            nodes[0].get(path)
        nodes[1].stop()
        wait_until("the link has ended", lambda: not testbed.neighbours(1), 60)
    assert not (waits := list_waits(guard)), "\n".join(waits)


def test_event_loop_never_waits_while_the_secret_changes(guard: Path, kube: Kube) -> None:
    routers = [start(kube, number, WEAVE_NO_FASTDP="", WEAVE_ENCRYPTION="0") for number in (1, 2)]
    kube.testbed.await_links(mesh_links(2))
    write_secret(kube, "the first password of this mesh")
    for number in (1, 2):
        await_event(kube, node(number), "EncryptionEnabled")
    wait_until("the link uses the best data path", lambda: NO_ESP or all_fast(kube.testbed), 60)
    # The server then rejects the token that the nodes have read.
    kube.api.allow("rotated")
    kube.token.write_text("rotated")
    kube.api.disallow("secret")
    write_secret(kube, "the second password of this mesh")
    wait_until("the old password is retired", lambda: all("no longer accepts" in one.log for one in routers), 120)
    assert not (waits := list_waits(guard)), "\n".join(waits)


def test_event_loop_never_waits_for_encryption_or_a_new_password(guard: Path) -> None:
    """The link uses ESP if the kernel has it, as that of `script/test-guest` does."""
    with cluster(fastdp=True) as testbed:
        testbed.start_all(2, password="secret")
        testbed.await_links(mesh_links(2))
        attached = containers(testbed)
        wait_until("the link uses the best data path", lambda: NO_ESP or all_fast(testbed), 60)
        testbed.routers[1].rotate_password()
        testbed.routers[1].finish_password_rotation()
        if not NO_ESP:
            host = testbed.underlay.host(1).namespace
            run(*inside(host, "nft", "delete", "table", "inet", TABLE))
            wait_until("the table is restored", lambda: TABLE in run(*inside(host, "nft", "list", "tables")), 60)
            assert "clear-in" in fastdp(testbed, 1)["Drops"]
        wait_until("containers reach each other", lambda: ping(attached[1], "10.32.0.2", count=1), 60)
    assert not (waits := list_waits(guard)), "\n".join(waits)


def test_event_loop_never_waits_for_a_new_port_or_a_lost_device(guard: Path) -> None:
    with cluster(fastdp=True) as testbed:
        testbed.start(1, [], "--port", "7000")
        testbed.start(2, [f"{testbed.address(1)}:7000"])
        testbed.await_links(mesh_links(2))
        attached = containers(testbed)
        wait_until("the link uses fastdp", lambda: all_fast(testbed), 60)
        run("ip", "-n", testbed.underlay.host(2).namespace, "link", "delete", "vxlan-7001")
        wait_until("the device is replaced", lambda: "has been recreated" in testbed.routers[2].log, 60)
        wait_until("containers reach each other", lambda: ping(attached[1], "10.32.0.2", count=1), 60)
    assert not (waits := list_waits(guard)), "\n".join(waits)


def test_event_loop_never_waits_for_per_peer_devices(guard: Path) -> None:
    with cluster(fastdp=True) as testbed:
        for number in (1, 2):
            testbed.start(number, list(range(1, number)), without=NO_BPF)
        testbed.await_links(mesh_links(2))
        host = testbed.underlay.host(1).namespace

        def list_ports() -> list[str]:
            return re.findall(r"vxlan-p\w+", run("ip", "-n", host, "link", "show", "master", "weave"))

        wait_until("the device is on the bridge", list_ports, 60)
        run("ip", "-n", host, "link", "delete", *list_ports())
        wait_until("the device is replaced", list_ports, 60)
        filter_vxlan(testbed, 1, "drop")
        wait_until("the device has left the bridge", lambda: not list_ports(), 60)
    assert not (waits := list_waits(guard)), "\n".join(waits)
