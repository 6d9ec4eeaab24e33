"""Builds sites of hosts and gateways around one namespace, the core, which routes between them and injects faults.

Public addresses come from a documentation range (RFC 5737), and no namespace has a link to the machine. By default
every site uses 192.168.1.0/24, as real ones do. The core is one hop, or two on a path with delay.
"""

import subprocess
import sys
from dataclasses import dataclass
from ipaddress import IPv4Network

from lab.net import Host, LabError, inside, run, run_ip
from lab.wan import delay_line
from lab.wan.gateway import Gateway, Nat, name_port

# Each site has a /30 of it.
_PUBLIC = IPv4Network("198.51.100.0/24")
_LAN_PREFIX = "192.168.1"
# Between nested gateways: the shared address space of RFC 6598.
_CARRIER_PREFIX = "100.64.0"
_DELAY_TABLE = 7


@dataclass(frozen=True, slots=True)
class SiteHost(Host):
    """A host whose site has the address `public`. `gateways` begins with the outermost one."""

    name: str
    public: str
    gateways: tuple[Gateway, ...]

    @property
    def gateway(self) -> Gateway:
        """The gateway of the host's LAN."""
        return self.gateways[-1]

    @property
    def overlay(self) -> str:
        """The overlay address of the host's container."""
        return f"10.32.0.{self.number}"


class Network:
    """The namespaces of a wide-area network. Their names begin with `prefix`."""

    def __init__(self, prefix: str) -> None:
        self._prefix = prefix
        self._namespaces: list[str] = []
        self._subnets = _PUBLIC.subnets(new_prefix=30)
        self._delay_line: subprocess.Popen[str] | None = None
        self._delayed: set[tuple[str, str]] = set()
        self.hosts: list[SiteHost] = []
        self.core = self.add_namespace("core", forwards=True)
        # Packets to private addresses vanish without an ICMP error.
        run_ip(self.core, "route add blackhole default")
        self._run_nft("add table ip wan", "add chain ip wan faults { type filter hook prerouting priority filter; }")

    def add_namespace(self, suffix: str, *, forwards: bool = False) -> str:
        """Create a namespace that `remove` deletes, and return its name."""
        name = f"{self._prefix}-{suffix}"
        run("ip", "netns", "add", name)
        self._namespaces.append(name)
        run_ip(name, "link set lo up")
        if forwards:
            settings = ("ip_forward=1", "conf.all.rp_filter=0", "conf.default.rp_filter=0")
            run(*inside(name, "sysctl", "-q", *(f"net.ipv4.{setting}" for setting in settings)))
        return name

    def add_host(self, name: str, *nats: Nat, lan_prefix: str = _LAN_PREFIX) -> SiteHost:
        """Add a site with one host behind these gateways, the outermost first. Without any, the host is public."""
        number = len(self.hosts) + 1
        namespace = self.add_namespace(f"h{number}")
        levels = [self.add_namespace(f"g{number}-{level}", forwards=True) for level in range(len(nats))]
        via, public = map(str, next(self._subnets).hosts())
        outermost, device = (levels[0], "wan") if nats else (namespace, "eth0")
        _connect(self.core, f"site{number}", outermost, device, f"{public}/30", via)
        run_ip(self.core, f"addr add {via}/30 dev site{number}")
        address, gateways = public, []
        for level, nat, lower in zip(levels, nats, [*levels, namespace][1:], strict=True):
            gateway = Gateway(level, nat, address, lan_prefix if lower == namespace else _CARRIER_PREFIX)
            run_ip(level, "link add lan up type bridge", f"addr add {gateway.lan_prefix}.1/24 dev lan")
            address = _connect_to_lan(gateway, lower, "eth0" if lower == namespace else "wan")
            gateways.append(gateway)
        return self._register_host(SiteHost(number, namespace, address, "", name, public, tuple(gateways)))

    def add_lan_host(self, name: str, beside: SiteHost) -> SiteHost:
        """Add a host to the LAN of another one."""
        number = len(self.hosts) + 1
        namespace = self.add_namespace(f"h{number}")
        address = _connect_to_lan(beside.gateway, namespace, "eth0")
        return self._register_host(SiteHost(number, namespace, address, "", name, beside.public, beside.gateways))

    def renew_host(self, host: SiteHost) -> str:
        """Replace a host's namespace with one that has only its uplink, as after a reboot, and return its name."""
        cidr = run("ip", "-n", host.namespace, "-4", "-brief", "address", "show", "eth0").split()[2]
        via = run("ip", "-n", host.namespace, "route", "show", "default").split()[2]
        run_ip(host.namespace, f"link set eth0 netns {self.core}")
        run("ip", "netns", "delete", host.namespace)
        run("ip", "netns", "add", host.namespace)
        run_ip(self.core, f"link set eth0 netns {host.namespace}")
        run_ip(host.namespace, f"addr add {cidr} dev eth0", "link set eth0 up", f"route add default via {via}")
        return host.namespace

    def join_privately(self, one: SiteHost, other: SiteHost) -> None:
        """Connect two hosts by a second interface, on which they have 10.0.0.1 and 10.0.0.2."""
        run_ip(one.namespace, f"link add eth1 type veth peer name eth1 netns {other.namespace}")
        for number, host in enumerate((one, other), start=1):
            run_ip(host.namespace, f"addr add 10.0.0.{number}/24 dev eth1", "link set eth1 up")

    def _register_host(self, host: SiteHost) -> SiteHost:
        # Without offloads, packets are as on a wire, so that loss hits single ones.
        offloads = ("tx", "off", "gso", "off", "tx-udp-segmentation", "off")
        run(*inside(host.namespace, "ethtool", "-K", "eth0", *offloads), check=False)
        self.hosts.append(host)
        return host

    def drop(
        self, source: SiteHost, target: SiteHost, *, protocol: str = "", percent: int = 100, one_way: bool = False
    ) -> None:
        """Silently drop packets between two sites, or two hosts of a LAN: all or one protocol's, by this chance."""
        match = f"meta l4proto {protocol}" if protocol else ""
        match += f" numgen random mod 100 < {percent}" if percent < 100 else ""
        directions = [(source, target)] if one_way else [(source, target), (target, source)]
        if source.public == target.public:
            source.gateway.drop_in_lan([(a.address, b.address) for a, b in directions], match)
            return
        # A delayed packet passes the core twice, but must be exposed to loss only once.
        rule = f'add rule ip wan faults iifname != "{delay_line.DEVICE}"'
        self._run_nft(*(f"{rule} ip saddr {a.public} ip daddr {b.public} {match} drop" for a, b in directions))

    def heal(self) -> None:
        """Undo every `drop`."""
        self._run_nft("flush chain ip wan faults")
        for gateway in {gateway for host in self.hosts for gateway in host.gateways}:
            gateway.heal_lan()

    def set_round_trip(self, one: SiteHost, other: SiteHost, milliseconds: float) -> None:
        """Set the round-trip time between two sites."""
        is_new = self._delay_line is None
        if self._delay_line is None:
            command = inside(self.core, sys.executable, "-I", "-S", delay_line.__file__)
            # With its own session it gets as much CPU as a router. Source: sched(7), "autogroup".
            self._delay_line = subprocess.Popen(
                command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, start_new_session=True
            )
        assert self._delay_line.stdin is not None and self._delay_line.stdout is not None
        directions = {(one.public, other.public), (other.public, one.public)}
        for source, target in directions:
            print(source, target, milliseconds / 2000, file=self._delay_line.stdin, flush=True)
            if not self._delay_line.stdout.readline():
                raise LabError("the delay line did not start: it needs /dev/net/tun")
        setup = (
            f"link set {delay_line.DEVICE} txqueuelen 5000 up",
            f"route add default dev {delay_line.DEVICE} table {_DELAY_TABLE}",
            f"rule add pref 10 iif {delay_line.DEVICE} lookup main",
        )
        rules = [f"rule add pref 20 from {a} to {b} lookup {_DELAY_TABLE}" for a, b in directions - self._delayed]
        run_ip(self.core, *(setup if is_new else ()), *rules)
        self._delayed |= directions

    def limit_uplink(self, host: SiteHost, megabits: float, *, queue_ms: int = 50) -> None:
        """Limit the rate at which a site sends. Packets that would wait longer than `queue_ms` are dropped."""
        namespace, device = (host.gateways[0].namespace, "wan") if host.gateways else (host.namespace, "eth0")
        bucket = ("tbf", "rate", f"{megabits}mbit", "burst", "16k", "latency", f"{queue_ms}ms")
        run("tc", "-n", namespace, "qdisc", "replace", "dev", device, "root", *bucket)

    def remove(self) -> None:
        """Stop the delay line, and delete all namespaces."""
        if self._delay_line is not None:
            self._delay_line.kill()
            self._delay_line.communicate()
        run("ip", "-force", "-batch", "-", stdin="".join(f"netns del {n}\n" for n in self._namespaces), check=False)

    def _run_nft(self, *lines: str) -> None:
        run(*inside(self.core, "nft", "-f", "-"), stdin="\n".join(lines) + "\n")


def _connect(upper: str, port: str, lower: str, device: str, cidr: str, via: str) -> None:
    """Join two namespaces by a veth pair, and give the lower one an address and a default route."""
    run_ip(upper, f"link add {port} up type veth peer name {device} netns {lower}")
    run_ip(lower, f"addr add {cidr} dev {device}", f"link set {device} up", f"route add default via {via}")


def _connect_to_lan(gateway: Gateway, namespace: str, device: str) -> str:
    """Connect a namespace to a gateway's LAN, and return its address."""
    address = gateway.allocate_address()
    port = name_port(address)
    _connect(gateway.namespace, port, namespace, device, f"{address}/24", f"{gateway.lan_prefix}.1")
    run_ip(gateway.namespace, f"link set {port} master lan")
    return address
