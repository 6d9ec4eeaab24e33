"""Hairpin mode does not cut off what is behind a container's own bridge."""

import json
import logging
from pathlib import Path
from typing import Any

from lab.net import run
from lab.router import wait_until
from lab.traffic import ping
from tests.clusters import cluster
from tests.namespaces import namespace, within
from tests.weave_py.router.containers.simulated_host import create_table
from weave_py.hosts.docker.component import StoredNetworks
from weave_py.hosts.docker.endpoint import KernelEndpoints
from weave_py.hosts.docker.plugin import NetworkDriver
from weave_py.router.bridge.device import ensure_bridge
from weave_py.router.bridge.ports.docker_port import derive_port_name
from weave_py.shared.store.store import Store


def hairpin_modes(host: str) -> dict[str, bool]:
    """The hairpin mode of each container's port."""
    ports = json.loads(run("ip", "-n", host, "-d", "-j", "link", "show", "master", "weave"))
    ours = (port for port in ports if port["ifname"].startswith(("vethwepl", "vethwl")))
    return {port["ifname"]: port["linkinfo"]["info_slave_data"]["hairpin"] for port in ours}


def test_nested_container_reaches_the_mesh_and_other_ports_keep_hairpin_mode() -> None:
    with cluster() as testbed:
        router = testbed.start(1, [])
        testbed.attach(1, "ip:10.32.0.1/12", container=1)
        outer, nested = testbed.attach(1, "ip:10.32.0.2/12", container=2).namespace, testbed.underlay.container(3)
        for command in (
            "link add br0 up type bridge",
            f"link add inner up master br0 type veth peer name eth0 netns {nested}",
            "link set ethwe master br0",
        ):
            run("ip", "-n", outer, *command.split())
        run("ip", "-n", nested, "addr", "add", "10.32.0.3/12", "dev", "eth0")
        run("ip", "-n", nested, "link", "set", "eth0", "up")
        modes = lambda: sorted(hairpin_modes(router.host.namespace).values())  # noqa: E731
        wait_until("one port leaves hairpin mode", lambda: modes() == [False, True], 40)
        wait_until("the nested container is answered", lambda: ping(nested, "10.32.0.1"), 20)


async def test_docker_network_without_hairpin_mode(tmp_path: Path) -> None:
    class Endpoints(KernelEndpoints):
        def create(self, *arguments: Any) -> str:  # type: ignore[override]
            return within(host, lambda: KernelEndpoints.create(self, *arguments))

        def bridge_mtu(self) -> int:
            return 1400

    store = Store(str(tmp_path / "weave"))
    no_engine: Any = None
    plugin = NetworkDriver(
        create_table(), Endpoints("weave"), StoredNetworks(store, no_engine), logging.getLogger("plugin")
    )
    with namespace() as host:
        within(host, lambda: ensure_bridge("weave", "0a:00:00:00:00:01", 1400))
        for name, options in (("plain", {}), ("nested", {"works.weave.hairpin": "false"})):
            for verb, given in (("CreateNetwork", options), ("CreateEndpoint", {})):
                call = json.dumps({"NetworkID": name, "EndpointID": name, "Options": given, "Interface": {}}).encode()
                assert (await plugin.handle_call(f"NetworkDriver.{verb}", call))[0] == 200
        assert hairpin_modes(host) == {derive_port_name("plain"): True, derive_port_name("nested"): False}
    store.close()
