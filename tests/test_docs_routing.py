"""Runs the guides to subnet routers, exit nodes and names for hosts, in the encrypted mesh of docs/hosts/sites.md."""

import contextlib
import os
import re
from collections.abc import Iterator
from pathlib import Path

import pytest

from lab.net import LabError, run_ip
from lab.wan.gateway import Nat
from lab.wan.testbed import Wan, create_wan
from tests.console_sessions import Shell, await_success, enter_namespace, follow_session, open_shell, run_ok
from tests.weave_py.hosts.docker.docker_host import unpacked

pytestmark = pytest.mark.release

DOCS = Path(__file__).parents[1] / "docs"
# An address of the core, which stands for the Internet.
INTERNET = "203.0.113.1"
# systemd-resolved and a message bus, within the shell's own mounts, processes and network.
RESOLVED_PACKAGES = ("systemd-resolved", "libsystemd-shared", "dbus-daemon", "libdbus-1-3")
START_RESOLVED = """
echo systemd-resolve:x:991:991::/:/bin/false >> /etc/passwd
ln -sf /run/systemd/resolve/stub-resolv.conf /etc/resolv.conf; echo 'hosts: files dns' > /etc/nsswitch.conf
mkdir -p /run/dbus /run/systemd /etc/systemd; rm -rf /etc/systemd/resolved.conf*
echo '<busconfig><listen>unix:path=/run/dbus/system_bus_socket</listen><policy context="default"><allow user="*"/>
<allow own="*"/><allow send_destination="*"/><allow receive_sender="*"/></policy></busconfig>' > /run/dbus/bus.conf
dbus-daemon --config-file /run/dbus/bus.conf --fork && { systemd-resolved > /run/resolved.log 2>&1 & }
"""


@contextlib.contextmanager
def open_shells(wan: Wan) -> Iterator[dict[str, Shell]]:
    run_ip(wan.core, f"addr add {INTERNET}/32 dev lo")
    with contextlib.ExitStack() as stack:
        shells = {
            host.name: stack.enter_context(open_shell(host.name, enter_namespace(host.namespace))) for host in wan.hosts
        }
        for shell in shells.values():
            run_ok(shell, "sysctl -w net.ipv4.ip_forward=0 net.ipv4.conf.all.rp_filter=1")
        yield shells


@contextlib.contextmanager
def start_sites(*, resolves_names: bool = False) -> Iterator[tuple[Wan, dict[str, Shell]]]:
    with create_wan() as wan:
        wan.add_host("cloud")
        wan.add_host("office1", Nat.PORT_PRESERVING, lan_prefix="192.168.7")
        wan.add_host("laptop", Nat.PORT_CHANGING)
        wan.add_lan_host("printer", wan.hosts[1])
        with open_shells(wan) as shells:
            # Links through NAT use sleeve anyway, and the doctor would report a kernel without ESP.
            flags = f"--no-fastdp --systemd-resolved={str(resolves_names).lower()}"
            run_ok(shells["cloud"], f"weave init {flags}")
            for name in ("office1", "laptop"):
                run_ok(shells[name], run_ok(shells["cloud"], f"weave invite {name}").strip() + f" {flags}")
            yield wan, shells


def read_section(page: str, heading: str) -> str:
    return (DOCS / page).read_text().split(f"\n## {heading}\n")[1].partition("\n## ")[0]


def follow_section(page: str, heading: str, shells: dict[str, Shell], *hosts: str) -> str:
    text = read_section(page, heading)
    # These hosts have no systemd.
    follow_session(
        text.replace("systemctl restart weave", "weave launch --replace"), {host: shells[host] for host in hosts}
    )
    return text


def recreate_bridge(laptop: Shell, page: str, commands: str) -> None:
    """Delete the bridge, and act as examples/weave-up.service: run the script until it works."""
    script = "\n".join(re.findall(rf"(?m)^laptop# ((?:{commands}).*)", page))
    (start,) = re.findall(r"(?m)^ExecStart=(.*weave-up.sh)$", (DOCS.parent / "examples/weave-up.service").read_text())
    run_ok(laptop, f"cat > /etc/weave-up.sh <<'END'\n{script}\nEND\nip link del weave")
    await_success(laptop, start)


def test_subnet_router_connects_mesh_and_lan() -> None:
    with start_sites() as (_, shells):
        page = follow_section("hosts/routing.md", "Subnet router", shells, "office1", "laptop", "printer")
        address = run_ok(shells["laptop"], "weave expose").strip()
        await_success(shells["printer"], f"ping -c 1 -W 1 {address}")
        await_success(shells["office1"], "weave doctor | grep 'no findings'")
        recreate_bridge(shells["laptop"], page, "ip route replace")
        await_success(shells["laptop"], "ping -c 1 -W 1 192.168.7.11")
        # NetworkManager gives a Wi-Fi's route this metric.
        run_ok(shells["laptop"], "ip link add wifi up type bridge && ip route add 192.168.7.0/24 dev wifi metric 600")
        assert "dev wifi" in run_ok(shells["laptop"], "ip route get 192.168.7.11")


def test_exit_node_carries_traffic_but_not_the_routers_own() -> None:
    with start_sites() as (wan, shells):
        laptop = shells["laptop"]
        # Only the exit node reaches the Internet.
        run_ip(wan.hosts[2].gateway.namespace, f"route add blackhole {INTERNET}")
        page = follow_section("hosts/routing.md", "Exit node", shells, "office1", "laptop")
        await_success(laptop, f"ping -c 1 -W 1 -s 1400 {INTERNET}")
        # With the rules in force, a new router has to dial and punch its links.
        run_ok(laptop, "weave launch --replace")
        await_success(laptop, "weave ping office1 | grep 'link: hole-punched'")
        recreate_bridge(laptop, page, "ip route replace|for rule|ip rule")
        await_success(laptop, f"ping -c 1 -W 1 {INTERNET}")
        # systemd-networkd deletes the rules of every other protocol.
        assert run_ok(laptop, "ip -details rule | grep -c '^870.* proto kernel'").strip() == "5"
        run_ok(laptop, re.findall(r"To stop using the exit node, run `(.*?)`", page)[0])
        assert "dev weave" not in run_ok(laptop, f"ip route get {INTERNET}")


def test_rules_of_the_exit_node_keep_a_link_in_the_kernel() -> None:
    with create_wan() as wan:
        wan.add_host("office1")
        client = wan.add_host("laptop")
        with open_shells(wan) as shells:
            office, laptop = shells.values()
            run_ip(wan.core, f"rule add from {INTERNET} to {client.public} blackhole")
            run_ok(
                office,
                "weave launch --password-optional --route-to 0.0.0.0/0 && weave expose -h office1"
                " && sysctl -w net.ipv4.ip_forward=1",
            )
            run_ok(laptop, f"weave launch --password-optional --fwmark 0x57 {wan.hosts[0].public} && weave expose")
            recreate_bridge(laptop, read_section("hosts/routing.md", "Exit node"), "ip route replace|for rule|ip rule")
            run_ok(laptop, f"weave launch --replace --fwmark 0x57 {wan.hosts[0].public}")
            await_success(laptop, "weave status connections | grep 'established.*fastdp'")
            await_success(laptop, f"ping -c 1 -W 1 -s 1400 {INTERNET}")


def test_systemd_resolved_resolves_the_names_of_hosts() -> None:
    with start_sites(resolves_names=True) as (_, shells):
        laptop = shells["laptop"]
        assert "it has no systemd-resolved" in laptop.run("weave doctor")[1]
        start_resolved(laptop)
        # The router needs the unpacked resolvectl on its path.
        run_ok(laptop, "weave launch --replace")
        follow_section("hosts/operating.md", "Reach hosts by name", shells, "laptop")
        # On a Docker host, the server for containers moves to another address.
        run_ok(laptop, "ip link add docker0 up type bridge && ip address add 172.17.0.1/16 dev docker0")
        await_success(laptop, "weave dns-args | grep 172.17.0.1")
        await_success(laptop, "resolvectl flush-caches && ping -c 1 -W 1 office1.weave.local")


def start_resolved(shell: Shell) -> None:
    try:
        roots = [unpacked(package) for package in RESOLVED_PACKAGES]
    except LabError:
        pytest.skip(f"Debian's {', '.join(RESOLVED_PACKAGES)} cannot be downloaded")
    programs = [root / folder for root in roots for folder in ("usr/bin", "lib/systemd", "usr/lib/systemd")]
    libraries = {library.parent for root in roots for library in root.rglob("lib*.so*")}
    run_ok(shell, f"export PATH={os.pathsep.join(map(str, programs))}:$PATH")
    run_ok(shell, f"export LD_LIBRARY_PATH={os.pathsep.join(map(str, libraries))}")
    status, output = shell.run("resolvectl --version && dbus-daemon --version")
    if status:
        pytest.skip(f"the unpacked systemd-resolved does not run: {output}")
    run_ok(shell, START_RESOLVED)
    await_success(shell, "resolvectl status")
