"""What the flow cache changes in conntrack, and how that is undone."""

import errno
import logging
from collections.abc import Iterator
from dataclasses import dataclass

import pytest

from lab.net import inside
from lab.net import run as run_with_input
from linux import sysctl
from linux.netlink.links import get_link
from tests.namespaces import namespace, run, within
from weave_py.router.bridge.device import ensure_bridge
from weave_py.router.flow_cache.conntrack_settings import ConntrackSettings, Obstacle, restore_settings

LIBERAL = "net.netfilter.nf_conntrack_tcp_be_liberal"
NO_BR_NETFILTER = ("net.bridge.bridge-nf-call-iptables=0", "net.bridge.bridge-nf-call-ip6tables=0")
log = logging.getLogger("test")


@dataclass(frozen=True)
class Host:
    """A host whose bridge passes packets to netfilter."""

    name: str

    def create_bridge(self) -> None:
        within(self.name, lambda: ensure_bridge("weave", "0a:00:00:00:00:01", 1400))

    def reconcile(self, settings: ConntrackSettings | None = None, *, may_write: bool = True) -> Obstacle | None:
        return within(self.name, (settings or ConntrackSettings("weave", log, may_write=may_write)).reconcile)

    def restore(self) -> list[str]:
        return within(self.name, lambda: restore_settings("weave"))

    def set_sysctls(self, *assignments: str) -> None:
        run(*inside(self.name, "sysctl", "-qw", *assignments))

    def read_sysctls(self) -> set[str]:
        return set(run(*inside(self.name, "sysctl", "-a", "--pattern", "conntrack_tcp")).splitlines())

    def list_rules(self) -> str:
        return run(*inside(self.name, "nft", "list", "ruleset"))


@pytest.fixture
def host() -> Iterator[Host]:
    with namespace() as name:
        made = Host(name)
        made.create_bridge()
        made.set_sysctls("net.bridge.bridge-nf-call-iptables=1")
        yield made


def test_auto_changes_nothing_and_names_the_missing_setting(host: Host) -> None:
    before = host.read_sysctls()
    obstacle = host.reconcile(may_write=False)
    assert obstacle is not None and f"{LIBERAL} is 0" in obstacle.reason and "--flow-cache on" in obstacle.remedy
    assert (host.read_sysctls(), host.list_rules()) == (before, "")


def test_auto_caches_tcp_where_conntrack_is_configured(host: Host) -> None:
    host.set_sysctls(f"{LIBERAL}=1")
    before = host.read_sysctls()
    assert host.reconcile(may_write=False) is None
    assert host.read_sysctls() == before and "chain checkpoints" in host.list_rules()
    host.restore()
    assert (host.read_sysctls(), host.list_rules()) == (before, "")


@pytest.mark.parametrize(
    "command",
    [
        "sysctl -qw net.bridge.bridge-nf-call-ip6tables=1",
        "ip link set weave type bridge nf_call_iptables 1",
        "nft add table bridge theirs",
    ],
)
def test_auto_caches_tcp_until_conntrack_may_see_the_bridge(host: Host, command: str) -> None:
    host.set_sysctls(*NO_BR_NETFILTER)
    settings = ConntrackSettings("weave", log, may_write=False)
    assert host.reconcile(settings) is None and not host.list_rules()
    assert not within(host.name, settings.has_tracking_begun)
    run(*inside(host.name, *command.split()))
    assert within(host.name, settings.has_tracking_begun) == command.startswith("sysctl")
    assert host.reconcile(settings) is not None


@pytest.mark.parametrize(
    ("add", "remove"),
    [
        ('nft table ip t { ct helper f { type "ftp" protocol tcp; }; }', "nft delete table ip t"),
        ("iptables-nft -t raw -A PREROUTING -p udp --dport 69 -j CT --helper tftp", "iptables-nft -t raw -F"),
    ],
    ids=["nftables", "iptables"],
)
def test_connections_with_helpers_are_excluded_while_rules_may_assign_one(host: Host, add: str, remove: str) -> None:
    run(*inside(host.name, *add.split()))
    host.reconcile(may_write=False)
    rules = run(*inside(host.name, "nft", "list table inet weave_flow_cache"))
    assert "chain helpers" in rules
    run_with_input(*inside(host.name, "nft", "--check", "-f", "-"), stdin=rules)
    run(*inside(host.name, *remove.split()))
    host.reconcile(may_write=False)
    # Deleting the chain would drop the packets that wait in an NFQUEUE.
    assert "chain helpers" in host.list_rules() and "priority set" in rules and "priority set" not in host.list_rules()


def test_on_logs_its_changes_and_reset_undoes_them_after_restarts(host: Host, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO)
    run("ip", "-n", host.name, "link", "set", "weave", "alias", "the operator's text")
    before = host.read_sysctls()
    assert host.reconcile() is None
    assert host.read_sysctls() - before == {f"{LIBERAL} = 1"}
    assert f"changed {LIBERAL} from 0 to 1" in caplog.text
    bridge = within(host.name, lambda: get_link("weave"))
    assert bridge is not None and bridge.alias.startswith("the operator's text ")
    successor = ConntrackSettings("weave", log, may_write=True)
    assert host.reconcile(successor) is None
    assert successor.describe_saved() == {LIBERAL: 0}
    run("ip", "-n", host.name, "link", "del", "weave")
    host.create_bridge()
    assert host.reconcile(successor) is None
    assert len(host.restore()) == 2
    assert (host.read_sysctls(), host.list_rules(), host.restore()) == (before, "", [])


def test_kernel_without_a_sysctl_or_with_read_only_sysctls_is_an_obstacle(
    host: Host, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(setting: str, value: str) -> None:
        raise OSError(errno.EROFS, "Read-only file system")

    monkeypatch.setattr(sysctl, "write_or_raise", refuse)
    obstacle = host.reconcile()
    assert obstacle is not None and obstacle.reason == f"unable to set {LIBERAL}: Read-only file system"
    assert host.restore() == []
    read = sysctl.read
    monkeypatch.setattr(sysctl, "read", lambda name: "" if name.endswith("be_liberal") else read(name))
    obstacle = host.reconcile()
    assert obstacle is not None and obstacle.reason == f"the kernel lacks {LIBERAL}"


def test_long_lifetime_is_a_small_part_of_conntracks_timeout(host: Host) -> None:
    settings = ConntrackSettings("weave", log, may_write=True)
    for timeout, lifetime in ((86400, 30), (60, 6)):
        host.set_sysctls(f"net.netfilter.nf_conntrack_tcp_timeout_established={timeout}")
        host.reconcile(settings)
        assert settings.long_lifetime == lifetime
