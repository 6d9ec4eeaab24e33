"""Checks of other programs' firewalls that drop the traffic of containers or peers.

In nftables, an accept in our table does not override a drop in theirs, so their rules must be changed.
"""

import subprocess
from collections.abc import Callable, Iterator
from functools import partial

from linux.errors import HostError
from linux.netlink.links import link_exists
from linux.nft import readback
from linux.nft.ruleset import Family, Hook
from linux.nft.wire import NftError
from mesh.base.names import host_of
from weave_py.bridge.expose import list_bridge_addresses
from weave_py.bridge.firewall import foreign_filters, ufw
from weave_py.bridge.firewall.dns_port import DNS_PORT
from weave_py.bridge.firewall.docker_rules import GATEWAY_BRIDGE
from weave_py.bridge.firewall.forward_chain import describe_blocking_chains, has_dns_accepts
from weave_py.bridge.firewall.remedies import Drop, Remedy, find_input_drop
from weave_py.bridge.firewall.rules import POLICY_TABLE, TABLE
from weave_py.bridge.firewall.underlay_bridges import OpenReason
from weave_py.bridge.foreign_rules import index
from weave_py.runtime.check import CheckedHost
from weave_py.runtime.finding import Finding, Severity
from weave_py.runtime.problems import ProblemType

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
_FIX_TIMEOUT_S = 60.0  # for one command of `--fix`


def find_dropping_forward_chains(host: CheckedHost) -> Iterator[Finding]:
    """Forward chains whose default is to drop, and rules that cut off containers."""
    ipv6 = bool(host.sections.get("IPAM", {}).get("Range6"))
    try:
        is_node = "Cluster" in host.sections or POLICY_TABLE in readback.list_tables()
        blockages = describe_blocking_chains(host.bridge, (TABLE, POLICY_TABLE), ipv6=ipv6, is_node=is_node)
    except NftError:
        # The kernel has no nftables, which the feature probe reports.
        return
    for cause, remedy in blockages:
        yield FORWARD_CHAIN_DROPS.describe(cause, remedy=remedy.text, fix=_build_fix(remedy))


def find_shared_bridges(host: CheckedHost) -> Iterator[Finding]:
    """Bridges that are exempt from filtering for their virtual machines, and therefore for their containers too."""
    for bridge in host.sections.get("Exposure", {}).get("OpenBridges", ()):
        if bridge["Reason"] == OpenReason.VIRTUAL_MACHINE and bridge["HasContainers"]:
            yield SHARED_BRIDGE.describe(bridge["Name"])


def find_unzoned_bridge(host: CheckedHost) -> Iterator[Finding]:
    """firewalld rejects traffic of interfaces that are in no zone, also between containers of this host."""
    if "firewalld" not in readback.list_tables(Family.INET):
        return
    chains = [name for name in index.list_chains("firewalld", Family.INET) if name.startswith("filter_INPUT")]
    if any(_matches_bridge(host.bridge, "firewalld", chain, Family.INET) for chain in chains):
        return
    add = f"--zone=trusted --add-interface={host.bridge}"
    yield BRIDGE_WITHOUT_ZONE.describe(
        bridge=host.bridge,
        add=add,
        fix=partial(_run_commands, f"firewall-cmd {add}", f"firewall-cmd --permanent {add}"),
    )


def find_dropped_dns(host: CheckedHost) -> Iterator[Finding]:
    """ufw, or rules of iptables, drop containers' DNS queries."""
    by_name = {foreign_filters.format_chain(chain): chain for chain in index.list_base_chains(Hook.INPUT)}
    chain = by_name.get("ip filter INPUT")
    if chain is None or (host.report is not None and not host.sections.get("DNS")):
        return
    is_policy_replaced = host.report is None or has_dns_accepts()
    bridge = _find_query_bridge(host)
    if ufw.is_active():
        obstacle = ufw.find_container_obstacle(bridge, DNS_PORT)
        if obstacle is ufw.Obstacle.RULE:
            yield UFW_RULE_DROPS_DNS.describe(bridge=bridge)
        elif obstacle and (ufw.rejects_by_default() or not is_policy_replaced):
            command = f"ufw allow in on {bridge} to any port 53"
            yield UFW_POLICY_DROPS_DNS.describe(bridge=bridge, remedy=command, fix=partial(_run_commands, command))
    elif (drop := _find_dns_drop(chain, bridge)) and not (drop.is_policy and is_policy_replaced):
        remedy = drop.build_iptables_remedy(*(f"-i {bridge} -p {name} --dport 53" for name in ("udp", "tcp")))
        yield IPTABLES_DROPS_DNS.describe(bridge=bridge, remedy=remedy.text, fix=_build_fix(remedy))


def _find_query_bridge(host: CheckedHost) -> str:
    """Return the bridge on which containers' queries arrive: Docker's, unless the server's address is on ours."""
    server = host_of(host.sections.get("DNS", {}).get("Address") or "")
    is_on_ours = any(str(address.ip) == server for address in list_bridge_addresses(host.bridge))
    return GATEWAY_BRIDGE if not is_on_ours and link_exists(GATEWAY_BRIDGE) else host.bridge


def find_dropping_input_chains(host: CheckedHost) -> Iterator[Finding]:
    """Hand-written input chains, as in /etc/nftables.conf, that drop traffic from containers or other hosts."""
    unproven = host.report is not None and not _has_inbound(host)
    for chain in foreign_filters.list_dropping_chains(Hook.INPUT):
        name = foreign_filters.format_chain(chain)
        if host.sections.get("DNS") and (drop := _find_dns_drop(chain, bridge := _find_query_bridge(host))):
            remedy = drop.build_nft_remedy(f"iifname {bridge} meta l4proto {{ tcp, udp }} th dport 53")
            yield CHAIN_DROPS_DNS.describe(name, remedy=remedy.text, fix=_build_fix(remedy))
        may_block = unproven and not foreign_filters.accepts_peer_traffic(chain, host.bridge, host.port)
        if may_block and (drop := find_input_drop(chain, host.bridge, host.port, from_bridge=False)):
            remedy = drop.build_nft_remedy(f"tcp dport {host.port}", f"udp dport {host.port}-{host.port + 1}")
            yield CHAIN_BLOCKS_PEERS.describe(name, port=host.port, remedy=remedy.text)


def find_closed_mesh_ports(host: CheckedHost) -> Iterator[Finding]:
    """firewalld or ufw block the routers of other hosts, as both do by default."""
    if _has_inbound(host):
        return
    udp_ports = f"{host.port}{{}}{host.port + 1}/udp"
    if "firewalld" in readback.list_tables(Family.INET) and not _firewalld_admits(host):
        add = f"--add-port={host.port}/tcp --add-port={udp_ports.format('-')}"
        yield FIREWALLD_BLOCKS_PEERS.describe(port=host.port, add=add)
    if ufw.is_active() and (obstacle := ufw.find_peer_obstacle(host.bridge, host.port)):
        allow = f"ufw allow {host.port}/tcp && ufw allow {udp_ports.format(':')}"
        yield UFW_BLOCKS_PEERS.describe(
            port=host.port, remedy=allow if obstacle is ufw.Obstacle.POLICY else _DELETE_UFW_RULE
        )


def _find_dns_drop(chain: readback.BaseChain, bridge: str) -> Drop | None:
    """Return what drops containers' queries, unless a rule seems meant for them, for example through a named set."""
    if foreign_filters.accepts_bridge_traffic(chain, bridge, DNS_PORT):
        return None
    return find_input_drop(chain, bridge, DNS_PORT, from_bridge=True)


def _has_inbound(host: CheckedHost) -> bool:
    """Whether a peer has connected to this router, which proves that the mesh's port is open."""
    rows = host.sections.get("Router", {}).get("Connections") or ()
    return any(row["State"] == "established" and not row["Outbound"] for row in rows)


def _firewalld_admits(host: CheckedHost) -> bool:
    """Whether the zone of an interface other than the bridge accepts everything, or any zone the mesh's port."""
    for rule in readback.list_rules("firewalld", "filter_INPUT_ZONES"):
        if rule.verdict == "filter_IN_trusted" and f"in {host.bridge}" not in rule.interfaces:
            return True
    chains = [
        name for name in index.list_chains("firewalld") if name.startswith("filter_IN_") and name.endswith("_allow")
    ]
    return any(_rule_admits(host, rule) for chain in chains for rule in readback.list_rules("firewalld", chain))


def _rule_admits(host: CheckedHost, rule: readback.RuleSummary) -> bool:
    """Whether a rule accepts the mesh's port, or all packets of a source."""
    everything = rule.expressions[:1] == ("payload",) and "match" not in rule.expressions and not rule.port
    return rule.port == host.port or (everything and rule.verdict == "accept" and not rule.interfaces)


def _matches_bridge(bridge: str, table: str, chain: str, family: Family) -> bool:
    """Whether a rule of the chain matches packets from the bridge."""
    return any(f"in {bridge}" in rule.interfaces for rule in readback.list_rules(table, chain, family))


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
