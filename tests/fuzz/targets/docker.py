"""Fuzz targets for Docker: the engine's calls to the plugin, its events and lists, and the marks of containers."""

import asyncio
import json
import logging
from collections.abc import Coroutine
from typing import Any
from unittest.mock import patch

from tests.fuzz.target import Target
from tests.vectors import ROOT as VECTORS
from tests.weave_py.hosts.docker.engine import FakeEndpoints, FakeNetworkStore, captured
from tests.weave_py.router.containers.simulated_host import create_table
from weave_py.hosts.docker.events import ContainerListDecoder, EventDecoder
from weave_py.hosts.docker.plugin import NetworkDriver
from weave_py.hosts.docker.requested_cidrs import LABEL, MAX_ADDRESSES, VARIABLE, MarkError, find_requested_addresses
from weave_py.hosts.docker.timing import TIMING
from weave_py.shared.ipam.inet6 import FamilyConfig
from weave_py.shared.ipam.interfaces import Cidr
from weave_py.shared.ipam.ranges import Subnet

_RANGE = Subnet.parse("10.32.0.0/12")
_FAMILIES = FamilyConfig.parse("fd12::/64", "").resolve_families(_RANGE, None)
_LOG = logging.Logger("fuzz")
_LOG.addHandler(logging.NullHandler())


class _Addresses:
    """Grants every request (`weave_py.shared.ipam.service.Ipam`). Identifiers must be fit for the state file."""

    universe = default_subnet = _RANGE
    parse_subnet = staticmethod(Subnet.parse)

    def owned(self) -> dict[str, Any]:
        return {}

    def find_holder(self, address: object) -> None:
        return None

    async def allocate(self, ident: str, subnet: Subnet, **options: object) -> Cidr:
        ident.encode()
        return Cidr(subnet.address(subnet.start + 1), subnet.prefix_len)

    async def claim(self, ident: str, cidr: Cidr, **options: object) -> None:
        ident.encode()


async def _call_directly(function: Any, *arguments: object, **options: object) -> object:
    return function(*arguments, **options)


async def _answer_calls(data: bytes) -> None:
    """Each line is a call's name, a space and its body."""
    addresses: Any = _Addresses()
    plugin = NetworkDriver(
        create_table(addresses), FakeEndpoints(), FakeNetworkStore(), _LOG, families=lambda: _FAMILIES
    )
    for line in data.split(b"\n"):
        name, _, body = line.partition(b" ")
        status, answer = await plugin.handle_call(name.decode("latin-1"), body, swarm=len(line) % 8 == 0)
        assert (status == 200) != ("Err" in answer)
        assert answer.get("Err", "").isprintable(), "an error is one line"
    await plugin.stop()


def _run(job: Coroutine[Any, Any, None]) -> None:
    """Without threads, and without waiting for the port of an address that was requested twice."""
    timing = TIMING._replace(pending_address=0)
    with patch("asyncio.to_thread", _call_directly), patch("weave_py.hosts.docker.allocation.TIMING", timing):
        asyncio.run(job)


def _decode_streams(data: bytes) -> None:
    """The result does not depend on how the stream is cut."""
    results = []
    for parts in ([data], [data[: len(data) // 3], data[len(data) // 3 :]]):
        events, listed = EventDecoder(), ContainerListDecoder()
        for part in parts:
            listed.feed(part)
        results.append(([event for part in parts for event in events.feed(part)], listed.identifiers))
    assert results[0] == results[1]


def _parse_marks(data: bytes) -> None:
    """Lines: the image's label, the container's label, the container's variables."""
    of_image, label, *variables = (*data.decode(errors="surrogateescape").split("\n"), "")
    image = {"Config": {"Labels": {LABEL: of_image}}}
    container = {"Config": {"Labels": {LABEL: label}, "Env": variables}}
    forms = find_requested_addresses(container, image, attach_all=False, warn=lambda text: None)
    assert len(forms) <= MAX_ADDRESSES and all(form.isascii() and form.isprintable() for form in forms)
    assert not find_requested_addresses(container, container, attach_all=False, warn=lambda text: None)


def _group_calls() -> list[bytes]:
    steps: dict[str, list[bytes]] = {}
    for each in captured("plugin-2.8-engine-28.5.json"):
        steps.setdefault(each.step, []).append(b"%b %b" % (each.call.encode(), each.body.strip()))
    return [b"\n".join(calls[:4]) for calls in steps.values()]


_MORE_CALLS = [
    b'IpamDriver.RequestPool {"Pool":"fd12::/64","V6":true}\n'
    b'IpamDriver.RequestAddress {"PoolID":"weave-fd12::/64-fd12::/64","Address":"fd12::a20:1"}\n'
    b'IpamDriver.ReleaseAddress {"PoolID":"weave-fd12::/64-fd12::/64","Address":"fd12::a20:1"}',
    b'IpamDriver.RequestAddress {"PoolID":"weavepool","Options":{"com.docker.network.endpoint.name":"\\ud800"}}',
    b'NetworkDriver.CreateNetwork {"Options":{"com.docker.network.driver.mtu":"1200","works.weave.multicast":""}}\n'
    b'NetworkDriver.CreateEndpoint {"Interface":{},"Options":{"com.docker.network.endpoint.sysctls":"a.accept_ra=1"}}\n'
    b'NetworkDriver.Join {"EndpointID":"a"}\nNetworkDriver.Join {"EndpointID":"b"}\n'
    b'NetworkDriver.DeleteEndpoint {"EndpointID":"a"}',
]
_EVENTS = next(iter(json.loads((VECTORS / "docker/events.json").read_text())["engines"].values()))

TARGETS = {
    "plugin": Target(lambda data: _run(_answer_calls(data)), (), _group_calls() + _MORE_CALLS),
    "events": Target(
        _decode_streams, (), [*(json.dumps(each).encode() + b"\n" for each in _EVENTS), b'[{"Id":"%064d"}]' % 1]
    ),
    "marks": Target(_parse_marks, (MarkError,), [f"none\nnet:default\n{VARIABLE}=10.32.0.7/12 net:default".encode()]),
}
