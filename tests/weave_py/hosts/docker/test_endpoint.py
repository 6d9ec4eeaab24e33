"""A Docker endpoint's interfaces in real network namespaces, moved as the engine does it."""

import asyncio
import logging
from functools import partial
from ipaddress import ip_interface
from types import SimpleNamespace

import pytest

from linux.errors import HostError
from tests.namespaces import namespace, run, within
from tests.weave_py.router.bridge.views import setting
from weave_py.hosts.docker import component as docker
from weave_py.hosts.docker import endpoint as endpoint_module
from weave_py.hosts.docker.endpoint import KernelEndpoints
from weave_py.hosts.docker.engine import EngineError, ObjectNotFoundError
from weave_py.router.bridge.device import ensure_bridge
from weave_py.router.bridge.ports import discovery
from weave_py.router.bridge.ports.attach import attach
from weave_py.router.bridge.ports.docker_port import derive_guest_name, derive_port_name

ENDPOINT = "0123456789abcdef"


def test_address_that_a_container_has_added_or_bridged_is_found():
    with namespace() as host, namespace() as container:
        within(host, lambda: ensure_bridge("weave", "0a:00:00:00:00:01", 1400))
        endpoints, guest = KernelEndpoints("weave"), derive_guest_name(ENDPOINT)
        within(host, lambda: endpoints.create("network", ENDPOINT, "10.32.0.5/12", ""))
        run("ip", "-n", host, "link", "set", guest, "netns", container)
        run("ip", "-n", container, "address", "add", "10.32.0.6/12", "dev", guest)
        assert within(host, lambda: endpoints.find_port("10.32.0.6", search_all=True)) == derive_port_name(ENDPOINT)

        made = within(host, lambda: attach(container, [ip_interface("10.32.0.7/12")]))
        for command in ("link add br0 type bridge", "link set ethwe master br0", "address add 10.32.0.8/12 dev br0"):
            run("ip", "-n", container, *command.split())
        assert within(host, lambda: endpoints.find_port("10.32.0.8")) == made.host_interface
        run("ip", "-n", container, "address", "add", "fd12::a20:9/108", "dev", "ethwe")
        assert within(host, lambda: endpoints.find_port("10.32.0.9")) == made.host_interface


def test_port_of_an_address_is_found_by_alias_or_peer(tmp_path):
    with namespace() as host, namespace() as container, namespace() as attached:
        within(host, lambda: ensure_bridge("weave", "0a:00:00:00:00:01", 1400))
        # Without the host's processes: a search through their namespaces would fail.
        endpoints = KernelEndpoints("weave", str(tmp_path / "proc"))
        within(host, lambda: endpoints.create("network", ENDPOINT, "10.32.0.5/12", ""))
        run("ip", "-n", host, "link", "set", derive_guest_name(ENDPOINT), "netns", container)
        assert within(host, lambda: endpoints.find_port("10.32.0.5")) == derive_port_name(ENDPOINT)
        assert within(host, lambda: endpoints.find_port("10.32.0.6")) is None
        run("ip", "-n", host, "address", "add", "10.32.0.77/12", "dev", "weave")
        assert within(host, lambda: endpoints.find_port("10.32.0.77")) == "weave"

        made = within(host, lambda: attach(attached, [ip_interface("10.32.0.6/12")]))
        assert within(host, lambda: KernelEndpoints("weave").find_port("10.32.0.6")) == made.host_interface
        within(host, lambda: endpoints.delete(ENDPOINT))
        assert within(host, lambda: KernelEndpoints("weave").find_port("10.32.0.5")) is None


@pytest.mark.parametrize("is_mount_visible", [True, False])
def test_interface_is_configured_once_the_engine_has_moved_it(tmp_path, is_mount_visible):
    (mount_point := tmp_path / "sandbox").touch()
    with namespace() as host, namespace() as container:
        within(host, lambda: ensure_bridge("weave", "0a:00:00:00:00:01", 1400))
        endpoints = KernelEndpoints("weave")

        def settled(sandbox=f"/run/netns/{container}" if is_mount_visible else str(mount_point)):
            return within(host, lambda: endpoints.configure_sandbox(ENDPOINT, sandbox))

        within(host, lambda: endpoints.create("network", ENDPOINT, "10.32.0.5/12", ""))
        assert not settled("/run/netns/none")
        assert not settled()
        guest = derive_guest_name(ENDPOINT)
        run("ip", "-n", host, "link", "set", guest, "netns", container)
        assert not settled()
        run("ip", "-n", container, "link", "set", guest, "name", "ethwe0")
        run("ip", "-n", container, "addr", "add", "10.32.0.5/12", "dev", "ethwe0")
        assert not settled()
        run("ip", "-n", container, "link", "set", "ethwe0", "up")
        assert settled()
        assert setting(container, "ipv4/neigh/ethwe0/base_reachable_time_ms") == "5000"
        within(host, lambda: endpoints.delete(ENDPOINT))
        assert settled() and settled("/run/netns/none")


def test_only_abandoned_pairs_are_removed():
    with namespace() as host, namespace() as container:
        within(host, lambda: ensure_bridge("weave", "0a:00:00:00:00:01", 1400))
        before, now = KernelEndpoints("weave"), KernelEndpoints("weave")
        for number, name in enumerate(("running", "ended", "asked"), 1):
            within(host, lambda name=name, number=number: before.create("network", name, f"10.32.0.{number}/12", ""))
        run("ip", "-n", host, "link", "set", derive_guest_name("running"), "netns", container)
        within(host, lambda: now.create("network", "starting", "10.32.0.4/12", ""))

        assert within(host, lambda: now.find_port("10.32.0.3")) is None
        assert within(host, lambda: now.remove_abandoned(now.find_detached())) == [derive_port_name("ended")]
        holders = [within(host, lambda number=number: now.find_port(f"10.32.0.{number}")) for number in (1, 2, 4)]
        assert holders == [derive_port_name("running"), None, derive_port_name("starting")]


def test_pair_of_a_starting_container_keeps_its_address_at_any_age(monkeypatch):
    monkeypatch.setattr(endpoint_module, "TIMING", endpoint_module.TIMING._replace(abandon_after=0))
    endpoints = KernelEndpoints("weave")
    with namespace() as host:
        run("ip", "-n", host, "link", "add", "weave", "type", "bridge")
        within(host, lambda: endpoints.create("network", "slow", "10.32.0.2/12", ""))
        assert within(host, lambda: endpoints.find_port("10.32.0.2")) == derive_port_name("slow")
        assert within(host, discovery.list_endpoints) == [("network", "slow", "10.32.0.2/12")]


def test_only_pairs_that_the_engine_does_not_list_are_removed(monkeypatch):
    async def inspect_network(network):
        if network == "removed":
            raise ObjectNotFoundError(network)
        rounds.append(network)
        if len(rounds) > 2:
            raise EngineError("the test ends after a round")
        return {"Containers": {"ep-slow": {"EndpointID": "slow"}}}

    monkeypatch.setattr(docker, "TIMING", docker.TIMING._replace(docker_port_grace=0))
    rounds, plugin = [], SimpleNamespace(_endpoints=KernelEndpoints("weave"), _log=logging.getLogger("test"))
    with namespace() as host:
        run("ip", "-n", host, "link", "add", "weave", "type", "bridge")
        for network, name in (("network", "slow"), ("network", "ended"), ("removed", "other")):
            within(host, partial(KernelEndpoints("weave").create, network, name, "10.32.0.2/12", ""))
        job = docker.DockerPlugin._remove_abandoned_ports(plugin, SimpleNamespace(inspect_network=inspect_network))
        with pytest.raises(EngineError):
            within(host, lambda: asyncio.run(job))
        assert list(within(host, plugin._endpoints.find_detached)) == [derive_port_name("slow")]


def test_endpoint_with_the_same_port_name_leaves_the_first_one_alone():
    first, second = (f"012345678{digit * 55}" for digit in "ab")
    endpoints = KernelEndpoints("weave")
    with namespace() as host:
        run("ip", "-n", host, "link", "add", "weave", "type", "bridge")
        within(host, lambda: endpoints.create("net", first, "10.32.0.2/12", ""))
        with pytest.raises(HostError, match="belongs to another container"):
            within(host, lambda: endpoints.create("net", second, "10.32.0.3/12", ""))
        within(host, lambda: endpoints.delete(second))
        assert first in run("ip", "-n", host, "link", "show", "vethwl012345678")
