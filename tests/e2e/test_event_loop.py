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

from lab.router import RANGE, wait_until
from lab.traffic import ping
from tests.clusters import cluster, mesh_links
from tests.console_sessions import await_success, open_hosts, run_ok
from tests.kube_nodes import await_ready, start_node

pytestmark = pytest.mark.timeout(600)

SCRAPE = 'import urllib.request as r; r.urlopen("http://127.0.0.1:6784/metrics").read()'
# The files below which the loop still waits, since their state machines need each result at once. The first two
# configure ESP, the third creates the VXLAN devices of a host without eBPF, and the last stores a rotated password.
REMAINING = ("fastdp/ipsec.py", "fastdp/esp_", "fastdp/per_peer/", "weave_py/store/passwords.py")


def list_waits(guard: Path) -> list[str]:
    """Return what was recorded, each with its callers. The file is missing if no router had the guard."""
    records = filter(None, re.split(r"\n(?! )", (guard / "waits").read_text()))
    return [record for record in records if not any(f"\n    {file}" in record for file in REMAINING)]


@pytest.fixture
def guard(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    copy = shutil.copytree(Path(__file__).with_name("loop_guard"), tmp_path / "guard")
    monkeypatch.setenv("PYTHONPATH", str(copy), prepend=os.pathsep)
    return copy


@pytest.mark.gate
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
        for command in (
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
        run_ok(hub, "weave revoke laptop")
    assert not (waits := list_waits(guard)), "\n".join(waits)


def test_event_loop_of_a_kubernetes_node_never_waits(guard: Path) -> None:
    with cluster(ipam=RANGE) as testbed:
        variables = {"KUBE_PEERS": f"{testbed.address(1)} {testbed.address(2)}", "WEAVE_NO_FASTDP": ""}
        nodes = [start_node(testbed, number, **variables) for number in (1, 2)]
        testbed.await_links(mesh_links(2))
        for node in nodes:
            await_ready(node)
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
