"""What the router reads while kube-proxy changes Services, and that it still notices the other changes of rules."""

import errno
import logging
from contextlib import closing
from unittest.mock import Mock, patch

import pytest

from lab.net import run
from linux.errors import HostError, as_host_error
from linux.netlink import codec
from linux.nft import readback
from linux.nft.events import RulesetMonitor
from linux.nft.own_tables import list_declared
from linux.nft.ruleset import Family, Transaction
from linux.nft.wire import NftError, NftSession
from tests.weave_py.router.bridge.iptables import LEGACY, NATIVE
from tests.weave_py.router.bridge.test_host_model import run_on_host
from weave_py.kubernetes.node.kube_proxy import may_have_proxy_rules
from weave_py.router.bridge import exposure, watch
from weave_py.router.bridge.firewall.plan import FirewallPlan
from weave_py.router.bridge.foreign_rules import index, xtables
from weave_py.router.bridge.foreign_rules.services import SERVICE_TABLES
from weave_py.router.bridge.problems import firewall, leftovers
from weave_py.router.bridge.repair import BridgeSpec
from weave_py.router.flow_cache.rule_scan import CachedTraffic, find_packet_rules
from weave_py.shared.store.store import Store

LOG = logging.getLogger(__name__)
MODES = [NATIVE, LEGACY, "nft"]
CHECKS = (
    firewall.find_dropping_forward_chains,
    firewall.find_dropped_dns,
    firewall.find_dropping_input_chains,
    firewall.find_closed_mesh_ports,
    leftovers.find_other_networks,
)


def sync_services(mode, count, changed, rejected=1):
    """Write the `changed` Services. In iptables mode, kube-proxy also rewrites all chains that Services share."""
    if mode == "nft":
        lines = ["add table ip kube-proxy", "add chain ip kube-proxy forward { type filter hook forward priority 0; }"]
        lines += [f"add chain ip kube-proxy service-{n}; add rule ip kube-proxy service-{n} accept" for n in changed]
        return run("nft", "-f", "-", stdin="\n".join(lines))
    lines = ["*filter", ":KUBE-SERVICES -", ":KUBE-FORWARD -", "-A KUBE-FORWARD -m conntrack --ctstate INVALID -j DROP"]
    lines += [f"-A KUBE-SERVICES -d 10.97.0.{n} -j DROP" for n in range(rejected)]
    lines += ["COMMIT", "*nat", ":KUBE-SERVICES -", *(f":KUBE-SVC-{n} -" for n in changed)]
    lines += [f"-A KUBE-SERVICES -d 10.96.0.{n} -j KUBE-SVC-{n}" for n in range(count)]
    return run(f"{mode}-restore", "-w", "--noflush", stdin="\n".join([*lines, "COMMIT", ""]))


def add_services(mode, count):
    sync_services(mode, count, range(count))
    if mode != "nft":
        jumps = "".join(f"-A FORWARD -j {chain}\n" for chain in ("KUBE-SERVICES", "KUBE-FORWARD", "LAST"))
        run(f"{mode}-restore", "-w", "--noflush", stdin=f"*filter\n:LAST -\n{jumps}COMMIT\n")


@pytest.mark.parametrize("mode", MODES)
def test_checks_read_as_much_with_many_services_as_with_few(mode, monkeypatch, tmp_path):
    read, counts = [], {}
    for module, name in ((codec, "split_messages"), (xtables, "split_commands")):
        split = getattr(module, name)
        monkeypatch.setattr(module, name, lambda text, split=split: (read.append(1) or item for item in split(text)))

    async def scenario(model, execute):
        add_services(mode, services)
        model.read_rule_versions()
        index.list_all_chains()
        read.clear()
        sync_services(mode, services, [0])
        for check in CHECKS:
            assert not list(check(Mock(bridge="weave", port=6783, sections={}, files=tmp_path)))
        assert not find_packet_rules(CachedTraffic("weave", True, [6784]))["tcp"].judging
        assert may_have_proxy_rules()
        assert exposure.Firewall(FirewallPlan("weave", mesh_port=6783, is_node=True)).restore_missing()
        counts[services] = len(read)

    for services in (2, 200):  # noqa: B007
        run_on_host(scenario, None if mode == "nft" else mode)
    assert counts[200] == counts[2] > 0


@pytest.mark.parametrize("mode", MODES)
def test_changed_service_keeps_the_versions(mode):
    async def scenario(model, execute):
        add_services(mode, 3)
        versions = model.read_rule_versions()
        sync_services(mode, 4, [0, 3], rejected=5)
        assert model.read_rule_versions() == versions

    run_on_host(scenario, None if mode == "nft" else mode)


def test_versions_are_read_without_a_new_socket():
    async def scenario(model, execute):
        versions = model.read_rule_versions()
        with patch("socket.socket", side_effect=AssertionError):
            assert model.read_rule_versions() == versions

    run_on_host(scenario, None)


@pytest.mark.parametrize("program", [NATIVE, LEGACY, "ip6tables-legacy"])
def test_only_changes_of_foreign_filters_concern_established_connections(program):
    async def scenario(model, execute):
        for command in ("-t nat -A OUTPUT -j ACCEPT", "-N KUBE-FORWARD", "-N KUBE-POD-FW", "-A OUTPUT"):
            execute(f"{program} -w {command}")
        execute("nft add table inet other ; add set inet other banned { type ipv4_addr ; }")
        for command, concerns in (
            (f"{program} -w -t nat -A OUTPUT -j RETURN", False),
            ("nft add table inet weave ; add chain inet weave input", False),
            ("ping -c 1 127.0.0.1", False),
            (f"{program} -w -A FORWARD -j KUBE-FORWARD", True),
            (f"{program} -w -R FORWARD 1 -j KUBE-POD-FW", True),
            (f"{program} -w -P FORWARD DROP", True),
            (f"{program} -w -A KUBE-FORWARD -j DROP", True),
            (f"{program} -w -A KUBE-POD-FW -j DROP", True),
            ("nft add element inet other banned { 10.0.0.1 }", True),
            ("nft add table ip nat ; add chain ip nat early { type filter hook forward priority 0 ; }", True),
            ("nft add rule ip nat early drop", True),
        ):
            before = model.read_rule_versions().filters
            index.list_all_chains()
            execute(command)
            assert (model.read_rule_versions().filters != before) == concerns, command

    run_on_host(scenario, program)


def test_index_agrees_with_a_dump_after_each_change():
    async def scenario(model, execute):
        add_services("nft", 3)
        model.read_rule_versions()
        for command in (
            "add table ip a ; add chain ip a one { type filter hook input priority 0 ; } ; add chain ip a two",
            "add chain ip a one { policy drop ; }",
            "rename chain ip a one first",
            "delete chain ip a two",
            # The socket filter drops these notifications, since they begin with one of an ignored table.
            "flush ruleset ; add table ip kube-proxy ; add table ip a ; add chain ip a new",
            "flush ruleset ; add table inet weave_npc_ended ; add table ip a ; add chain ip a newer",
            "flush ruleset ; add table inet weave_npc_ended ; add table ip a ; add chain ip a newest",
            "delete table ip a",
        ):
            before = index.list_all_chains()
            execute(f"nft {command}")
            assert before != index.list_all_chains() == list(index._dump_chains().values()), command

    run_on_host(scenario)


def test_replacement_of_an_own_table_causes_no_dump_and_keeps_the_filters_version(monkeypatch):
    async def scenario(model, execute):
        before = model.read_rule_versions().filters
        index.list_all_chains()
        monkeypatch.setattr(index, "_dump_chains", dump := Mock(wraps=index._dump_chains))
        for table in list_declared() * 2:
            with Transaction(table.name, table.family) as change:
                change.replace_table("replaced")
            index.list_all_chains()
            assert (model.read_rule_versions().filters, dump.call_count) == (before, 0), table

    run_on_host(scenario)


def test_proxy_in_ipvs_mode_is_found_in_legacy_tables():
    async def scenario(model, execute):
        assert not may_have_proxy_rules()
        execute(f"{LEGACY} -w -t nat -N KUBE-SERVICES")
        execute(f"{LEGACY} -w -N KUBE-PROXY-FIREWALL")
        assert may_have_proxy_rules()

    run_on_host(scenario, LEGACY)


def test_monitor_skips_services_but_not_a_flush_that_begins_with_them():
    async def scenario(model, execute):
        add_services("nft", 3)
        execute("nft add table inet weave_npc")
        with RulesetMonitor(1, SERVICE_TABLES) as monitor:
            sync_services("nft", 3, [0])
            assert not list(monitor.read_changes())
            execute("nft flush ruleset")
            assert "" in monitor.read_changes()

    run_on_host(scenario)


def test_chains_are_found_although_every_dump_is_interrupted(monkeypatch):
    def list_during_commit(session, ignored, list_chains=readback.list_all_chains):
        yield next(chains := list_chains(session))
        with Transaction("kube-proxy", Family.IP) as change:
            change.add_rule("forward")
        yield from chains

    async def scenario(model, execute):
        add_services("nft", 1000)
        execute("nft add table inet last ; add chain inet last found")
        monkeypatch.setattr(readback, "list_all_chains", list_during_commit)
        assert index.list_chains("last") == ["found"]

    run_on_host(scenario)


def test_failed_read_leaves_the_router_ready_but_a_failed_write_does_not(tmp_path, monkeypatch):
    monkeypatch.setattr(exposure, "_RULES_CHECK_PAUSE_S", 0)
    fail = Mock(side_effect=NftError("interrupted", errno.EINTR))

    def restore():
        with as_host_error("unable to read", NftError):
            fail()

    async def scenario(model, execute):
        rules = exposure.Exposure(FirewallPlan("weave", mesh_port=6783), model, store, LOG)
        bridge = watch.BridgeWatch(BridgeSpec("weave", "02:00:00:00:00:01", 1400), model, rules, [restore], list, LOG)
        await rules.load()
        with monkeypatch.context() as patch:
            patch.setattr(NftSession, "dump", fail)
            with pytest.raises(HostError, match="interrupted"):
                await rules._check_if_changed([])
        await bridge._check_objects()
        assert not bridge.list_failures()
        execute("nft flush ruleset")
        with monkeypatch.context() as patch:
            patch.setattr(NftSession, "commit", fail)
            await rules._check_if_changed([])
        assert bridge.list_failures()
        await rules._check_if_changed([])
        assert not bridge.list_failures()

    with closing(Store(f"{tmp_path}/")) as store:
        run_on_host(scenario)


def test_legacy_chain_that_is_flushed_again_at_once_is_restored_again(tmp_path, monkeypatch):
    monkeypatch.setattr(exposure, "_RULES_CHECK_PAUSE_S", 0)

    async def scenario(model, execute):
        rules = exposure.Exposure(FirewallPlan("weave"), model, store, LOG)
        for _ in range(3):
            execute(f"{LEGACY} -w -F FORWARD")
            await rules._check_if_changed([])
            assert "weave: " in execute(f"{LEGACY} -w -S FORWARD")

    with closing(Store(f"{tmp_path}/")) as store:
        run_on_host(scenario, LEGACY)
