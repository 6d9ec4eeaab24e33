"""A host that did not change is not read again."""

from pathlib import Path

import pytest

from tests.namespaces import namespace, run, within
from tests.weave_py.bridge.iptables import NATIVE, iptables, works
from weave_py.bridge.firewall import forward_chain
from weave_py.bridge.host_changes import HostChanges

NFT = ("ip", "netns", "exec")


def test_every_change_is_reported_once() -> None:
    with namespace() as host:
        works(host, NATIVE)
        changes = within(host, lambda: HostChanges(routes=True))
        try:
            assert within(host, changes.poll_changes), "the first poll must report a change"
            assert not within(host, changes.poll_changes)
            for command in (
                "ip link add left type bridge",
                "ip addr add 10.1.1.1/24 dev left",
                "ip -6 addr add fd00::1/64 dev left",
                # `left` stays down: setting it up causes late notifications (link watcher, link-local address, DAD).
                "ip link set left mtu 1400",
                "ip route add 10.2.0.0/16 dev lo",
                "ip rule add to 10.3.0.0/16 lookup 7",
                "nft add table inet other",
                "nft add chain inet other c",
                "nft flush ruleset",
                "ip link del left",
            ):
                run(*NFT, host, *command.split())
                assert within(host, changes.poll_changes), command
                assert not within(host, changes.poll_changes), command
            iptables(host, NATIVE, "-P", "FORWARD", "DROP")
            assert within(host, changes.poll_changes)
        finally:
            changes.close()


def test_legacy_rules_may_always_have_changed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The kernel has neither notifications nor a generation ID for them."""
    names = tmp_path / "ip_tables_names"
    names.write_text("filter\n")
    monkeypatch.setattr(forward_chain, "LEGACY_TABLES", names)
    with namespace() as host:
        changes = within(host, HostChanges)
        try:
            assert [within(host, changes.poll_changes) for _ in range(3)] == [True] * 3
        finally:
            changes.close()
