"""What the router creates on its host, with the kernel's data path and without."""

import asyncio
import logging
import os
import resource
from collections.abc import Callable
from functools import partial
from unittest.mock import Mock

import pytest

from fastdp.inherited import InheritedPrograms
from fastdp.ipsec import find_esp_problem
from fastdp.kernel import KernelError
from fastdp.maps import KEY, ProgramConfig
from fastdp.maps import pack_host as packed
from fastdp.per_peer import netlink as peer_vxlan
from linux.errors import HostError
from linux.netlink.links import list_links
from mesh.base.names import PeerName
from tests.namespaces import namespace, run, within
from weave_py.router.bridge.tap import lock_host
from weave_py.router.links.datapaths import setup as host_datapath
from weave_py.router.links.datapaths.inherited import retire_datapath
from weave_py.router.links.datapaths.setup import HostDatapath, preload_programs, prepare_host_datapath
from weave_py.shared.config.settings import Settings

LOG = logging.getLogger("test.ports")
NAME = PeerName(0x020000000001)


def settings(*flags: str, password: str = "") -> Settings:
    return Settings(flags, {"WEAVE_PASSWORD": password} if password else {})


def set_up(*flags: str, password: str = "") -> tuple[HostDatapath, str]:
    """Return what `prepare` has set up in a new namespace, and its list of links."""
    with namespace() as host:
        result = within(
            host, lambda: prepare_host_datapath(settings(*flags, password=password), NAME, lock_host(), LOG)
        )
        links = run("ip", "-n", host, "-d", "link")
        os.close(result.tap)
        if result.kernel is not None:
            result.kernel.close()
        return result, links


def test_default_setup_attaches_programs_to_an_isolated_flooding_vxlan_port() -> None:
    result, links = set_up()
    assert result.kernel is not None and result.mtu == 1376
    assert "vxlan-6784" in links and "dstport 6784" in links and "vethwe-ctl" in links
    port = links[links.index("vxlan-6784") :]
    assert "isolated on" in port and "flood on" in port
    assert "flood off mcast_flood" not in port[: port.index("isolated on")]


def test_preloaded_programs_do_not_replace_the_maps_of_an_earlier_router():
    with namespace() as netns:
        for earlier in (None, 0x123):
            programs = within(netns, lambda: preload_programs(settings()))
            tap = within(netns, lock_host)
            result = within(netns, partial(prepare_host_datapath, settings(), NAME, tap, LOG, programs))
            assert programs is not None and result.previous_short_id == earlier
            assert (result.kernel.loaded is programs) == (earlier is None)
            result.kernel.maps["config"].set(KEY.pack(0), ProgramConfig(0x123, 0, 1, 2, 3).pack())
            result.kernel.close()
            os.close(result.tap)


@pytest.mark.parametrize("encrypted_before", [False, True])
def test_inherited_fastdp_forwards_until_sleeve_is_up(encrypted_before: bool) -> None:
    """The short id is inherited too. With encryption nothing is, since frames would leave as cleartext."""
    with namespace() as netns:
        first = within(netns, lambda: prepare_host_datapath(settings(), NAME, lock_host(), LOG))
        assert first.kernel is not None and first.inherited is None
        first.kernel.maps["config"].set(KEY.pack(0), ProgramConfig(0x123, 0, 1, 2, 3).pack())
        first.kernel.maps["sources"].set(packed("10.0.0.2"), KEY.pack(1))
        first.kernel.close()
        os.close(first.tap)
        second = within(netns, lambda: prepare_host_datapath(settings("--no-fastdp"), NAME, lock_host(), LOG))
        os.close(second.tap)
        assert (
            second.inherited == InheritedPrograms(0x123, frozenset({"10.0.0.2"})) and second.previous_short_id == 0x123
        )
        assert "vxlan-6784" in run("ip", "-n", netns, "link")
        if encrypted_before:
            run("ip", "netns", "exec", netns, "nft", "add table inet weave_esp")
        flags = settings("--no-fastdp", password="" if encrypted_before else "secret")
        third = within(netns, lambda: prepare_host_datapath(flags, NAME, lock_host(), LOG))
        os.close(third.tap)
        assert third.inherited is None and third.previous_short_id is None
        assert "vxlan-6784" not in run("ip", "-n", netns, "link")


def start_and_stop(host: str, port: int, *peer_ports: int) -> dict[str, int]:
    """Return the index of each VXLAN device that a router with this port leaves."""
    result = within(host, lambda: prepare_host_datapath(settings(f"--port={port}"), NAME, lock_host(), LOG))
    assert result.kernel is not None
    for peer_port in peer_ports:
        within(host, partial(result.kernel.ensure_device, peer_port + 1))
    result.kernel.close()
    os.close(result.tap)
    return {link.name: link.index for link in within(host, list_links) if link.kind == "vxlan"}


@pytest.mark.parametrize(("port", "peer_ports"), [(7000, ()), (6784, (6784,))])
def test_devices_of_a_previous_port_are_removed(port: int, peer_ports: tuple[int, ...]) -> None:
    with namespace() as host:
        start_and_stop(host, 6783, *peer_ports)
        assert list(start_and_stop(host, port)) == [f"vxlan-{port + 1}"]


def test_device_that_an_earlier_release_has_orphaned_is_removed(monkeypatch: pytest.MonkeyPatch) -> None:
    with namespace() as host:
        start_and_stop(host, 6783)
        with monkeypatch.context() as earlier:
            earlier.setattr(host_datapath, "remove_devices", lambda bridge: None)
            earlier.setattr(host_datapath, "list_bridge_ports", lambda bridge: [])
            assert len(start_and_stop(host, 7000)) == 2
        assert list(start_and_stop(host, 7000)) == ["vxlan-7001"]


def test_device_for_a_peers_port_survives_a_restart() -> None:
    with namespace() as host:
        devices = start_and_stop(host, 6783, 7000)
        assert len(devices) == 2 and start_and_stop(host, 6783) == devices


async def test_inherited_fastdp_is_removed_when_sleeve_reaches_its_hosts() -> None:
    reached, removed = {"10.0.0.2"}, asyncio.Event()
    remove = partial(asyncio.get_running_loop().call_soon_threadsafe, removed.set)
    task = asyncio.create_task(retire_datapath({"10.0.0.2", "10.0.0.3"}, lambda: reached, remove, LOG, timeout_s=1000))
    await asyncio.sleep(0.5)
    assert not removed.is_set()
    reached.add("10.0.0.3")
    await asyncio.wait_for(task, 60)
    await asyncio.wait_for(removed.wait(), 60)
    removed.clear()
    await retire_datapath({"10.0.0.4"}, lambda: reached, remove, LOG, timeout_s=0.1)
    await asyncio.wait_for(removed.wait(), 60)


def test_programs_load_under_a_small_memlock_limit() -> None:
    """Linux 5.10 counts the programs' maps by it, and 64 KiB are what a shell has."""
    usual = resource.getrlimit(resource.RLIMIT_MEMLOCK)
    resource.setrlimit(resource.RLIMIT_MEMLOCK, (64 << 10, usual[1]))
    try:
        result, _ = set_up()
        assert result.kernel is not None
        assert resource.getrlimit(resource.RLIMIT_MEMLOCK)[0] != 64 << 10
    finally:
        resource.setrlimit(resource.RLIMIT_MEMLOCK, usual)


@pytest.mark.parametrize(
    ("flags", "password", "fast"),
    [
        (("--no-fastdp",), "", False),
        ((), "secret", not find_esp_problem()),
        (("--trusted-subnets", "10.0.0.0/8"), "secret", True),
        (("--mtu", "8950"), "", True),
    ],
    ids=["turned off", "all encrypted", "some in clear", "another MTU"],
)
def test_flags_and_password_decide_on_fastdp_and_the_mtu(flags: tuple[str, ...], password: str, fast: bool) -> None:
    result, links = set_up(*flags, password=password)
    assert (result.kernel is not None) == ("--no-fastdp" not in flags) == ("vxlan-6784" in links)
    assert (result.kernel is not None and not result.fastdp_problem) == fast
    assert result.mtu == (8950 if "8950" in flags else 1376 if fast else 65521)


def test_kernel_without_ebpf_falls_back_to_per_peer_vxlan_and_then_sleeve(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    def refuse(device: Callable[..., int], port: int, *rest: object) -> None:
        device(port, None)
        raise KernelError("no BPF: Operation not permitted")

    def refuse_devices(*arguments: object) -> None:
        raise HostError("unable to make vxlan-p: Operation not supported")

    monkeypatch.setattr(host_datapath, "AttachedPrograms", refuse)
    with caplog.at_level("WARNING"):
        result, links = set_up()
    assert result.kernel is None and result.devices is not None and result.mtu == 1376
    assert "vxlan" not in links and "vethwe-ctl" not in links, "the first peer's device is made when it connects"
    assert "with a device for each: no BPF: Operation not permitted" in caplog.text
    caplog.clear()
    monkeypatch.setattr(peer_vxlan, "create_device", refuse_devices)
    with caplog.at_level("WARNING"):
        result, links = set_up()
    assert result.kernel is None and result.devices is None and result.mtu == 65521
    assert "vxlan" not in links and "vethwe-ctl" not in links and "mtu 65521" in links
    assert "frames are carried over sleeve only: no BPF: Operation not permitted; unable to make" in caplog.text


def test_weave_nets_vxlan_device_is_removed_for_per_peer_vxlan(monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(*rest: object) -> None:
        raise KernelError("no BPF: Operation not permitted")

    monkeypatch.setattr(host_datapath, "AttachedPrograms", refuse)
    with namespace() as host:
        run("ip", "-n", host, "link", "add", "vxlan-6784", "type", "vxlan", "external", "dstport", "6784")
        run("ip", "-n", host, "link", "set", "vxlan-6784", "up")
        result = within(host, lambda: prepare_host_datapath(settings(), NAME, lock_host(), LOG))
        assert result.devices is not None and "vxlan-6784" not in run("ip", "-n", host, "link")
        os.close(result.tap)


def test_weave_nets_vxlan_device_is_replaced_by_a_bridge_port() -> None:
    """What a 2.8 router leaves: a device of that name which is no port of the bridge."""
    with namespace() as host:
        run("ip", "-n", host, "link", "add", "vxlan-6784", "type", "vxlan", "external", "dstport", "6784")
        run("ip", "-n", host, "link", "set", "vxlan-6784", "up")
        before = run("ip", "-n", host, "-o", "link", "show", "vxlan-6784").partition(":")[0]
        result = within(host, lambda: prepare_host_datapath(settings(), NAME, lock_host(), LOG))
        assert result.kernel is not None
        after = run("ip", "-n", host, "-o", "link", "show", "vxlan-6784")
        assert after.partition(":")[0] != before and "master weave" in after
        os.close(result.tap)
        result.kernel.close()


@pytest.mark.skipif(not find_esp_problem(), reason="this kernel has ESP: nothing is refused for want of it")
def test_encrypted_mesh_without_esp_logs_why_it_uses_sleeve(caplog: pytest.LogCaptureFixture) -> None:
    with caplog.at_level("WARNING"):
        result, _ = set_up(password="secret")
    assert "frames are carried over sleeve only: encrypted without ESP: " in caplog.text
    assert result.problem == f"encrypted without ESP: {find_esp_problem()}", "each probe gives the same text"


@pytest.mark.parametrize("mode", ["on", "auto", "off"])
def test_kernel_without_esp_runs_programs_only_for_the_flow_cache(mode: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("fastdp.ipsec.find_esp_problem", lambda: "no module")
    result, _ = set_up(f"--flow-cache={mode}", "--password-optional", password="secret")
    assert (result.mtu, result.fastdp_problem) == (65521, "encrypted without ESP: no module")
    assert (result.kernel is None) == (mode == "off")
    assert result.kernel is None or not result.encryption.is_trusted("10.0.0.2")


@pytest.mark.parametrize("lacks", ["ESP", "eBPF"])
def test_router_that_cannot_use_esp_removes_the_previous_routers_rules(
    lacks: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("fastdp.ipsec.find_esp_problem", lambda: "no module" if lacks == "ESP" else "")
    if lacks == "eBPF":
        monkeypatch.setattr(host_datapath, "AttachedPrograms", Mock(side_effect=KernelError("no BPF")))
    with namespace() as host:
        run("ip", "netns", "exec", host, "nft", "add table inet weave_esp")
        result = within(host, lambda: prepare_host_datapath(settings(password="secret"), NAME, lock_host(), LOG))
        os.close(result.tap)
        if result.kernel is not None:
            result.kernel.close()
        assert "weave_esp" not in run("ip", "netns", "exec", host, "nft", "list tables")


@pytest.mark.parametrize(("underlay_mtu", "advice"), [(1280, "needs --mtu 1230"), (576, "with any --mtu")])
def test_small_underlay_gets_no_advice_that_the_flag_would_refuse(
    underlay_mtu: int, advice: str, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(host_datapath, "find_underlays", lambda peers: [Mock(mtu=underlay_mtu, v6=False)])
    with caplog.at_level("WARNING"):
        set_up("--mtu", "auto")
    assert advice in caplog.text
