"""Runs the network plugin with real IPAM, but without an engine or a kernel."""

import contextlib
import json
import logging

from tests.weave_py.hosts.docker.engine import FakeEndpoints, FakeNetworkStore
from tests.weave_py.router.containers.simulated_host import create_table
from tests.weave_py.shared.ipam.hub import Hub
from weave_py.hosts.docker.plugin import NetworkDriver
from weave_py.shared.ipam.inet6 import FamilyConfig
from weave_py.shared.ipam.ranges import Subnet

LOG = logging.getLogger("test")
NO_IPV6 = FamilyConfig.parse("", "").resolve_families(Subnet.parse("10.32.0.0/12"), None)


@contextlib.asynccontextmanager
async def plugin(ports=None, networks=None, families=NO_IPV6, **hooks):
    hub = Hub()
    ipam = await hub.start(1, "consensus=1", Subnet.parse("10.32.0.0/12"))
    made = NetworkDriver(
        create_table(ipam),
        ports or FakeEndpoints(),
        networks or FakeNetworkStore(),
        LOG,
        families=lambda: families,
        **hooks,
    )
    try:
        yield made, ipam
    finally:
        await made.stop()
        await ipam.stop()


async def call(made, name, **arguments):
    return await made.handle_call(name, json.dumps(arguments).encode())
