"""Two hosts with real routers, on which the rounds of one variant run.

Both hosts have `eth0` and `eth1` on two bridges of the switch, and `mirror`, which ends there. Like kube-proxy, they
drop what conntrack finds invalid. Host 1 also routes for an outsider, whose packets host 2 refuses on the underlay.
Neighbour entries are permanent, since all namespaces of the machine share one small table.
"""

import shlex
import socket
import sys
import time
from collections.abc import Iterable
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

from lab.differential.kernel import await_netlink_lock, write_sysctls
from lab.net import NETNS, LabError, Underlay, inside, run
from lab.releases import list_build_variables
from lab.router import RANGE, Router, peer_name, socket_in, wait_until

TIMEOUT_S = 40.0
_ABSENCE_S = 4.0
_SLICE_S = 0.25
_ARP_REQUEST = bytes.fromhex("0806 0001 0800 06 04 0001")
SERVICE = {4: "10.96.0.1", 6: "fd00:96::1"}
GATEWAY = {4: "10.47.1.1", 6: "fd00:32::1:1"}
OUTSIDER = {4: "172.17.0.2", 6: "fd00:17::2"}
# The capture at the switch names the way that a packet took by the port at which it arrived.
SWITCH_PORTS = {f"{port}{n}": name for n in (1, 2) for port, name in (("p", "eth0"), ("q", "eth1"), ("m", "mirror"))}
_RULES = """table inet cluster {
    chain services { type nat hook prerouting priority -100; }
    chain masquerading { type nat hook postrouting priority 100; }
    chain marks { type filter hook prerouting priority 0; }
    chain forward { type filter hook forward priority 0; ct state invalid drop; }
    chain input { type filter hook input priority 0; iifname "weave" ct state invalid drop; }
    chain edge {
        type filter hook prerouting priority -300
        iifname "eth0" ip daddr 10.32.0.0/12 drop
        iifname "eth0" ip6 daddr fd00:32::/64 drop
    }
}
table inet pools {
    set banned { type inet_service; }
    chain added { type filter hook forward priority 0; }
    chain forward {
        type filter hook forward priority 0
        tcp sport @banned drop
        tcp sport >= 61000 ct state new tcp flags & syn == 0 drop
    }
}
# A redirect quotes a message, and would be taken for a copy of it. Only IPv4 has a sysctl for this.
table ip6 cluster {
    chain output { type filter hook output priority 0; icmpv6 type nd-redirect drop; }
}"""
_BLOCK_VXLAN = "table bridge vxlan { chain forward { type filter hook forward priority 0; udp dport 6784 drop; }; }"
_HOST_SYSCTLS = {
    "ipv4/ip_forward": 1,
    "ipv6/conf/all/forwarding": 1,
    **{f"ipv4/conf/{name}/{key}": 0 for name in ("all", "default", "eth0") for key in ("rp_filter", "send_redirects")},
    "netfilter/nf_conntrack_tcp_timeout_established": 86400,
    "netfilter/nf_conntrack_tcp_timeout_close_wait": 3600,
}
_CONTAINER_SYSCTLS = {
    # No link-local address, and so none of the frames that go with it.
    "ipv6/conf/default/addr_gen_mode": 1,
    "ipv6/conf/default/accept_redirects": 0,
    # Fast Open without a cookie, for all listeners.
    "ipv4/tcp_fastopen": 0x607,
    # Every stray segment gets its challenge ACK, however soon it follows another.
    "ipv4/tcp_invalid_ratelimit": 0,
}


@dataclass(frozen=True, slots=True)
class Variant:
    """A way to start the routers. With `over_sleeve`, the switch drops their VXLAN."""

    name: str
    flow_cache: str = ""
    direct_routing: str = ""
    over_sleeve: bool = False

    @property
    def flags(self) -> list[str]:
        values = {"--flow-cache": self.flow_cache, "--direct-routing": self.direct_routing}
        return [f"{flag}={value}" for flag, value in values.items() if value]

    @property
    def routes_directly(self) -> bool:
        return self.direct_routing == "auto" and not self.over_sleeve

    @property
    def data_path(self) -> str:
        return "sleeve" if self.over_sleeve else "fastdp"


REFERENCE = Variant("reference", "off", "off")
VARIANTS = {
    variant.name: variant
    for variant in (
        Variant("defaults"),
        Variant("chart", "on"),
        Variant("everything", "on", "auto"),
        # A difference between this and the reference is a fault of the test.
        Variant("control", "off", "off"),
    )
}


@dataclass(frozen=True, slots=True)
class Container:
    host: int
    number: int
    namespace: str

    @property
    def port(self) -> str:
        return f"vethwepl{self.number}"

    @property
    def mac(self) -> str:
        return f"02:00:00:00:00:{self.number:02x}"

    @property
    def addresses(self) -> dict[int, str]:
        return {4: f"10.47.0.{self.number}", 6: f"fd00:32::{self.number}"}


def make_underlay_mac(host: int) -> bytes:
    return bytes((2, 0, 0, 0, 2, host))


def execute(namespace: str, line: str, *, check: bool = True, stdin: str | None = None) -> str:
    """Run a command line in a network namespace. Raises LabError."""
    return run("nsenter", f"--net={NETNS / namespace}", *shlex.split(line), check=check, stdin=stdin)


def _run_ip(namespace: str, *lines: str) -> None:
    """Unlike `ip -n`, this copies no mounts, of which there is one for each namespace."""
    execute(namespace, "ip -batch -", stdin="".join(f"{line}\n" for line in lines))


class Testbed:
    """`build` is the checkout whose routers run. Raises LabError."""

    def __init__(
        self, variant: Variant, br_netfilter: bool, slots: Iterable[int], directory: Path, build: Path
    ) -> None:
        self.variant = variant
        self.underlay = Underlay("diff")
        self.hosts = {number: self.underlay.host(number) for number in (1, 2)}
        self.routers = {
            number: Router(host, directory / f"h{number}", ipam=RANGE, build=build, fastdp=True)
            for number, host in self.hosts.items()
        }
        # The client, and a server on each host.
        self.containers = {
            slot: [Container(host, n, f"diff-c{n}") for n, host in enumerate((1, 1, 2), start=3 * slot + 1)]
            for slot in slots
        }
        self.outsider = self.underlay.container(0)
        _run_ip(self.underlay.switch, "link add br1 up type bridge forward_delay 0")
        write_sysctls(self.underlay.switch, _select_br_netfilter(False))
        if variant.over_sleeve:
            execute(self.underlay.switch, "nft -f -", stdin=_BLOCK_VXLAN)
        for number in self.hosts:
            self._prepare_host(number, br_netfilter)
            self._start_router(number)
        self._connect_outsider()
        wait_until("the routers respond", lambda: all(map(_has_started, self.routers.values())), TIMEOUT_S)
        self._attach_containers()

    def _prepare_host(self, number: int, br_netfilter: bool) -> None:
        namespace = self.hosts[number].namespace
        execute(namespace, "nft -f -", stdin=_RULES)
        _run_ip(namespace, f"link set eth0 address {make_underlay_mac(number).hex(':')}")
        write_sysctls(namespace, _HOST_SYSCTLS | _select_br_netfilter(br_netfilter))
        _run_ip(
            self.underlay.switch,
            f"link add q{number} up master br1 type veth peer name eth1 netns {namespace}",
            f"link add m{number} up mtu 9000 type veth peer name mirror mtu 9000 netns {namespace}",
        )
        _run_ip(namespace, f"addr add 10.98.0.{number}/24 dev eth1", "link set eth1 up", "link set mirror up")

    def _connect_outsider(self) -> None:
        host, peer = self.hosts[1], self.hosts[2]
        mac = "02:00:00:00:01:00"
        _run_ip(
            host.namespace,
            f"link add docker0 up address {mac} type veth peer name eth0 netns {self.outsider}",
            f"route add default via {peer.address} table 9",
            f"route add default via {peer.address6} table 9",
        )
        for version in (4, 6):
            execute(host.namespace, f"ip -{version} rule add iif docker0 table 9")
        _run_ip(
            self.outsider,
            "link set eth0 up",
            f"addr add {OUTSIDER[4]}/16 dev eth0",
            f"addr add {OUTSIDER[6]}/64 dev eth0 nodad",
            *(f"neigh add {gateway} lladdr {mac} dev eth0" for gateway in ("172.17.0.1", "fd00:17::1")),
            *(f"route add default via {gateway}" for gateway in ("172.17.0.1", "fd00:17::1")),
        )

    def _attach_containers(self) -> None:
        everyone = [container for trio in self.containers.values() for container in trio]
        run("ip", "-batch", "-", stdin="".join(f"netns add {container.namespace}\n" for container in everyone))
        for container in everyone:
            write_sysctls(container.namespace, _CONTAINER_SYSCTLS)
        first = self.hosts[1].namespace
        mtu = execute(first, "ip -o link show weave").split(" mtu ")[1].split()[0]
        _run_ip(first, f"addr add {GATEWAY[4]}/12 dev weave", f"addr add {GATEWAY[6]}/64 dev weave nodad")
        _run_ip(first, *(line for each in everyone for line in _list_neighbours(each.addresses, each.mac, "weave")))
        for number, host in self.hosts.items():
            lines = (
                f"link add {each.port} up mtu {mtu} master weave type veth "
                f"peer name ethwe mtu {mtu} address {each.mac} netns {each.namespace}"
                for each in everyone
                if each.host == number
            )
            _run_ip(host.namespace, *lines)
        for trio in self.containers.values():
            for container in trio:
                others = [(each.addresses, each.mac) for each in trio if each != container] + [(GATEWAY, peer_name(1))]
                _run_ip(
                    container.namespace,
                    f"addr add {container.addresses[4]}/12 dev ethwe",
                    f"addr add {container.addresses[6]}/64 dev ethwe nodad",
                    "link set ethwe up",
                    *(line for addresses, mac in others for line in _list_neighbours(addresses, mac, "ethwe")),
                    *(f"route add default via {gateway}" for gateway in GATEWAY.values()),
                )

    def _start_router(self, number: int) -> None:
        router = self.routers[number]
        control = f"--socket={router.directory / 'weaver.sock'}"
        router.start([self.hosts[2].address] if number == 1 else [], control, *self.variant.flags)

    def restart_router(self, number: int) -> None:
        """Restart a router, and wait until the link is as before."""
        was_direct = any(link.get("direct") for link in _list_links(self.routers[number]))
        self.routers[number].stop()
        # The other router's programs go on for some seconds without it.
        time.sleep(_ABSENCE_S)
        self._start_router(number)
        self.await_links(direct=was_direct)
        if self.variant.over_sleeve:
            # Only fastdp retains a peer, and with it the MAC addresses of its containers.
            self.announce_addresses()

    def await_links(self, *, direct: bool) -> None:
        """Wait until both routers use the variant's data path, and with `direct` also direct routing."""
        path = self.variant.data_path

        def is_linked(router: Router) -> bool:
            links = _list_links(router) if router.is_responding() else []
            return any(link.get("name") == path and (link.get("direct") or not direct) for link in links)

        for number, router in self.routers.items():
            what = f"router {number} uses {'direct routing' if direct else path}"
            wait_until(what, partial(is_linked, router), TIMEOUT_S)

    def list_ports(self, host: int) -> list[str]:
        return [container.port for trio in self.containers.values() for container in trio if container.host == host]

    def pause(self, seconds: float) -> None:
        """Let the routers have this much time. What a busy machine keeps them waiting does not count."""
        for _ in range(round(seconds / _SLICE_S)):
            time.sleep(_SLICE_S)
            await_netlink_lock(self.hosts[1].namespace)
            for router in self.routers.values():
                router.request("GET", "/ready")

    def announce_addresses(self) -> None:
        """Send a gratuitous ARP request for the gateway and each container, since frames to silent ones are flooded."""
        containers = (each for trio in self.containers.values() for each in trio)
        senders = [(each.namespace, "ethwe", each.mac, each.addresses[4]) for each in containers]
        for namespace, interface, mac, address in (
            *senders,
            (self.hosts[1].namespace, "weave", peer_name(1), GATEWAY[4]),
        ):
            source, owned = bytes.fromhex(mac.replace(":", "")), socket.inet_aton(address)
            with socket_in(namespace, socket.SOCK_RAW, socket.AF_PACKET) as sock:
                sock.sendto(b"\xff" * 6 + source + _ARP_REQUEST + source + owned + bytes(6) + owned, (interface, 0))

    def describe_cache(self, number: int) -> dict[str, Any]:
        return dict(self.routers[number].report()["FlowCache"])

    def run_doctor(self, number: int) -> str:
        """Return the findings and notes of the `weave doctor` that belongs to the routers."""
        router = self.routers[number]
        variables = *list_build_variables(router.build), *router.list_command_variables()
        command = sys.executable, "-m", "weave_py.cli", "doctor", "--json"
        return run(*inside(router.host.namespace, "env", *variables, *command), check=False)

    def count_hits(self, number: int) -> int:
        return int(self.describe_cache(number)["Counts"]["hits"])

    def count_failovers(self) -> int:
        return sum(router.count_failovers() for router in self.routers.values())

    def remove(self) -> None:
        for router in self.routers.values():
            router.stop(kill=True)
        run("ip", "-batch", "-", stdin="".join(f"netns del {entry.name}\n" for entry in NETNS.glob("diff-*")))


def _has_started(router: Router) -> bool:
    if router.has_exited():
        raise LabError(f"the router of host {router.host.number} has exited: {router.log.strip()[-300:]}")
    return router.is_responding()


def _list_links(router: Router) -> list[dict[str, Any]]:
    return [row.get("Attrs") or {} for row in router.report()["Router"]["Connections"] or []]


def _select_br_netfilter(enabled: bool) -> dict[str, int]:
    return {f"bridge/bridge-nf-call-{tables}": int(enabled) for tables in ("iptables", "ip6tables")}


def _list_neighbours(addresses: dict[int, str], mac: str, device: str) -> list[str]:
    return [f"neigh replace {address} lladdr {mac} dev {device}" for address in addresses.values()]
