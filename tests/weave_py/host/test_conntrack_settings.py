"""What the flow cache changes in conntrack, for the host and for each connection, and how that is undone."""

import errno
import logging
import re
import socket
from collections.abc import Iterator
from dataclasses import dataclass
from ipaddress import ip_interface

import pytest

from lab.net import inside
from lab.net import run as run_with_input
from lab.router import socket_in
from linux import sysctl
from linux.netlink.conntrack import Conntrack
from linux.netlink.links import get_link
from linux.nft import ruleset
from tests.conntrack import read_timeouts
from tests.namespaces import namespace, run, within
from weave_py.host.bridge.device import ensure_bridge
from weave_py.host.conntrack_rules import remove_rules
from weave_py.host.conntrack_settings import ConntrackSettings, Obstacle, restore_settings
from weave_py.host.containers.attach import attach

LIBERAL = "net.netfilter.nf_conntrack_tcp_be_liberal"
IGNORE_RST = "net.netfilter.nf_conntrack_tcp_ignore_invalid_rst"
TIMEOUT = "net.netfilter.nf_conntrack_tcp_timeout_"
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
    host.set_sysctls(f"{LIBERAL}=1", f"{IGNORE_RST}=1")
    before = host.read_sysctls()
    assert host.reconcile(may_write=False) is None
    assert host.read_sysctls() == before and "ct timeout set" in host.list_rules()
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
    assert "chain helpers" not in host.list_rules()


def test_on_logs_its_changes_and_reset_undoes_them_after_restarts(host: Host, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO)
    run("ip", "-n", host.name, "link", "set", "weave", "alias", "the operator's text")
    before = host.read_sysctls()
    assert host.reconcile() is None
    assert host.read_sysctls() - before == {f"{LIBERAL} = 1", f"{IGNORE_RST} = 1"}
    assert f"changed {LIBERAL} from 0 to 1" in caplog.text and f"changed {IGNORE_RST} from 0 to 1" in caplog.text
    bridge = within(host.name, lambda: get_link("weave"))
    assert bridge is not None and bridge.alias.startswith("the operator's text ")
    successor = ConntrackSettings("weave", log, may_write=True)
    assert host.reconcile(successor) is None
    assert successor.describe_saved() == {LIBERAL: 0, IGNORE_RST: 0}
    run("ip", "-n", host.name, "link", "del", "weave")
    host.create_bridge()
    assert host.reconcile(successor) is None
    assert len(host.restore()) == 3
    assert (host.read_sysctls(), host.list_rules(), host.restore()) == (before, "", [])


def test_timeouts_are_raised_for_the_host_if_the_kernel_has_none_per_connection(
    host: Host, monkeypatch: pytest.MonkeyPatch
) -> None:
    # The kernel refuses an unknown type of object as it does one that was not compiled in.
    monkeypatch.setattr(ruleset, "CT_TIMEOUT_OBJECT", 99)
    host.set_sysctls(f"{LIBERAL}=1", f"{IGNORE_RST}=1", f"{TIMEOUT}established=86400")
    before = host.read_sysctls()
    obstacle = host.reconcile(may_write=False)
    assert obstacle is not None and f"{TIMEOUT}max_retrans is 300" in obstacle.reason
    assert host.reconcile() is None
    assert host.read_sysctls() - before == {f"{TIMEOUT}max_retrans = 86400", f"{TIMEOUT}unacknowledged = 86400"}
    assert "ct mark set" in host.list_rules() and "ct timeout" not in host.list_rules()
    host.restore()
    assert host.read_sysctls() == before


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
    monkeypatch.setattr(sysctl, "read", lambda name: "" if name.endswith("invalid_rst") else read(name))
    obstacle = host.reconcile()
    assert obstacle is not None and obstacle.reason == f"the kernel lacks {IGNORE_RST}"


def test_only_new_connections_get_the_long_timeouts_and_older_ones_are_marked(host: Host) -> None:
    with namespace() as near, namespace() as far, socket_in(far) as listener:
        for container, cidr in ((near, "10.32.0.1/24"), (far, "10.32.0.2/24")):
            within(host.name, lambda: attach(container, [ip_interface(cidr)]))  # noqa: B023
        # Conntrack sees no acknowledgement of the client's data, and its marked packets are counted.
        rules = """table inet test {
            chain early { type filter hook prerouting priority -300; tcp sport 80 tcp flags == ack drop; }
            chain late { type filter hook forward priority 300; ct state established meta priority != 0 counter; }
        }"""
        run_with_input(*inside(host.name, "nft", "-f", "-"), stdin=rules)
        listener.bind(("", 80))
        listener.listen()

        def connect() -> socket.socket:
            client = socket_in(near)
            client.settimeout(60)
            client.connect(("10.32.0.2", 80))
            return client

        def send_unacknowledged(client: socket.socket) -> int:
            """Return the timeout of the connection's entry."""
            client.send(b"x")
            with listener.accept()[0] as server:
                assert server.recv(1)
                return read_timeouts(host.name)[client.getsockname()[1]]

        def count_marked() -> int:
            return int(re.findall(r"counter packets (\d+)", host.list_rules())[0])

        with connect() as older:
            host.set_sysctls(f"{TIMEOUT}established=50000")
            assert host.reconcile() is None
            with connect() as first:
                host.set_sysctls(f"{TIMEOUT}established=9000")
                assert host.reconcile() is None
                with connect() as second:
                    assert count_marked() == 0
                    assert send_unacknowledged(older) <= 300 and count_marked() > 0
                    # The listed rules can be loaded again, as administrators do to save them.
                    run_with_input(*inside(far, "nft", "--check", "-f", "-"), stdin=host.list_rules())
                    with within(host.name, Conntrack) as conntrack:
                        for entry in list(conntrack.list_entries()):
                            if entry.original.source_port == older.getsockname()[1]:
                                conntrack.delete_entry(entry)
                    assert "chain older" in host.list_rules() and host.reconcile() is None
                    assert "chain older" not in host.list_rules()
                    within(host.name, remove_rules)
                    assert 9000 < send_unacknowledged(first) <= 50000
                    assert 300 < send_unacknowledged(second) <= 9000
