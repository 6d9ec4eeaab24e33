"""Two racks whose routers speak BGP, a host in each, and a client behind the second. All speakers are BIRD.

host 1 --- rack 1 --- rack 2 --- host 2
                        |
                      client
"""

import contextlib
import os
import shutil
import socket
import subprocess
import sys
from collections.abc import Iterator
from functools import partial
from pathlib import Path

import pytest

from lab.net import Host, inside, run
from lab.router import socket_in, wait_until
from lab.traffic import ping
from tests.bird import BIRD_USER
from tests.clusters import Attached, Cluster, cluster, mesh_links
from tests.namespaces import namespace

_PATH = f"{Path(sys.executable).parent}:{os.environ.get('PATH', '')}:/usr/sbin"
pytestmark = [
    pytest.mark.skipif(shutil.which("bird", path=_PATH) is None, reason="needs bird2: script/bootstrap --dev"),
]

WEAVE_BIRD = Path(__file__).parents[2] / "deploy/weave-bird"
# The container's capabilities and command. The checkout and the test's files may be closed to other users, so BIRD also
# gets CAP_DAC_READ_SEARCH here.
CONTAINER = (
    *("setpriv", "--no-new-privs", "--bounding-set=-all,+net_bind_service,+setuid,+setgid,+dac_read_search"),
    *(word.replace("+net_bind_service", "+net_bind_service,+dac_read_search") for word in BIRD_USER),
    str(WEAVE_BIRD),
)
RACKS, TABLE, TIMEOUT_S = (1, 2), 6783, 90
# The networks are numbered: 1 and 2 are the racks, 3 is between them, and 4 is the client's.
BETWEEN, OUTSIDE = 3, 4
ROUTER, HOST = 1, 11
# The first rack has the AS number of its host, and so uses iBGP.
HOST_AS, RACK_AS = {1: 64512, 2: 64513}, {1: 64512, 2: 4200000002}
# Matches for the pings of `await_pings`. Heartbeats and probes have other sizes.
IN_VXLAN, UNENCAPSULATED = "udp dport 6784 udp length 900-1100", "meta l4proto { icmp, icmpv6 } meta length 900-1100"
# Hosts open their sessions: if both ends connect at once, a rack can take the second connection for another restart.
_RACK_CONFIG = """
protocol kernel {{ ipv{version} {{ export all; }}; }}
template bgp rack{version} {{
    local as {own_as}; direct; connect delay time 1; error wait time 1, 2; graceful restart on;
    ipv{version} {{ import all; export all; next hop self; }};
}}
protocol bgp host{version} from rack{version} {{ neighbor {host} as {host_as}; passive on; }}
protocol bgp other{version} from rack{version} {{ neighbor {other} as {other_as}; }}
"""


def list_addresses(network: int, number: int) -> tuple[str, str]:
    return f"10.99.{network}.{number}", f"fd99:{network}::{number}"


def configure_interface(netns: str, interface: str, network: int, number: int, gateway: int) -> None:
    """Give an interface its addresses, and with a gateway's number the default routes."""
    ipv4, ipv6 = list_addresses(network, number)
    lines = [f"link set {interface} up", f"address add {ipv4}/24 dev {interface}"]
    lines += [f"address add {ipv6}/64 dev {interface} nodad"]
    lines += [f"route add default via {address}" for address in list_addresses(network, gateway) if gateway]
    run("ip", "-n", netns, "-batch", "-", stdin="\n".join(lines))


def find_source(client: str, server: str, address: str) -> str:
    """Return the source address with which a namespace's TCP connection arrives; empty if it fails."""
    family = socket.AF_INET6 if ":" in address else socket.AF_INET
    with socket_in(server, family=family) as listener, socket_in(client, family=family) as caller:
        listener.bind((address, 0))
        listener.listen()
        for one in (listener, caller):
            one.settimeout(2)
        with contextlib.suppress(OSError):
            caller.connect(listener.getsockname())
            connection, source = listener.accept()
            connection.close()
            return str(source[0])
    return ""


class DataCentre:
    """The racks, with a router and an exposed bridge on each host. No host runs BIRD yet."""

    def __init__(self, testbed: Cluster, cleanup: contextlib.ExitStack) -> None:
        self.testbed, self._cleanup = testbed, cleanup
        self.racks = {rack: testbed.underlay.container(10 + rack) for rack in RACKS}
        self.client = testbed.underlay.container(20)
        self._wire_racks()
        for rack in RACKS:
            self._start_rack_bird(rack)
        for rack in RACKS:
            self.start_router(rack)
        testbed.await_links(mesh_links(2))
        self.gateways = {rack: testbed.routers[rack].weave("expose").split() for rack in RACKS}

    def _wire_racks(self) -> None:
        underlay = self.testbed.underlay
        run(
            "ip", "-n", self.racks[1], "link", "add", "across", "type", "veth", "peer", "across", "netns", self.racks[2]
        )
        for rack, netns in self.racks.items():
            host = underlay.hosts[rack] = Host(rack, f"{underlay.prefix}-h{rack}", *list_addresses(rack, HOST))
            run("ip", "netns", "add", host.namespace)
            run("ip", "-n", host.namespace, "link", "set", "lo", "up")
            for forwarder in (netns, host.namespace):
                run(*inside(forwarder, "sysctl", "-qw", "net.ipv4.ip_forward=1", "net.ipv6.conf.all.forwarding=1"))
            self._connect_to_rack(host.namespace, rack, rack)
            configure_interface(netns, "across", BETWEEN, rack, gateway=0)
            # The racks have no default route, so that containers are reached only by what BGP announces.
            for network in (2, OUTSIDE) if rack == 1 else (1,):
                ipv4, ipv6 = list_addresses(network, 0)
                for prefix, gateway in zip(
                    (f"{ipv4}/24", f"{ipv6}/64"), list_addresses(BETWEEN, 3 - rack), strict=True
                ):
                    run("ip", "-n", netns, "route", "add", prefix, "via", gateway)
        self._connect_to_rack(self.client, 2, OUTSIDE)

    def _connect_to_rack(self, netns: str, rack: int, network: int) -> None:
        port = f"port{network}"
        run("ip", "-n", self.racks[rack], "link", "add", port, "type", "veth", "peer", "eth0", "netns", netns)
        configure_interface(self.racks[rack], port, network, ROUTER, gateway=0)
        configure_interface(netns, "eth0", network, HOST, gateway=ROUTER)

    def _start_rack_bird(self, rack: int) -> None:
        config, text = self.testbed.directory / f"rack{rack}.conf", f"router id 10.99.{rack}.1; protocol device {{}}"
        numbers = {"own_as": RACK_AS[rack], "host_as": HOST_AS[rack], "other_as": RACK_AS[3 - rack]}
        neighbours = zip((4, 6), list_addresses(rack, HOST), list_addresses(BETWEEN, 3 - rack), strict=True)
        for version, host, other in neighbours:
            text += _RACK_CONFIG.format(version=version, host=host, other=other, **numbers)
        config.write_text(text)
        self._spawn(*inside(self.racks[rack], "bird", "-f", "-c", str(config), "-s", str(config.with_suffix(".ctl"))))

    def start_router(self, rack: int) -> None:
        outside = "{}/24,{}/64".format(*list_addresses(OUTSIDE, 0))
        flags = (f"--export-routes={TABLE}", f"--no-masq-to={outside}", "--no-masq-local", "--direct-routing=routed")
        self.testbed.start(rack, [3 - rack], "--ipalloc-range6=fd32::/64", *flags)

    def start_host_bird(self, rack: int) -> subprocess.Popen[bytes]:
        """Run BIRD as the chart does: with the routers of all racks as peers, and as another user."""
        directory = self.testbed.directory / f"bird{rack}"
        directory.mkdir(exist_ok=True)
        directory.chmod(0o777)
        peers = [f"--peer={address}={RACK_AS[other]}" for other in RACKS for address in list_addresses(other, ROUTER)]
        confine = ("env", f"BIRD_DIR={directory}", *CONTAINER)
        command = (f"--table={TABLE}", f"--as={HOST_AS[rack]}", *peers)
        return self._spawn(*inside(self.testbed.underlay.host(rack).namespace, *confine, *command))

    def _spawn(self, *command: str) -> subprocess.Popen[bytes]:
        process = subprocess.Popen(command, env={**os.environ, "PATH": _PATH})
        self._cleanup.callback(process.wait)
        self._cleanup.callback(process.terminate)
        return process

    def attach(self, rack: int, *addresses: str, container: int) -> Attached:
        """Attach a container whose gateway is its host."""
        attached = self.testbed.attach(rack, *addresses, container=container)
        for gateway in self.gateways[rack]:
            run("ip", "-n", attached.namespace, "route", "replace", "default", "via", gateway)
        return attached

    def await_own_sources(self, container: Attached) -> None:
        """Wait until the client and a container reach each other without NAT, which only the container's host omits."""
        for inner, outer in zip(container.addresses, list_addresses(OUTSIDE, HOST), strict=True):

            def keeps_sources(inner: str = inner, outer: str = outer) -> bool:
                inbound = find_source(self.client, container.namespace, inner)
                return inbound == outer and find_source(container.namespace, self.client, outer) == inner

            wait_until(f"{inner} and {outer} see each other's addresses", keeps_sources, TIMEOUT_S)

    def list_learned_routes(self, rack: int) -> list[str]:
        """Return the prefixes that a rack has from BGP."""
        listing = run("ip", "-n", self.racks[rack], "route", "show", "table", "all", "proto", "bird")
        return sorted(line.split()[0] for line in listing.splitlines())

    def run_birdc(self, rack: int, command: str) -> str:
        control = str(self.testbed.directory / f"rack{rack}.ctl")
        return run("env", f"PATH={_PATH}", "birdc", "-s", control, *command.split())

    def read_session(self, rack: int) -> str:
        """Return BIRD's description of a rack's IPv4 session with its host."""
        return self.run_birdc(rack, "show protocols all host4")

    def await_pings(self, what: str, source: Attached, target: Attached, *, dropped: str) -> None:
        """Wait until pings of 940 bytes pass in both families, while the first rack drops the packets that match."""
        script = "add table inet test\nflush table inet test\n"
        script += "add chain inet test forward { type filter hook forward priority 0 ; }\n"
        nft = inside(self.racks[1], "nft", "-f", "-")
        run(*nft, stdin=f"{script}add rule inet test forward {dropped} drop\n")
        for address in target.addresses:
            wait_until(f"{what}: {address}", partial(ping, source.namespace, address, size=940, count=1), TIMEOUT_S)
        run(*nft, stdin=script)


@pytest.fixture
def centre() -> Iterator[DataCentre]:
    with cluster(ipam="10.32.0.0/12", fastdp=True) as testbed, contextlib.ExitStack() as cleanup:
        yield DataCentre(testbed, cleanup)


def test_client_reaches_containers_through_their_own_hosts(centre: DataCentre) -> None:
    testbed = centre.testbed
    far, near = centre.attach(1, container=1), centre.attach(2, container=2)
    assert not find_source(centre.client, near.namespace, near.address), "there is no route without BGP"
    birds = {rack: centre.start_host_bird(rack) for rack in RACKS}
    for container in (far, near):
        centre.await_own_sources(container)
    halves = ["10.32.0.0/13", "10.40.0.0/13", "fd32::a20:0/109", "fd32::a28:0/109"]
    wait_until("both racks have all routes", lambda: centre.list_learned_routes(1) == halves, TIMEOUT_S)
    assert centre.list_learned_routes(2) == halves
    assert 'weave_exported_routes{family="ipv6"} 1.0' in testbed.routers[1].get("/metrics")
    to_rack = (far.namespace, centre.racks[1], list_addresses(1, ROUTER)[0])
    wait_until("other networks see the host's address", lambda: find_source(*to_rack) == testbed.address(1), TIMEOUT_S)
    assert "bird" not in run("ip", "-n", testbed.underlay.host(1).namespace, "route", "show", "table", "all")

    centre.await_pings("containers are routed directly", far, near, dropped=IN_VXLAN)

    # An address moves to the other rack.
    testbed.routers[1].weave("detach", far.namespace)
    moved = centre.attach(2, f"{far.address}/12", container=3)
    assert moved.addresses == far.addresses
    centre.await_own_sources(moved)
    routes = centre.list_learned_routes(2)
    assert routes == sorted([*halves, *moved.addresses])

    # The host's pod is replaced: its router and its BIRD end, and new ones start.
    testbed.routers[2].stop()
    birds[2].terminate()
    wait_until("the rack waits for a restart", lambda: "graceful restart active" in centre.read_session(2), TIMEOUT_S)
    assert centre.list_learned_routes(2) == routes
    centre.await_own_sources(near)
    centre.start_router(2)
    centre.start_host_bird(2)

    def has_recovered() -> bool:
        session = centre.read_session(2)
        assert centre.list_learned_routes(2) == routes
        return "Established" in session and "graceful restart active" not in session

    wait_until("the new BIRD has announced its routes", has_recovered, TIMEOUT_S, interval=0.5)
    centre.await_own_sources(moved)

    # BGP fails in the first rack.
    other = centre.attach(1, container=4)
    centre.await_pings("a moved address is routed directly", other, moved, dropped=IN_VXLAN)
    centre.run_birdc(1, "disable all")
    centre.await_pings("containers fall back to VXLAN", other, moved, dropped=UNENCAPSULATED)


def test_bird_of_a_new_pod_waits_for_the_port_of_the_old_one(tmp_path: Path) -> None:
    """This happens when updates overlap."""
    options = ("--table=200", "--as=1", "--peer=10.99.1.1=2", "--router-id=10.99.1.11")
    environment = {**os.environ, "PATH": _PATH, "BIRD_DIR": str(tmp_path)}
    with namespace() as host, namespace() as rack, socket_in(host) as old:
        run("ip", "-n", host, "link", "add", "eth0", "type", "veth", "peer", "eth0", "netns", rack)
        configure_interface(host, "eth0", 1, HOST, gateway=0)
        configure_interface(rack, "eth0", 1, ROUTER, gateway=0)
        old.bind(("", 179))
        old.listen()
        tmp_path.chmod(0o777)
        command = inside(host, *CONTAINER, *options)
        with subprocess.Popen(command, env=environment, stderr=subprocess.PIPE, text=True) as new:
            try:
                assert new.stderr is not None and new.stderr.readline().startswith("Waiting for the BGP daemon")
                old.close()
                wait_until("BIRD listens", lambda: '"bird"' in run(*inside(host, "ss", "-ltp")), TIMEOUT_S)
                for pid in run("ip", "netns", "pids", host).split():
                    status = Path(f"/proc/{pid}/status").read_text()
                    assert "Uid:" + "\t65532" * 4 in status and "CapPrm:\t0000000000000404" in status
            finally:
                new.terminate()
        assert new.returncode == 0
        wait_until("BIRD has ended", lambda: not run("ip", "netns", "pids", host), TIMEOUT_S)
