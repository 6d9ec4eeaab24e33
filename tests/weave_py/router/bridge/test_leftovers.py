"""Remains of other networks are found, and removed by the commands in docs/migrate.md."""

import re
import textwrap
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.namespaces import namespace, run, within
from tests.weave_py.router.bridge.iptables import LEGACY, NATIVE, works
from weave_py.router.bridge.problems import leftovers
from weave_py.shared.runtime.check import CheckedHost
from weave_py.shared.runtime.finding import Finding

PAGE = (Path(__file__).parents[4] / "docs/migrate.md").read_text()
# Of a host that nobody changed.
RULES = """0:\tfrom all lookup local
32766:\tfrom all lookup main
32767:\tfrom all lookup default
"""
# What each makes on a node, as far as it matters here.
MADE = {
    "flannel": """
        ip link add flannel.1 type vxlan id 1 dstport 8472 dev eth0
        ip link add cni0 type bridge
        iptables-nft -N FLANNEL-FWD
        iptables-nft -A FORWARD -m comment --comment "flanneld forward" -j FLANNEL-FWD
        iptables-nft -A FLANNEL-FWD -s 10.244.0.0/16 -j ACCEPT
        iptables-nft -t nat -N FLANNEL-POSTRTG
        iptables-nft -t nat -A POSTROUTING -j FLANNEL-POSTRTG
        nft add table ip flannel-ipv4
        nft add table ip6 flannel-ipv6
        mkdir -p /run/flannel /var/lib/cni/networks/cbr0
        """,
    "calico": """
        ip link add vxlan.calico type vxlan id 4096 dstport 4789 dev eth0
        ip link add cali12d4a061371 type veth peer name other
        ip route add blackhole 10.42.139.128/26 proto 80
        ip route add 10.42.1.0/26 via 192.168.9.2 proto bird
        ip route add 10.42.7.64/26 via 192.168.9.3 proto bird
        iptables-nft -N cali-FORWARD
        iptables-nft -N cali-from-wl-dispatch
        iptables-nft -A FORWARD -j cali-FORWARD
        iptables-nft -A cali-FORWARD -i cali+ -j cali-from-wl-dispatch
        iptables-nft -A cali-from-wl-dispatch -j DROP
        nft add table ip calico
        nft add chain ip calico filter-FORWARD '{ type filter hook forward priority 0; }'
        """,
    "cilium": """
        ip link add cilium_host type veth peer name cilium_net
        ip link add cilium_vxlan type vxlan id 2 dstport 8473 dev eth0
        tc qdisc add dev eth0 clsact
        iptables-nft -N CILIUM_FORWARD
        iptables-nft -A FORWARD -j CILIUM_FORWARD
        ip rule add lookup local priority 100
        ip rule del lookup local priority 0
        ip rule add fwmark 0x200/0xf00 lookup 2004 priority 9
        ip rule add fwmark 0xa00/0xf00 lookup 2005 priority 10
        mkdir -p /sys/fs/bpf/cilium/socketlb
        """,
}


@pytest.fixture
def host() -> Iterator[str]:
    with namespace() as name:
        works(name, NATIVE)
        run("ip", "-n", name, "link", "add", "eth0", "type", "bridge")
        run("ip", "-n", name, "link", "set", "eth0", "up")
        run("ip", "-n", name, "addr", "add", "192.168.9.1/24", "dev", "eth0")
        yield name


def found(host: str, files: Path) -> list[Finding]:
    given = CheckedHost(files=files)
    return within(host, lambda: [*leftovers.find_other_networks(given), *leftovers.find_overlapping_routes(given)])


def shell(host: str, files: Path, script: str, program: str = NATIVE) -> None:
    """Run lines of a person's shell, each of which must succeed. Files are those below `files`."""
    script = re.sub(r"(?m)^(rm|mkdir) .*", lambda line: line[0].replace(" /", f" {files}/"), textwrap.dedent(script))
    tools = "".join(f'iptables-{does}() {{ {program}-{does} "$@"; }}\n' for does in ("save", "restore"))
    run("ip", "netns", "exec", host, "bash", "-ec", tools + script)


@pytest.mark.parametrize("network", MADE)
@pytest.mark.parametrize("by", ["page", "doctor"])
def test_leftovers_of_another_network_are_found_and_removed(host: str, tmp_path: Path, network: str, by: str) -> None:
    assert found(host, tmp_path) == []
    shell(host, tmp_path, "iptables-nft -A FORWARD -s 192.0.2.1 -j DROP; nft add table ip mine")
    shell(host, tmp_path, MADE[network])
    findings = found(host, tmp_path)
    assert findings[0].what.lower().startswith(f"{network} was installed here and left devices ")
    if by == "page":
        (commands,) = re.findall(rf"(?si)\n### {network}\n.*?```bash\n(.*?)```", PAGE)
        shell(host, tmp_path, commands)
        assert run("ip", "-n", host, "rule") == RULES
        assert not [path for path in tmp_path.rglob("*") if path.is_file() or path.name in ("flannel", "cilium")]
    else:
        for finding in findings:
            shell(host, tmp_path, finding.remedy.rpartition(": ")[2])
    assert found(host, tmp_path) == []
    assert "192.0.2.1" in run("ip", "netns", "exec", host, "iptables-nft", "-S"), "others' rules stay"
    assert "table ip mine" in run("ip", "netns", "exec", host, "nft", "list", "tables")


def test_leftover_chains_of_legacy_iptables_are_found(host: str, tmp_path: Path) -> None:
    """They are in force too, and the host's usual iptables does not show them."""
    works(host, LEGACY)
    shell(host, tmp_path, "iptables-legacy -N cali-FORWARD; iptables-legacy -A FORWARD -j cali-FORWARD")
    (finding,) = found(host, tmp_path)
    shell(host, tmp_path, finding.remedy.rpartition(": ")[2])
    assert found(host, tmp_path) == []


@pytest.mark.parametrize("report", [None, {"IPAM": {"Range": "10.32.0.0/12"}}])
@pytest.mark.parametrize(("device", "removed"), [("eth1", False), ("br0", False), ("cni0", True)])
def test_remedy_never_removes_the_route_to_the_underlay(host: str, report: object, device: str, removed: bool) -> None:
    run("ip", "-n", host, "link", "add", "name", device, "up", "type", "veth" if device == "eth1" else "bridge")
    run("ip", "-n", host, "addr", "add", "10.40.0.5/16", "dev", device)
    if device == "br0":
        run("ip", "-n", host, "route", "replace", "default", "via", "10.40.0.1")
    (finding,) = within(host, lambda: [*leftovers.find_overlapping_routes(CheckedHost(report))])
    assert ("ip route del" in finding.remedy, "host's own address" in finding.remedy) == (removed, not removed)


@pytest.mark.parametrize(("address", "count"), [("10.1.2.3/8", 0), ("10.33.2.3/8", 1)])
def test_wider_route_is_reported_only_if_the_hosts_address_is_in_the_range(host: str, address: str, count: int) -> None:
    run("ip", "-n", host, "addr", "add", address, "dev", "eth0")
    running = CheckedHost({"IPAM": {"Range": "10.32.0.0/12"}})
    assert len(within(host, lambda: [*leftovers.find_overlapping_routes(running)])) == count


def test_foreign_route_in_the_range_is_reported(host: str) -> None:
    run("ip", "-n", host, "route", "add", "10.40.0.0/16", "dev", "eth0")
    report = {"IPAM": {"Range": "10.40.0.0/13"}}
    (finding,) = within(host, lambda: [*leftovers.find_overlapping_routes(CheckedHost(report))])
    assert finding.remedy == "ip route del 10.40.0.0/16 dev eth0"
    assert (
        within(host, lambda: [*leftovers.find_overlapping_routes(CheckedHost({"IPAM": {"Range": "10.64.0.0/13"}}))])
        == []
    )
    # Without its route a network of Docker's would be out of reach.
    run("ip", "-n", host, "link", "add", "br-04a0d5769ff9", "up", "type", "bridge")
    run("ip", "-n", host, "route", "replace", "10.40.0.0/16", "dev", "br-04a0d5769ff9")
    (finding,) = within(host, lambda: [*leftovers.find_overlapping_routes(CheckedHost(report))])
    assert finding.remedy == "docker network rm 04a0d5769ff9"
