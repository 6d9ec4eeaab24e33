"""The tunnels that the benchmarks compare: weave_py, and Weave Net, wireguard-go and nebula, given their paths."""

import os
import subprocess
import time
from dataclasses import dataclass, field
from pathlib import Path

from bench.references import name_nebula, name_wireguard_go
from lab.net import Underlay, attach_veth, inside, run
from lab.router import Router, wait_until, weave
from lab.traffic import ping


@dataclass(slots=True)
class Tunnel:
    """Two connected namespaces (`ends`), the routers or other processes that connect them, and the measurements."""

    name: str
    underlay: Underlay
    ends: tuple[str, str]
    address: str
    routers: list[Router] = field(default_factory=list)
    processes: list[subprocess.Popen[bytes]] = field(default_factory=list)
    figures: dict[str, list[float]] = field(default_factory=dict)

    @property
    def has_processes(self) -> bool:
        """Whether a userspace process runs the tunnel, so that its CPU time can be measured."""
        return bool(self.routers or self.processes)

    def cpu_seconds(self) -> float:
        """Return the user and system time of both ends so far."""
        processes = sum(read_cpu_seconds(process.pid) for process in self.processes)
        return processes + sum(router.cpu_seconds() for router in self.routers)

    def record(self, metric: str, value: float) -> None:
        self.figures.setdefault(metric, []).append(value)

    def close(self) -> None:
        for router in self.routers:
            router.stop(kill=True)
        for process in self.processes:
            process.kill()
            process.wait()
        self.underlay.remove()


def read_cpu_seconds(pid: int) -> float:
    """Return the user and system time of a process so far."""
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


def create_raw(prefix: str) -> Tunnel:
    """Create the baseline without a tunnel: veth, switch, veth."""
    underlay = Underlay(prefix)
    one, two = underlay.host(1), underlay.host(2)
    return Tunnel("no tunnel, between hosts", underlay, (one.namespace, two.namespace), two.address)


def create_mesh(
    prefix: str,
    name: str,
    directory: Path,
    *,
    foreign: str | None = None,
    password: str | None = None,
    implementation: str = "",
    from_host: bool = False,
    fastdp: bool = False,
    cached_sleeve: bool = False,
) -> Tunnel:
    """Create two hosts with a router and a container each. With `from_host` the hosts themselves are the ends.

    With `cached_sleeve`, fastdp runs but its packets are dropped, since --no-fastdp turns the flow cache off.
    """
    tunnel = Tunnel(name, Underlay(prefix), ("", ""), "10.32.0.2")
    flags = ("--flow-cache=on",) if cached_sleeve else ()
    for number, peers in ((1, []), (2, [1])):
        if cached_sleeve:
            tunnel.underlay.block_fastdp(number)
        add_router(tunnel, number, directory, foreign, password, implementation, peers, fastdp or cached_sleeve, flags)
    for router in tunnel.routers:
        wait_until("the router answers", router.is_responding, 30)
    wait_until("the connection", lambda: all(router.list_established_peers() for router in tunnel.routers), 30)
    one, two = (attach_endpoint(router, from_host=from_host) for router in tunnel.routers)
    tunnel.ends = (one, two)
    wait_until("a ping", lambda: ping(one, "10.32.0.2"), 30)
    return tunnel


def add_router(
    tunnel: Tunnel,
    number: int,
    directory: Path,
    foreign: str | None,
    password: str | None,
    implementation: str,
    peers: list[int],
    fastdp: bool = False,
    flags: tuple[str, ...] = (),
) -> Router:
    """Add a host, and start its router."""
    host = tunnel.underlay.host(number)
    router = Router(host, directory / f"{tunnel.underlay.prefix}{number}", foreign=foreign, password=password)
    router.fastdp = fastdp
    # The router inherits this process's environment.
    os.environ["WEAVE_SLEEVE"] = implementation
    router.start([tunnel.underlay.host(peer).address for peer in peers], *flags)
    del os.environ["WEAVE_SLEEVE"]
    tunnel.routers.append(router)
    return router


def attach_endpoint(router: Router, *, from_host: bool = False) -> str:
    """Give a router's host or a new container an address, and return the namespace of that end."""
    host = router.host
    cidr = f"10.32.0.{host.number}/12"
    if from_host:
        run("ip", "-n", host.namespace, "addr", "add", cidr, "dev", "weave")
        return host.namespace
    container = router.host.namespace.replace("-h", "-c")
    run("ip", "netns", "add", container)
    run("ip", "-n", container, "link", "set", "lo", "up")
    if router.foreign or router.fastdp:
        # All kernel data paths are attached alike, without the nftables rules that `weave attach` adds to a container.
        attach_veth(host.namespace, container, host.number, [cidr], offload=router.fastdp)
    else:
        weave(host, "attach", cidr, container)
    return container


def create_wireguard(prefix: str, directory: Path, program: str) -> Tunnel:
    """Create two hosts with wireguard-go, which `wg` configures."""
    tunnel = Tunnel(f"{name_wireguard_go(program)}, between hosts", Underlay(prefix), ("", ""), "10.33.0.2")
    hosts = [tunnel.underlay.host(number) for number in (1, 2)]
    keys = []
    for host in hosts:
        file = directory / f"{prefix}{host.number}.key"
        file.write_text(run("wg", "genkey"))
        file.chmod(0o600)
        keys.append((file, run("wg", "pubkey", stdin=file.read_text()).strip()))
    for host, (key_file, _), (_, peer_key), other in zip(hosts, keys, keys[::-1], hosts[::-1], strict=True):
        device = f"{prefix[-8:]}{host.number}"
        environment = {**os.environ, "WG_PROCESS_FOREGROUND": "1", "LOG_LEVEL": "error"}
        tunnel.processes.append(subprocess.Popen(inside(host.namespace, program, "-f", device), env=environment))
        wait_until("wireguard-go", lambda at=device: Path(f"/var/run/wireguard/{at}.sock").exists(), 10)  # type: ignore[misc]
        options = ["listen-port", "7000", "private-key", str(key_file), "peer", peer_key]
        options += ["allowed-ips", "10.33.0.0/24"]
        run(*inside(host.namespace, "wg", "set", device, *options, "endpoint", f"{other.address}:7000"))
        run("ip", "-n", host.namespace, "addr", "add", f"10.33.0.{host.number}/24", "dev", device)
        run("ip", "-n", host.namespace, "link", "set", device, "mtu", "1420", "up")
    tunnel.ends = (hosts[0].namespace, hosts[1].namespace)
    wait_until("a ping", lambda: ping(tunnel.ends[0], tunnel.address), 30)
    return tunnel


_NEBULA = """
pki: {{ca: {d}/ca.crt, cert: {d}/n{n}.crt, key: {d}/n{n}.key}}
static_host_map: {{"10.34.0.{o}": ["{address}:4242"]}}
lighthouse: {{am_lighthouse: false, hosts: []}}
listen: {{host: 0.0.0.0, port: 4242, read_buffer: 4194304, write_buffer: 4194304}}
tun: {{dev: neb{n}, mtu: 1414}}
logging: {{level: error}}
firewall:
  outbound: [{{port: any, proto: any, host: any}}]
  inbound: [{{port: any, proto: any, host: any}}]
"""


def create_nebula(prefix: str, directory: Path, program: str) -> Tunnel:
    """Create two hosts with nebula. Its certificates come from `nebula-cert` in the same directory."""
    tunnel = Tunnel(f"{name_nebula(program)}, between hosts", Underlay(prefix), ("", ""), "10.34.0.2")
    certificates = str(Path(program).with_name("nebula-cert"))
    run(certificates, "ca", "-name", "bench", "-out-crt", f"{directory}/ca.crt", "-out-key", f"{directory}/ca.key")
    hosts = [tunnel.underlay.host(number) for number in (1, 2)]
    for host in hosts:
        number, other = host.number, hosts[2 - host.number]
        authority = ("-ca-crt", f"{directory}/ca.crt", "-ca-key", f"{directory}/ca.key")
        out = ("-out-crt", f"{directory}/n{number}.crt", "-out-key", f"{directory}/n{number}.key")
        run(certificates, "sign", "-name", f"n{number}", "-ip", f"10.34.0.{number}/24", *authority, *out)
        file = directory / f"n{number}.yml"
        file.write_text(_NEBULA.format(d=directory, n=number, o=other.number, address=other.address))
        command = inside(host.namespace, program, "-config", str(file))
        tunnel.processes.append(subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL))
    time.sleep(1)
    tunnel.ends = (hosts[0].namespace, hosts[1].namespace)
    wait_until("a ping", lambda: ping(tunnel.ends[0], tunnel.address), 30)
    return tunnel
