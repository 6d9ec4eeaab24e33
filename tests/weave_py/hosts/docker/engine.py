"""Captured calls of a Docker engine to its plugin, and fakes for the kernel and the state file."""

import json
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Any

from tests.vectors import ROOT
from weave_py.hosts.docker.options import NetworkOptions
from weave_py.router.bridge.ports.docker_port import DockerPort


@dataclass
class Exchange:
    """One call: its name, its body, and the status and document that the captured plugin answered."""

    step: str
    call: str
    body: bytes
    status: int
    answer: dict[str, Any]


def captured(file: str) -> Iterator[Exchange]:
    """The calls on the socket `weavemesh` of a capture with Weave Net 2.8, in their order."""
    for step in json.loads((ROOT / "docker" / file).read_text())["steps"]:
        for exchange in step["exchanges"]:
            if exchange["socket"] == "weavemesh.sock":
                request, response = exchange["request"], exchange["response"]
                call = request["line"].split()[1].removeprefix("/")
                status = int(response["line"].split()[1])
                yield Exchange(step["name"], call, request["body"].encode(), status, json.loads(response["body"]))


@dataclass
class FakeEndpoints:
    """Endpoints in memory (`weave_py.hosts.docker.endpoint.KernelEndpoints`)."""

    made: dict[str, str] = field(default_factory=dict)
    macs: dict[str, str] = field(default_factory=dict)
    # Endpoints that the engine has not moved yet, and how often each was polled.
    unmoved: set[str] = field(default_factory=set)
    attempts: Counter[str] = field(default_factory=Counter)
    # The endpoints with the multicast route, by sandbox.
    routes: dict[str, str] = field(default_factory=dict)
    # The ports by the addresses that containers have added themselves.
    floating: dict[str, str] = field(default_factory=dict)

    def create(
        self, network: str, endpoint: str, cidr: str, mac: str, hairpin: bool = True, mtu: int = 0, ipv6: str = ""
    ) -> str:
        self.made[endpoint] = cidr
        self.macs[endpoint] = mac or "2a:00:00:00:00:01"
        return self.macs[endpoint]

    def delete(self, endpoint: str) -> None:
        self.made.pop(endpoint, None)

    def configure_sandbox(self, endpoint: str, sandbox: str) -> bool:
        self.attempts[endpoint] += 1
        return endpoint not in self.unmoved

    def bridge_mtu(self) -> int:
        return 1376

    def has_multicast_route(self, sandbox: str) -> bool:
        return sandbox in self.routes

    def add_multicast_route(self, endpoint: str) -> None:
        pass

    def list_siblings(self, endpoint: str) -> list[DockerPort]:
        return []

    def find_port(self, address: str, *, search_all: bool = False) -> str | None:
        if search_all and address in self.floating:
            return self.floating[address]
        return next((f"vethwl{name[:9]}" for name, cidr in self.made.items() if cidr.startswith(f"{address}/")), None)


@dataclass
class FakeNetworkStore:
    """Networks in memory (`weave_py.hosts.docker.interfaces.NetworkStore`)."""

    known: dict[str, NetworkOptions] = field(default_factory=dict)

    async def load_options(self, network: str) -> NetworkOptions:
        return self.known.get(network, NetworkOptions())

    async def store_options(self, network: str, options: NetworkOptions) -> None:
        self.known[network] = options

    async def delete_options(self, network: str) -> None:
        self.known.pop(network, None)


class FakeFlags(dict[str, str]):
    """Flags in memory (`weave_py.hosts.docker.interfaces.FlagStore`)."""

    flag = dict.get
    set_flag = dict.__setitem__
