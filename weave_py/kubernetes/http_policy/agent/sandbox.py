"""A pod's network namespace, and the rules in it that lead connections through the proxy.

    client:40000 -> pod:80       DNAT to pod:61080, where the proxy listens
    client:50000 -> pod:80       the proxy's own connection, over loopback, from the client's address and untracked
    pod:80 -> client:50000       the server's packets get a mark, which routes them back to loopback

With tproxy instead of DNAT, both connections would have the same addresses and ports whenever the proxy chose the
client's source port. The rules outlive weave-http: without a proxy, the ports refuse connections.
"""

import contextlib
import os
import secrets
import socket
import subprocess
from collections.abc import Collection, Iterator
from functools import partial

from linux.errors import HostError
from linux.netlink.rtnetlink import Rtnetlink
from linux.netlink.sock_diag import SocketDiagnostics
from linux.netns import run_in_namespace
from linux.nft import expressions as nf
from linux.nft.events import RulesetMonitor
from linux.nft.readback import read_counters
from linux.nft.ruleset import ChainType, Description, Hook
from linux.nft.table import Table
from linux.nft.wire import NftSession
from weave_py.kubernetes.http_policy.wire import choose_listener
from weave_py.router.bridge.ports.discovery import list_containers

TABLE = Table("weave_http")
# The number of the routing table, and the usual priority of its rule.
_ROUTING = 86
_RTN_LOCAL = 2
_MARK = 0x4000000
_FAMILY_FLAGS = {socket.AF_INET: "-4", socket.AF_INET6: "-6"}
_PROBE_ATTEMPTS, _PROBE_TIMEOUT_S = 3, 1.0
_PROGRAM_TIMEOUT_S = 30.0
_DIVERTED = "diverted"
_TO_PROXY, _TO_SOCKETS, _PAST_SOCKETS, _FROM_SOCKETS = "to-proxy", "to-sockets", "past-sockets", "from-sockets"
_CHAINS = {
    # This chain runs after a sidecar's redirection, whose own checks an HTTPPolicy must not lift.
    _TO_PROXY: (Hook.PREROUTING, -90, ChainType.NAT),
    _TO_SOCKETS: (Hook.INPUT, 0, ChainType.FILTER),
    _PAST_SOCKETS: (Hook.FORWARD, 0, ChainType.FILTER),
    _FROM_SOCKETS: (Hook.OUTPUT, -300, ChainType.ROUTE),
}


class SandboxGoneError(HostError):
    """No visible network namespace has the other end of the port."""


class PodSandbox:
    """Keeps the namespace behind a port of the bridge open. Methods block, and raise HostError, NftError or OSError."""

    def __init__(self, bridge: str, port: str) -> None:
        found = list_containers(bridge, port_filter=lambda link: link.name == port)
        if not found:
            raise SandboxGoneError("its network namespace is not in /run/netns, where containerd and CRI-O keep it")
        self._port, self._index = port, socket.if_nametoindex(port)
        self._rules: Description | None = None
        with contextlib.ExitStack() as cleanup:
            self.descriptor = os.open(found[0].namespace, os.O_RDONLY)
            cleanup.callback(os.close, self.descriptor)
            self.inode = os.fstat(self.descriptor).st_ino
            self._nft = run_in_namespace(self.descriptor, NftSession)
            cleanup.callback(self._nft.close)
            self._routes = cleanup.enter_context(run_in_namespace(self.descriptor, Rtnetlink))
            self._sockets = cleanup.enter_context(run_in_namespace(self.descriptor, SocketDiagnostics))
            self.monitor = run_in_namespace(self.descriptor, partial(RulesetMonitor, self._nft.port))
            cleanup.callback(self.monitor.close)
            self._diverted = self._count_diverted()
            self.close = cleanup.pop_all().close

    def open_socket(self, family: socket.AddressFamily, kind: socket.SocketKind) -> socket.socket:
        return run_in_namespace(self.descriptor, partial(socket.socket, family, kind))

    def check_attachment(self) -> None:
        with contextlib.suppress(OSError):
            if socket.if_nametoindex(self._port) == self._index:
                return
        raise SandboxGoneError("its port on the bridge is gone")

    def check_delivery(self, address: str) -> None:
        """Check that this kernel serves the pod's address. Otherwise no rule in the namespace has any effect."""
        family, nonce = find_family(address), secrets.token_bytes()
        with self.open_socket(family, socket.SOCK_DGRAM) as inside, socket.socket(family, socket.SOCK_DGRAM) as node:
            inside.bind(("", 0))
            inside.settimeout(_PROBE_TIMEOUT_S)
            for _ in range(_PROBE_ATTEMPTS):
                node.sendto(nonce, (address, inside.getsockname()[1]))
                with contextlib.suppress(TimeoutError):
                    if inside.recv(len(nonce)) == nonce:
                        return
        raise HostError("UDP from the node does not reach its network namespace, as under Kata Containers or gVisor")

    def select_own_addresses(self, addresses: Collection[str]) -> list[str]:
        own = {str(entry.cidr.ip) for entry in self._routes.dump_addresses(0, None)}
        return [address for address in addresses if address in own]

    def select_served_ports(self, addresses: Collection[str], ports: Collection[int]) -> set[int]:
        return {port for port in ports if any(self._sockets.has_listener(address, port) for address in addresses)}

    def has_unsent_responses(self, ports: Collection[int]) -> bool:
        listeners = set(map(choose_listener, ports))
        return any(listeners & self._sockets.list_sending_ports(family) for family in _FAMILY_FLAGS)

    def reset_connections(self, ports: Collection[int]) -> None:
        """End those that the next rules would cut silently, if the kernel has CONFIG_INET_DIAG_DESTROY."""
        if ports:
            local = " or ".join(f"sport = :{port:d}" for port in ports)
            selection = f"( {local} ) and not dst 127.0.0.0/8 and not dst [::1]"
            self._run_program(["ss", "--kill", "--tcp", "--numeric", "state", "established", selection], [])

    def write_rules(self, ports: Collection[int], families: Collection[socket.AddressFamily]) -> None:
        for family in self._select_families(families):
            commands = [f"route replace local default dev lo table {_ROUTING}"]
            commands += self._plan_routing_rule(family)
            self._run_program(["ip", _FAMILY_FLAGS[family], "-batch", "-"], commands)
        self._rules = _describe_table(ports)
        TABLE.ensure(self._rules, self._nft)

    def has_intact_rules(self, families: Collection[socket.AddressFamily]) -> bool:
        has_table = self._rules is not None and not TABLE.compare(self._rules, self._nft)
        return has_table and all(
            self._has_route(one) and not self._plan_routing_rule(one) for one in self._select_families(families)
        )

    def has_diverted_connections(self) -> bool:
        """Whether other rules in the pod have redirected a proxied port since the last call."""
        before, self._diverted = self._diverted, self._count_diverted()
        return self._diverted > before

    def remove_rules(self) -> None:
        TABLE.remove(self._nft)
        for family in filter(self._has_routing_rule, _FAMILY_FLAGS):
            commands = [f"route flush table {_ROUTING} type local", f"rule del lookup {_ROUTING}"]
            self._run_program(["ip", _FAMILY_FLAGS[family], "-batch", "-"], commands)

    def _count_diverted(self) -> int:
        return sum(packets for packets, _ in read_counters(self._nft, TABLE.name).values())

    def _has_route(self, family: socket.AddressFamily) -> bool:
        routes = self._routes.list_routes(family, all_tables=True)
        return any(entry.kind == _RTN_LOCAL and not entry.route.destination.prefixlen for entry in routes)

    def _has_routing_rule(self, family: socket.AddressFamily) -> bool:
        return any(table == _ROUTING for _, table in self._routes.list_policy_rules(family))

    def _plan_routing_rule(self, family: socket.AddressFamily) -> list[str]:
        """Choose our routing rule's priority. The kernel puts a rule without one, such as wg-quick's, before ours."""
        rules = list(self._routes.list_policy_rules(family))
        wanted = min([_ROUTING, *(priority - 1 for priority, table in rules if priority and table != _ROUTING)])
        own = {priority for priority, table in rules if table == _ROUTING}
        changes = [*(("add", one) for one in {wanted} - own), *(("del", one) for one in own - {wanted})]
        return [f"rule {verb} priority {one} fwmark {_MARK:#x}/{_MARK:#x} lookup {_ROUTING}" for verb, one in changes]

    def _select_families(self, families: Collection[socket.AddressFamily]) -> set[socket.AddressFamily]:
        """Select the IP families that work in the pod, which may have turned IPv6 off."""
        return {find_family(str(one.cidr.ip)) for one in self._routes.dump_addresses(0, None)}.intersection(families)

    def _run_program(self, command: list[str], lines: list[str]) -> None:
        text = "".join(f"{line}\n" for line in lines)
        run = partial(subprocess.run, command, input=text, capture_output=True, text=True, timeout=_PROGRAM_TIMEOUT_S)
        try:
            result = run_in_namespace(self.descriptor, run)
        except subprocess.TimeoutExpired:
            raise HostError(f"{command[0]} did not finish in the pod's namespace") from None
        if result.returncode:
            raise HostError(f"{command[0]} failed in the pod's namespace: {' '.join(result.stderr.split()):.200}")


def find_family(address: str) -> socket.AddressFamily:
    return socket.AF_INET6 if ":" in address else socket.AF_INET


def _describe_table(ports: Collection[int]) -> Description:
    """Describe the table. It has no sets, so that a packet meets either a chain's old rules or its new ones."""
    description = TABLE.describe()
    description.add_counter(_DIVERTED)
    for name, (hook, priority, kind) in _CHAINS.items():
        description.add_chain(name, hook, priority, kind=kind)
    # Each kind of rule is written for all ports before the next kind, and only once if it names no port.
    for of_all_ports in zip(*map(_list_port_rules, sorted(ports)), strict=True):
        for chain, rule in dict.fromkeys(of_all_ports):
            description.add_rule(chain, rule)
    return description


def _list_port_rules(port: int) -> Iterator[tuple[str, nf.Expression]]:
    tcp, listener = nf.TransportProtocol.TCP, choose_listener(port)
    to_port, to_listener = nf.destination_port(tcp, port), nf.destination_port(tcp, listener)
    from_outside, is_invalid = nf.in_interface("lo", negate=True), nf.ct_state(nf.ConntrackState.INVALID)
    was_to_port, refuse_diverted = nf.ct_original_port(port), nf.named_counter(_DIVERTED) + nf.reset()
    # Redirect only while the server listens, so that a TCP probe still tests the server.
    yield _TO_PROXY, to_port + nf.to_this_host() + nf.finds_bound_socket() + nf.dnat_port(listener)
    yield _TO_SOCKETS, to_listener + was_to_port + nf.accept()
    # A late segment is not translated, and a reset would end its connection.
    yield _TO_SOCKETS, to_port + from_outside + is_invalid + nf.drop()
    yield _TO_SOCKETS, to_listener + is_invalid + nf.drop()
    # This connection is older than the proxy, or there is no server.
    yield _TO_SOCKETS, to_port + from_outside + nf.reset()
    # Accept the pod's own connections. This follows the reset, since conntrack can take an older server for the client.
    yield _TO_SOCKETS, nf.ct_is_reply() + nf.accept()
    # NetworkPolicy has judged another port.
    yield _TO_SOCKETS, to_listener + nf.reset()
    # A sidecar would pass the requests on over loopback, unchecked.
    yield _TO_SOCKETS, nf.protocol(tcp) + was_to_port + from_outside + refuse_diverted
    # A port that the pod forwards to a nested container or a virtual machine would be unchecked too.
    yield _PAST_SOCKETS, nf.ct_has_dnat() + nf.protocol(tcp) + was_to_port + refuse_diverted
    # Only the resets of the rules above have a conntrack entry this early.
    yield _FROM_SOCKETS, nf.ct_state(nf.ConntrackState.ESTABLISHED | nf.ConntrackState.RELATED) + nf.accept()
    yield _FROM_SOCKETS, to_port + nf.out_interface("lo") + nf.notrack()
    # The proxy's answers still have the listener's port here.
    yield _FROM_SOCKETS, nf.source_port(tcp, port) + nf.notrack() + nf.set_mark(_MARK, _MARK)
