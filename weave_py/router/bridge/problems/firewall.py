"""Checks of other programs' firewalls that drop the traffic of containers or peers.

In nftables, an accept in our table does not override a drop in theirs, so their rules must be changed. Each check
traces packets through the rules. The program that wrote them only selects the text and the remedy.
"""

import contextlib
import subprocess
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from ipaddress import IPv4Address, ip_address, ip_network
from socket import IPPROTO_TCP

from linux.errors import HostError
from linux.netlink.links import link_exists
from linux.nft.own_tables import POLICY
from linux.nft.ruleset import Hook
from linux.nft.wire import NftError
from mesh.base.names import host_of
from weave_py.router.bridge.expose import list_bridge_addresses
from weave_py.router.bridge.firewall.dns_port import DNS_PORT
from weave_py.router.bridge.firewall.docker_rules import GATEWAY_BRIDGE
from weave_py.router.bridge.firewall.underlay_bridges import OpenReason
from weave_py.router.bridge.foreign_rules import packets
from weave_py.router.bridge.foreign_rules.blockages import describe_blocking_chains, list_interface_rules
from weave_py.router.bridge.foreign_rules.chains import (
    FIREWALLD_TABLE,
    is_iptables_chain,
    list_chains_for_version,
    list_foreign_chains,
    open_chain,
)
from weave_py.router.bridge.foreign_rules.inbound import MeshPort, trace_inbound
from weave_py.router.bridge.foreign_rules.model import Chain, Rule
from weave_py.router.bridge.foreign_rules.remedies import Remedy, locate_drop
from weave_py.router.bridge.foreign_rules.tracing import Outcome, Trace, trace_packet
from weave_py.router.bridge.programs import IPTABLES
from weave_py.shared.runtime.check import CheckedHost
from weave_py.shared.runtime.finding import Fault, Finding, Severity
from weave_py.shared.runtime.problems import ProblemType

# The chains to which `ufw allow` and `ufw deny` append their rules.
_UFW_USER_CHAINS = ("ufw-user-input", "ufw6-user-input")
_PERSIST = "add the rule to /etc/nftables.conf as well"
_DELETE_UFW_RULE = "unless that is intended, find the rule with ufw status numbered, and run ufw delete NUMBER"

FORWARD_CHAIN_DROPS = ProblemType(
    "forward-chain-drops",
    "forwarding",
    Severity.WARNING,
    "{subject}",
    "{remedy}",
    summary="another program's forward chain drops containers' packets",
)
SHARED_BRIDGE = ProblemType(
    "shared-bridge",
    "firewall",
    Severity.WARNING,
    "containers on {subject} reach the mesh's ports, since a virtual machine is on that bridge",
    "move the containers to another bridge; if you trust them, use --peer-bridges {subject}",
)
BRIDGE_WITHOUT_ZONE = ProblemType(
    "bridge-without-zone",
    "firewall",
    Severity.ERROR,
    "firewalld has {bridge} in no zone: containers reach neither each other nor this host's services",
    "firewall-cmd {add} && firewall-cmd --permanent {add}",
)
UFW_POLICY_DROPS_DNS = ProblemType(
    "ufw-policy-drops-dns",
    "firewall",
    Severity.ERROR,
    "ufw drops containers' DNS queries to this host on {bridge}",
    "{remedy}",
)
UFW_RULE_DROPS_DNS = ProblemType(
    "ufw-rule-drops-dns",
    "firewall",
    Severity.ERROR,
    "ufw drops containers' DNS queries to this host on {bridge}",
    _DELETE_UFW_RULE,
)
IPTABLES_DROPS_DNS = ProblemType(
    "iptables-drops-dns",
    "firewall",
    Severity.ERROR,
    "chain ip filter INPUT drops containers' DNS queries to this host on {bridge}",
    "{remedy}",
)
CHAIN_DROPS_DNS = ProblemType(
    "chain-drops-dns",
    "firewall",
    Severity.ERROR,
    "chain {subject} drops containers' DNS queries to this host",
    f"{_PERSIST}: {{remedy}}",
)
CHAIN_BLOCKS_PEERS = ProblemType(
    "chain-blocks-peers",
    "firewall",
    Severity.WARNING,
    "chain {subject} blocks the routers of other hosts: TCP port {port} is closed",
    f"{_PERSIST}: {{remedy}}",
)
FIREWALLD_BLOCKS_PEERS = ProblemType(
    "firewalld-blocks-peers",
    "firewall",
    Severity.WARNING,
    "firewalld blocks the routers of other hosts: TCP port {port} is closed",
    "firewall-cmd {add} && firewall-cmd --permanent {add}",
)
UFW_BLOCKS_PEERS = ProblemType(
    "ufw-blocks-peers",
    "firewall",
    Severity.WARNING,
    "ufw blocks the routers of other hosts: TCP port {port} is closed",
    "{remedy}",
)
IPTABLES_BLOCKS_PEERS = ProblemType(
    "iptables-blocks-peers",
    "firewall",
    Severity.WARNING,
    "{program} blocks the routers of other hosts: TCP port {port} is closed",
    "{remedy}",
)
_FIX_TIMEOUT_S = 60.0  # for one command of `--fix`


def find_dropping_forward_chains(host: CheckedHost) -> Iterator[Finding]:
    """Forward chains whose default is to drop, and rules that cut off containers."""
    ipv6 = bool(host.sections.get("IPAM", {}).get("Range6"))
    try:
        is_node = "Cluster" in host.sections or ("HostKeys" not in host.sections and POLICY.exists())
        blockages = describe_blocking_chains(host.bridge, ipv6=ipv6, is_node=is_node)
    except NftError:
        # The kernel has no nftables, which the feature probe reports.
        return
    for cause, remedy in blockages:
        yield FORWARD_CHAIN_DROPS.describe(cause, remedy=remedy.text, fix=_build_fix(remedy))


def find_shared_bridges(host: CheckedHost) -> Iterator[Finding]:
    """Report bridges that are exempt from filtering for their virtual machines, and so for their containers too."""
    for bridge in host.sections.get("Exposure", {}).get("OpenBridges", ()):
        if bridge["Reason"] == OpenReason.VIRTUAL_MACHINE and bridge["HasContainers"]:
            yield SHARED_BRIDGE.describe(bridge["Name"])


def find_unzoned_bridge(host: CheckedHost) -> Iterator[Finding]:
    """Report a bridge in no zone of firewalld, which rejects its traffic, also between containers of this host."""
    if not _lacks_zone(host.bridge):
        return
    add = f"--zone=trusted --add-interface={host.bridge}"
    yield BRIDGE_WITHOUT_ZONE.describe(
        bridge=host.bridge,
        add=add,
        fix=partial(_run_commands, f"firewall-cmd {add}", f"firewall-cmd --permanent {add}"),
    )


def _lacks_zone(bridge: str) -> bool:
    """Return whether a chain of firewalld may drop containers' packets, and has no rule for their bridge."""
    for base in (base for base in list_foreign_chains(Hook.FORWARD) if base.table == FIREWALLD_TABLE):
        between, _, _ = packets.build_forwarded(bridge, 4)
        packet = packets.complete_packet(between[0], IPPROTO_TCP)
        with open_chain(base) as chain:
            if trace_packet(chain, packet).outcome is not Outcome.ACCEPTED and not list_interface_rules(chain, packet):
                return True
    return False


def find_dropped_dns(host: CheckedHost) -> Iterator[Finding]:
    """Report that ufw, or rules of iptables, drop containers' DNS queries."""
    base = next(filter(is_iptables_chain, list_foreign_chains(Hook.INPUT)), None)
    if base is None or (host.report is not None and not host.sections.get("DNS")):
        return
    bridge, port = _find_query_bridge(host), _get_dns_port(host)
    with open_chain(base) as chain:
        if (trace := _trace_queries(host, chain, bridge)) is None:
            return
        drop = locate_drop(chain, trace.position, bridge)
    if drop.is_policy and host.report is None:
        # The router adds its accept rules when it starts.
        return
    if _jumps_to_ufw(trace.path):
        yield UFW_RULE_DROPS_DNS.describe(bridge=bridge)
    elif _jumps_to_ufw(trace.matched):
        command = f"ufw allow in on {bridge} to any port {port}"
        yield UFW_POLICY_DROPS_DNS.describe(bridge=bridge, remedy=command, fix=partial(_run_commands, command))
    else:
        remedy = drop.build_iptables_remedy(
            base.name, *(f"-i {bridge} -p {name} --dport {port}" for name in ("udp", "tcp"))
        )
        yield IPTABLES_DROPS_DNS.describe(bridge=bridge, remedy=remedy.text, fix=_build_fix(remedy))


def _find_query_bridge(host: CheckedHost) -> str:
    """Return the bridge on which containers' queries arrive: Docker's, unless the server's address is on ours."""
    server = _get_dns_address(host)
    is_on_ours = any(str(address.ip) == server for address in list_bridge_addresses(host.bridge))
    return GATEWAY_BRIDGE if not is_on_ours and link_exists(GATEWAY_BRIDGE) else host.bridge


def find_dropping_input_chains(host: CheckedHost) -> Iterator[Finding]:
    """Report hand-written input chains, as in /etc/nftables.conf, that drop containers' DNS queries."""
    for base in list_foreign_chains(Hook.INPUT) if host.sections.get("DNS") else ():
        if is_iptables_chain(base) or base.table == FIREWALLD_TABLE:
            continue
        with open_chain(base) as chain:
            if trace := _trace_queries(host, chain, bridge := _find_query_bridge(host)):
                drop, port = locate_drop(chain, trace.position, bridge), _get_dns_port(host)
                remedy = drop.build_nft_remedy(f"iifname {bridge} meta l4proto {{ tcp, udp }} th dport {port}")
                yield CHAIN_DROPS_DNS.describe(chain.name, remedy=remedy.text, fix=_build_fix(remedy))


def find_closed_mesh_ports(host: CheckedHost) -> Iterator[Finding]:
    """Report input chains that block the routers of other hosts, as firewalld and ufw do by default."""
    # An established connection outlives a new rule, so it proves nothing. Nodes also have `find_closed_node_ports`.
    if "Cluster" in host.sections and _has_inbound(host):
        return
    if _is_observer_behind_nat(host) or not list_foreign_chains(Hook.INPUT, ipv6=True):
        return
    mesh_port, port = _describe_mesh_port(host), host.port
    version = mesh_port.choose_version()
    for base in list_chains_for_version(Hook.INPUT, version):
        with open_chain(base) as chain:
            if (trace := mesh_port.trace_refusal(chain, version)) is None:
                continue
            drop = locate_drop(chain, trace.position, host.bridge, version)
        if base.table == FIREWALLD_TABLE:
            add = f"--add-port={port}/tcp --add-port={port}-{port + 1}/udp"
            finding = FIREWALLD_BLOCKS_PEERS.describe(port=port, add=add)
        elif _jumps_to_ufw(trace.matched):
            allow = f"ufw allow {port}/tcp && ufw allow {port}:{port + 1}/udp"
            command = _DELETE_UFW_RULE if _jumps_to_ufw(trace.path) else allow
            finding = UFW_BLOCKS_PEERS.describe(port=port, remedy=command)
        elif is_iptables_chain(base):
            if "Cluster" in host.sections and version == 4:
                # `find_closed_node_ports` reports this, with a remedy that admits only the other nodes.
                continue
            matches, program = (f"-p tcp --dport {port}", f"-p udp --dport {port}:{port + 1}"), IPTABLES[base.family]
            remedy = drop.build_iptables_remedy(base.name, *matches, program=program)
            finding = IPTABLES_BLOCKS_PEERS.describe(program=program, port=port, remedy=remedy.text)
        else:
            remedy = drop.build_nft_remedy(f"tcp dport {port}", f"udp dport {port}-{port + 1}")
            finding = CHAIN_BLOCKS_PEERS.describe(chain.name, port=port, remedy=remedy.text)
        yield finding.about(Fault.FIREWALL)


def _trace_queries(host: CheckedHost, chain: Chain, bridge: str) -> Trace | None:
    """If the chain drops the DNS queries of all containers, return the trace of the query that gets furthest."""
    server = None
    with contextlib.suppress(ValueError):
        address = IPv4Address(_get_dns_address(host))
        server = None if address.is_unspecified or address.is_loopback else address
    return trace_inbound(chain, packets.build_queries(bridge, server, _get_dns_port(host)))


def _describe_mesh_port(host: CheckedHost) -> MeshPort:
    """Collect the report's facts about peers. Its connections include the targets that are being retried."""
    peers = []
    # Only the first ones are traced, and a firewall may admit just those that have dialled this host.
    for row in sorted(host.sections.get("Router", {}).get("Connections") or (), key=lambda row: row["Outbound"]):
        # A target's name may not have been resolved.
        with contextlib.suppress(ValueError):
            peers.append(ip_address(host_of(row["Address"])))
    ranges = host.sections.get("IPAM", {}).get("Range"), host.sections.get("IPAM", {}).get("Range6")
    bridges = host.sections.get("Exposure", {}).get("OpenBridges", ())
    underlay = {bridge["Name"] for bridge in bridges if bridge["Reason"] != OpenReason.VIRTUAL_MACHINE}
    return MeshPort(host.port, peers, underlay, [ip_network(text, strict=False) for text in ranges if text])


def _jumps_to_ufw(rules: Iterable[Rule]) -> bool:
    return any(rule.jump in _UFW_USER_CHAINS for rule in rules)


def _get_dns_address(host: CheckedHost) -> str:
    return host_of(host.sections.get("DNS", {}).get("Address") or "")


def _get_dns_port(host: CheckedHost) -> int:
    """Return the port that containers query. A node's server has one of its own."""
    port = (host.sections.get("DNS", {}).get("Address") or "").rpartition(":")[2]
    return int(port) if port.isdecimal() else DNS_PORT


def _has_inbound(host: CheckedHost) -> bool:
    """Whether a peer has connected to this router."""
    rows = host.sections.get("Router", {}).get("Connections") or ()
    return any(row["State"] == "established" and not row["Outbound"] for row in rows)


def _is_observer_behind_nat(host: CheckedHost) -> bool:
    """Whether this host is an observer behind NAT.

    Such a host, usually a laptop, dials its peers, and should not open ports in the networks that it visits.
    """
    router = host.sections.get("Router")
    if router is None or router.get("Server", True) or "Cluster" in host.sections:
        return False
    # Without a connection, a router cannot detect its NAT.
    return router["NAT"]["BehindNAT"] is not False


def _build_fix(remedy: Remedy) -> Callable[[], str] | None:
    return partial(_run_commands, *remedy.commands) if remedy.commands else None


def _run_commands(*commands: str) -> str:
    """Run commands without a shell, and return them as one line. Raises HostError for the first that fails."""
    for command in commands:
        try:
            subprocess.run(
                command.split(),
                capture_output=True,
                text=True,
                errors="replace",
                timeout=_FIX_TIMEOUT_S,
                check=True,
            )
        except subprocess.CalledProcessError as error:
            raise HostError(f"{command}: {error.stderr.strip() or error.stdout.strip()}") from error
        except (OSError, subprocess.SubprocessError) as error:
            raise HostError(f"unable to run {command}: {error}") from error
    return " && ".join(commands)
