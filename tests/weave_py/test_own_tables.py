"""The kernel must return each of our tables as it was described, or its owner would rewrite it at every check.

Kernels differ in what they add to a rule, so `script/test-guest` runs this file too.
"""

import contextlib
import logging
from collections.abc import Callable
from ipaddress import ip_address, ip_interface, ip_network
from unittest.mock import Mock, patch

import pytest

from fastdp import esp_rules, senders
from lab.net import inside, run
from linux.nft import expressions as nf
from linux.nft import own_tables
from linux.nft.features import has_priority_for_net_raw
from linux.nft.readback import GETCHAIN
from linux.nft.wire import NftSession
from mesh.base.names import PeerName
from tests.namespaces import namespace, within
from tests.weave_py.policy.test_kernel import small
from tests.weave_py.router.bridge.firewall.test_saved_ruleset import CHANGES, PLAN
from weave_py.hosts.docker import dns_alias, dns_redirect
from weave_py.kubernetes.clusters.gateway import rules as gateway
from weave_py.kubernetes.clusters.gateway.context import OwnPod
from weave_py.kubernetes.http_policy.agent import sandbox
from weave_py.kubernetes.http_policy.agent.hairpin import HairpinTable
from weave_py.policy.kernel import flows
from weave_py.policy.kernel.table import PolicyTable
from weave_py.policy.names.queue_table import QueueTable
from weave_py.router.bridge.firewall import isolated_subnets, router_cgroup
from weave_py.router.bridge.firewall.rules import Firewall
from weave_py.router.cni import host_port_rules
from weave_py.router.flow_cache import conntrack_rules

ADDRESSES = ("10.32.0.2", "fd12::2")
PACKED = [ip_address(address).packed for address in ADDRESSES]
NETWORKS = (ip_network("10.32.0.0/12"), ip_network("fd12::/108"))
GUARDS = [Mock(addresses=ADDRESSES, ports=[80])]
ENDED = [flows.FlowConnection(flows.Flow(address, address, nf.TransportProtocol.TCP, 80), 5000) for address in PACKED]
LOG = logging.getLogger(__name__)


def keep_node_firewall() -> None:
    with patch.object(router_cgroup, "list_digests", return_value=(7,) if has_priority_for_net_raw() else ()):
        Firewall(PLAN._replace(**CHANGES)._replace(tracking=True, no_masq_to=(), no_masq_local=True)).apply()


def keep_isolated_subnets() -> None:
    bridge = Mock(mac="02:00:00:00:00:01")
    bridge.name = "weave"
    isolated_subnets._ensure_chains(bridge, NETWORKS, NETWORKS, [(net, b"") for net in NETWORKS])


def keep_flow_cache() -> None:
    with patch.object(conntrack_rules, "_may_assign_helpers", return_value=True):
        conntrack_rules.ensure_rules("weave", follows_tcp=True)


def keep_gateway() -> None:
    pod = OwnPod("gateway", "node", tuple(map(ip_address, ADDRESSES)), NETWORKS, 1376)
    translations = [gateway.Translation(network, network, {PeerName(1): network}) for network in NETWORKS]
    own_tables.GATEWAY.ensure(gateway.describe_table(pod, translations))


def keep_host_ports() -> None:
    entries = [{"hostPort": 80, "containerPort": 8080}, {"hostPort": 53, "containerPort": 53, "hostIP": "192.0.2.1"}]
    mappings = host_port_rules.map_ports(entries, list(map(ip_interface, ADDRESSES)))
    own_tables.HOST_PORTS.ensure(host_port_rules.describe_table("weave", mappings, list(map(ip_address, ADDRESSES))))


def keep_queue() -> None:
    with contextlib.closing(QueueTable()) as table:
        table.write(PACKED, PACKED)


def keep_policy() -> None:
    with contextlib.closing(PolicyTable()) as table:
        if table.audit(small()):
            table.replace(small())


def keep_ended() -> None:
    if not flows.has_intact_rules(filters_node=True):
        flows.replace_ended(ENDED, ENDED, filters_node=True)


OWNERS: dict[str, Callable[[], object]] = {
    "host": lambda: Firewall(PLAN).apply(),
    "node": keep_node_firewall,
    "isolated subnets": keep_isolated_subnets,
    "esp": lambda: esp_rules.EspTable().ensure({6784}, ADDRESSES, {4: 4500, 6: 4501}),
    "senders": lambda: senders.SenderPrograms.label_bridge(Mock(), "weave", ["vxlan-6784"]),
    "flow cache": keep_flow_cache,
    "gateway": keep_gateway,
    "hairpin": lambda: HairpinTable("agent", LOG).update_ports(GUARDS),
    "host ports": keep_host_ports,
    "sandbox": lambda: sandbox.TABLE.ensure(sandbox._describe_table([80, 8080])),
    "dns alias": lambda: dns_alias._write_rules(ip_address(ADDRESSES[0])),
    "dns redirect": lambda: dns_redirect.add_redirect(ip_address(ADDRESSES[0]), 5300),
    "queue": keep_queue,
    "policy": keep_policy,
    "ended": keep_ended,
}


def assert_settled(host: str, keep: Callable[[], object]) -> None:
    """Assert that a further step writes nothing, and lists no other program's chains."""
    with within(host, NftSession) as session:
        generation = session.get_generation()
        with patch.object(NftSession, "dump", autospec=True, side_effect=NftSession.dump) as dump:
            within(host, keep)
        assert session.get_generation() == generation
    assert GETCHAIN not in {call.args[1] for call in dump.call_args_list}


@pytest.mark.parametrize("owner", OWNERS)
def test_table_is_written_once_and_again_after_a_foreign_rule(owner: str) -> None:
    with namespace() as host:
        run("ip", "-n", host, "link", "set", "lo", "up")
        within(host, keep := OWNERS[owner])
        assert_settled(host, keep)
        _, family, table, _, _, chain, *_ = run(*inside(host, "nft", "list chains")).split()
        run(*inside(host, "nft", f'insert rule {family} {table} {chain} meta mark {{ 1, 3 }} comment "intruder"'))
        within(host, keep)
        assert "intruder" not in run(*inside(host, "nft", "list ruleset"))
        assert_settled(host, keep)


def test_agent_leaves_the_hairpin_table_to_its_successor() -> None:
    old, new = HairpinTable("old", LOG), HairpinTable("new", LOG)
    with namespace() as host:
        within(host, lambda: [agent.update_ports(GUARDS) for agent in (old, new, old)])
        within(host, old.release)
        assert within(host, own_tables.HTTP_HAIRPIN.exists)
        within(host, new.release)
        assert not within(host, own_tables.HTTP_HAIRPIN.exists)
