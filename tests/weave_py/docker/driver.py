"""Runs the network plugin with real IPAM, but without an engine or a kernel."""

import contextlib
import json
import logging

from tests.weave_py.docker.engine import Ports, Remembered
from tests.weave_py.ipam.hub import Hub
from weave_py.docker.plugin import Plugin
from weave_py.ipam.inet6 import FamiliesWish
from weave_py.ipam.ranges import Subnet

LOG = logging.getLogger("test")
NO_IPV6 = FamiliesWish.parse("", "").over(Subnet.parse("10.32.0.0/12"), None)


@contextlib.asynccontextmanager
async def plugin(ports=None, networks=None, families=NO_IPV6):
    hub = Hub()
    ipam = await hub.start(1, "consensus=1", Subnet.parse("10.32.0.0/12"))
    made = Plugin(ipam, ports or Ports(), networks or Remembered(), LOG, families=lambda: families)
    try:
        yield made, ipam
    finally:
        await made.stop()
        await ipam.stop()


async def call(made, name, **arguments):
    return await made.answer(name, json.dumps(arguments).encode())
