"""`weave-npc` for access rules: the policy controller, with the router in place of an API server.

    python -m weave_py.hosts.access.npc BRIDGE PEER_NAME

Each line of its input is a request in JSON, and gets a line in response:

    {"addresses": {...}, "rules": ..., "hosts": {...}, "routed": [...]}  ->  {"committed": true, "fault": ""}
    {"ask": "drops"}                                                     ->  [[source, destination, port, time], ...]

The first request has everything. Later ones have the changed addresses, and the other keys only after a change. It ends
with its input, and the rules stay.
"""

import asyncio
import contextlib
import json
import logging
import socket
import sys
from dataclasses import replace
from ipaddress import ip_address
from pathlib import Path
from typing import Any

import uvloop

from linux.privileges import CAP_NET_ADMIN, limit_capabilities
from mesh.base.names import PeerName
from weave_py.hosts.access.addresses import decode_owner
from weave_py.hosts.access.rules import PING, parse_rules
from weave_py.hosts.access.section import Version
from weave_py.hosts.access.survey import Drop
from weave_py.hosts.access.translation import Translator
from weave_py.policy.compiler.base_chains import Options
from weave_py.policy.compiler.plan import Hook
from weave_py.policy.controller import Controller
from weave_py.policy.kernel import ports
from weave_py.policy.kernel.drops import DroppedConnection
from weave_py.policy.kernel.table import PolicyTable
from weave_py.policy.kinds import KINDS
from weave_py.policy.model.objects import Node, PodAddresses, PodKey
from weave_py.policy.model.verdict import ICMP, ICMP6
from weave_py.policy.node import NodeMonitor

_MAX_LINE_BYTES = 64 << 20
# These fit into an answer of `survey`.
_MAX_DROPS = 100


class _RouterNetwork:
    """The controller's `ForeignNetwork`. It has nothing to find, since the router's requests name all containers."""

    has_synced = True

    def complete_node(self, node: Node) -> Node:
        return node

    def locate_pods(self) -> dict[PodKey, PodAddresses]:
        return {}

    def list_awaited_pods(self, before: float) -> set[PodKey]:
        return set()

    def notice_table_changes(self, tables: set[str]) -> None:
        pass

    def remove_rules(self) -> None:
        pass


class _DropMonitor(NodeMonitor):
    """Keeps the latest drops with the names that their ends had. It logs none, since a guest can cause many."""

    def __init__(self, controller: Controller, translator: Translator, log: logging.Logger) -> None:
        super().__init__(controller, controller.options, Hook.FORWARD.value, log)
        self._translator = translator
        self.latest: dict[tuple[str, str, str], Drop] = {}

    def announce_drop(self, drop: DroppedConnection) -> None:
        packet = drop.packet
        port = PING if packet.protocol in (ICMP, ICMP6) else f"{packet.protocol_name.lower()}:{packet.port}"
        key = self._name_address(packet.source), self._name_address(packet.destination), port
        self.latest.pop(key, None)
        self.latest[key] = Drop(*key, int(drop.at))
        if len(self.latest) > _MAX_DROPS:
            del self.latest[next(iter(self.latest))]

    def _name_address(self, address: bytes) -> str:
        owner = self._translator.owners.get(address)
        return self._translator.describe_owner(owner)[:150] if owner else str(ip_address(address))


class AccessController:
    """Applies the router's requests to the model, and commits them."""

    def __init__(self, bridge_name: str, ourself: PeerName, log: logging.Logger) -> None:
        self._translator = Translator(ourself)
        self._model = self._translator.model
        options = Options(Hook.FORWARD, bridge_name, counts_flows=False)
        self._controller = Controller(self._model, str(ourself), options, PolicyTable(), log)
        self._controller.network = _RouterNetwork()
        self._monitor = _DropMonitor(self._controller, self._translator, log)
        self._rules: object = None
        # The port of each local container's address.
        self._ports: dict[bytes, str] = {}

    async def serve(self) -> None:
        """Serve requests until the input ends."""
        reader = asyncio.StreamReader(_MAX_LINE_BYTES)
        await asyncio.get_running_loop().connect_read_pipe(lambda: asyncio.StreamReaderProtocol(reader), sys.stdin)
        async with asyncio.TaskGroup() as group:
            tasks = [group.create_task(job()) for job in (self._controller.run, self._monitor.run)]
            # A commit needs the running controller, and a waiting request may get there without ever yielding.
            await asyncio.sleep(0)
            while (line := await reader.readline()).endswith(b"\n"):
                request = json.loads(line)
                response = list(self._monitor.latest.values()) if "ask" in request else await self._update(request)
                print(json.dumps(response), flush=True)
            for task in tasks:
                task.cancel()

    async def _update(self, request: dict[str, Any]) -> dict[str, object]:
        controller = self._controller
        unfiltered = await self._monitor.ensure_bridge_filtering()
        networks = await asyncio.to_thread(ports.list_pod_networks, controller.options.bridge)
        # Nothing is awaited from here to the commit, so that no review or commit sees a part of the change.
        self._model.set_pod_networks(networks or self._model.pod_networks)
        if "rules" in request:
            self._translator.set_hosts({PeerName(int(peer)): names for peer, names in request["hosts"].items()})
            self._set_rules(Version(*request["rules"]), request["routed"])
        changes = {bytes.fromhex(key): owner and decode_owner(owner) for key, owner in request["addresses"].items()}
        self._translator.update_owners(changes)
        for address, owner in changes.items():
            self._ports.pop(address, None)
            # If the port is gone, its address follows.
            with contextlib.suppress(OSError):
                if owner and owner.port:
                    self._ports[address] = socket.if_indextoname(owner.port)
        # Without br_netfilter no rule would see the containers' packets, so their ports stay closed.
        self._model.ports = {} if unfiltered else self._group_by_port()
        for kind in KINDS if not controller.synced else ():
            controller.mark_listed(kind)
        is_committed = await controller.commit()
        return {"committed": is_committed, "fault": "; ".join(controller.degraded.values())}

    def _set_rules(self, version: Version, routed: list[str]) -> None:
        if (version.text, routed) != self._rules:
            self._rules = version.text, routed
            self._translator.set_rules(parse_rules(version.text), routed)
        if (options := replace(self._controller.options, audits=version.mode == "audit")) != self._controller.options:
            # A new plan begins with the whole model.
            self._model.take_dirty()
            self._controller.change_options(options)

    def _group_by_port(self) -> dict[str, tuple[bytes, ...]]:
        addresses: dict[str, tuple[bytes, ...]] = {}
        for address, port in sorted(self._ports.items()):
            addresses[port] = (*addresses.get(port, ()), address)
        return addresses


async def _run(bridge_name: str, ourself: PeerName) -> None:
    # Without a handler, warnings go to standard error, from where the router logs them.
    await AccessController(bridge_name, ourself, logging.getLogger("weave")).serve()


if __name__ == "__main__":
    with contextlib.suppress(OSError):
        Path("/proc/self/comm").write_text("weave-npc")
    limit_capabilities(CAP_NET_ADMIN)
    uvloop.run(_run(sys.argv[1], PeerName(int(sys.argv[2]))))
