"""A first installation on a host with a firewall, a VPN and a leftover CNI configuration ends with working pods.

`weave setup-cni` and `weave doctor` name each obstacle and the command that removes it.
"""

import itertools
import shutil
from collections.abc import Iterator
from ipaddress import ip_address, ip_network

import pytest

from lab.router import RANGE
from tests.matrix.machine import Machine, machine, run

FLANNEL = """{"name": "cbr0", "cniVersion": "0.3.1", "plugins": [
    {"type": "bridge", "bridge": "cni0", "isGateway": true, "ipam": {"type": "host-local", "subnet": "10.244.0.0/24"}},
    {"type": "portmap", "capabilities": {"portMappings": true}}]}
"""
# An exit node as Tailscale and wg-quick make it: a default route in a table of its own, by a rule before the usual one.
VPN = """
    ip link add vpn0 type bridge
    ip link set vpn0 up
    ip route add default dev vpn0 table 52
    ip rule add lookup 52 priority 5270
"""
# What a runtime does for a pod: the first configuration by name, its plugins in their order.
RUNTIME = """
import json, os, pathlib, subprocess, sys
kinds = (".conf", ".conflist", ".json")
first = min(path for path in pathlib.Path("/etc/cni/net.d").iterdir() if path.suffix in kinds)
network, result = json.loads(first.read_text()), None
cni = {"CNI_COMMAND": "ADD", "CNI_CONTAINERID": sys.argv[1], "CNI_NETNS": "/run/netns/" + sys.argv[1]}
environment = {**os.environ, **cni, "CNI_IFNAME": "eth0", "CNI_PATH": "/usr/lib/cni"}
for plugin in network["plugins"]:
    given = {**plugin, "name": network["name"], "cniVersion": network["cniVersion"], "prevResult": result}
    text = json.dumps({key: value for key, value in given.items() if value is not None})
    command = ["/usr/lib/cni/" + plugin["type"]]
    done = subprocess.run(command, input=text, capture_output=True, text=True, env=environment)
    if done.returncode:
        sys.exit(done.stdout + done.stderr)
    result = json.loads(done.stdout)
print(result["ips"][0]["address"].partition("/")[0])
"""
_names = itertools.count(1)


@pytest.fixture
def host() -> Iterator[Machine]:
    """A machine with these obstacles, and with the router installed as documented."""
    unpacked = run("script/debian-release", "bookworm", "containernetworking-plugins", timeout=600).strip()
    with machine() as instance:
        instance.install()
        # The machine has Debian's containerd, which looks for plugins in this directory.
        shutil.copytree(f"{unpacked}/root/usr/lib/cni", instance.root / "usr/lib/cni")
        (instance.root / "etc/cni/net.d").mkdir(parents=True)
        (instance.root / "etc/cni/net.d/10-flannel.conflist").write_text(FLANNEL)
        instance.boot()
        instance.run("systemctl", "start", "firewalld", timeout=120)
        instance.run("sh", "-ec", VPN)
        yield instance


def pod(host: Machine) -> tuple[str, str]:
    """A new pod: its namespace and its address."""
    name = f"pod{next(_names)}"
    host.run("ip", "netns", "add", name)
    return name, host.run("python3", "-c", RUNTIME, name, timeout=120).strip()


def obstacle(host: Machine) -> str:
    """Start two pods, and describe the first connectivity problem. Return an empty string if there is none."""
    (name, address), (_, other) = pod(host), pod(host)
    if ip_address(address) not in ip_network(RANGE):
        return f"{address} is of another network"
    if "1 received" not in host.run("ip", "netns", "exec", name, "ping", "-c1", "-W5", other, check=False):
        return "pods do not reach each other"
    if "1 received" not in host.run("ping", "-c1", "-W5", address, check=False):
        return "this host does not reach its pods"
    return ""


@pytest.mark.parametrize("repair", [False, True], ids=["typed", "fixed"])
def test_doctor_remedies_remove_every_obstacle(host: Machine, repair: bool) -> None:
    host.weave("launch", "--name", "0a:00:00:00:00:01")
    host.weave("expose")
    output = host.run("sh", "-c", "/opt/weave/bin/weave setup-cni 2>&1")
    assert "10-flannel.conflist" in output
    assert obstacle(host), "the machine has no obstacle, so the test would prove nothing"
    if repair:
        output = host.weave("doctor", "--fix", check=False)
        assert "fixed: firewalld has weave in no zone" in output
        assert "fixed: traffic from this host to containers" in output
    typed = []
    for _ in range(4):
        lines = host.weave("doctor", check=False).splitlines()
        remedies = [line.partition("remedy: ")[2] for line in lines if "remedy: " in line]
        if not remedies:
            break
        for remedy in remedies:
            # Some are conditional: "if nobody uses them: COMMAND".
            command = remedy.rpartition(": ")[2]
            host.run("sh", "-c", f"PATH=/opt/weave/bin:$PATH; {command}")
            typed.append(command)
    print("typed:", *typed, sep="\n  ")
    assert obstacle(host) == ""
    assert len(typed) == len(set(typed)) == (3 if repair else 5), "each helps at once"
    assert "yes" in host.run("firewall-cmd", "--query-port=6783/tcp")
