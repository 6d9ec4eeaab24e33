"""How long the tunnel's guard keeps a peer, with the kernel's sets and without a mesh."""

import asyncio
import errno
import logging
import threading
import time
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from lab.net import inside, run
from linux.nft.wire import NftError
from mesh.tcp_stream import TcpStream
from tests.namespaces import namespace, within
from weave_py.router.links.tunnel_guard import TunnelGuard
from weave_py.shared.runtime.timing import TIMING


def start_guard(served: set[str], direct: set[str]) -> tuple[TunnelGuard, SimpleNamespace]:
    router = SimpleNamespace(config=SimpleNamespace(port=6783), connections={}, all_connections=list)
    datapaths = SimpleNamespace(
        has_fastdp=True, has_per_peer_devices=False, list_vxlan_ports=lambda: {7001}, list_vxlan_hosts=lambda: served
    )
    guard = TunnelGuard(router, datapaths, lambda: direct, object, logging.getLogger("test"))
    asyncio.run(guard.start())
    return guard, router


@pytest.mark.parametrize(("local", "peer"), [("192.0.2.1", "192.0.2.2"), ("fd99::1", "fd99::2")])
@pytest.mark.parametrize("reason", ["served", "direct"])
def test_peer_is_guarded_across_a_restart_until_nothing_has_needed_it_for_a_while(
    local: str, peer: str, reason: str
) -> None:
    connection = SimpleNamespace(
        local=(local, 50000), remote=(peer, 7000), outbound=True, punched=False, features=None, active=False,
        encrypted_overlay=False, wire=None,
    )  # fmt: skip
    hosts = {"served": set(), "direct": set(), reason: {peer}}
    with namespace() as host:

        def list_guarded_ports() -> list[int]:
            listed = run(*inside(host, "nft", "list set inet weave", "peer_ports6" if ":" in peer else "peer_ports"))
            return [port for port in (7000, 7001) if f"{peer} . {port}" in listed]

        first, router = within(host, lambda: start_guard(**hosts))
        router.on_peer_may_accept(connection)
        asyncio.run(first.stop())
        saved = run(*inside(host, "nft", "list ruleset"))
        run(*inside(host, "nft", "-f", "-"), stdin=f"flush ruleset\n{saved}")
        second, _ = within(host, lambda: start_guard(**hosts))
        assert list_guarded_ports() == [7000, 7001]
        later = time.monotonic() + TIMING.tunnel_guard_linger
        second.update_elements(later).result()
        assert list_guarded_ports() == [7001]
        hosts[reason].clear()
        second.update_elements(later + TIMING.tunnel_guard_linger - 1).result()
        assert list_guarded_ports() == [7001]
        second.update_elements(later + TIMING.tunnel_guard_linger + 1).result()
        assert peer not in run(*inside(host, "nft", "list ruleset")) and not second.list_failures()
        asyncio.run(second.stop())


def test_link_outlives_its_connection_until_the_peer_connects_to_another_address() -> None:
    peer, former, current = "192.0.2.2", "192.0.2.1", "198.51.100.1"

    def connect(local: str) -> SimpleNamespace:
        return SimpleNamespace(
            local=(local, 6783), remote=(peer, 50000), outbound=False, punched=False, active=True,
            features=SimpleNamespace(raw={}), encrypted_overlay=True, wire=None,
        )  # fmt: skip

    with namespace() as host:

        def list_accepting_addresses() -> list[str]:
            listed = run(*inside(host, "nft", "list set inet weave peer_links"))
            return [local for local in (former, current) if f"{peer} . {local} . 6784" in listed]

        guard, router = within(host, lambda: start_guard(served={peer}, direct={peer}))
        router.on_peer_may_accept(connect(former))
        moved_at = time.monotonic() + 10 * TIMING.tunnel_guard_linger
        guard.update_elements(moved_at).result()
        assert list_accepting_addresses() == [former]
        router.all_connections = lambda: [connect(current)]
        guard.update_elements(moved_at + 1).result()
        assert list_accepting_addresses() == [former, current]
        guard.update_elements(moved_at + TIMING.tunnel_guard_linger / 2).result()
        assert list_accepting_addresses() == [current]
        asyncio.run(guard.stop())


async def test_features_wait_for_elements_that_the_kernel_is_slow_to_take(monkeypatch) -> None:
    hang_ended, transport = threading.Event(), Mock(is_closing=lambda: False)
    monkeypatch.setattr("weave_py.router.links.tunnel_guard.NftSession", Mock())
    monkeypatch.setattr(
        "weave_py.router.bridge.firewall.tunnel_guard.change_elements", lambda *_, **__: hang_ended.wait()
    )
    router = SimpleNamespace(config=SimpleNamespace(port=6783), connections={})
    datapaths = SimpleNamespace(has_fastdp=True, has_per_peer_devices=False, list_vxlan_ports=set)
    guard = TunnelGuard(router, datapaths, set, object, logging.getLogger("test"))
    stream = TcpStream(Mock(), 1)
    stream._transport = transport
    connection = Mock(remote=("192.0.2.2", 6783), punched=False, features=None, active=False, wire=stream)
    try:
        router.on_peer_may_accept(connection)
        stream.send(b"features")
        stream.flush()
        transport.write.assert_not_called()
    finally:
        hang_ended.set()
    await guard.stop()
    transport.write.assert_called_once_with(b"features")


def test_interrupted_read_is_no_failure_and_missing_elements_are_still_restored(monkeypatch) -> None:
    def update_while_busy() -> None:
        guard, _ = start_guard(set(), set())
        run("nft", "flush ruleset")
        monkeypatch.setattr(
            "weave_py.router.bridge.firewall.tunnel_guard.read_elements", Mock(side_effect=NftError("", errno.EINTR))
        )
        guard.update_elements(0).result()
        asyncio.run(guard.stop())
        assert not guard.list_failures()

    with namespace() as host:
        within(host, update_while_busy)
        assert "vxlan-7001" in run(*inside(host, "nft", "list ruleset"))
