"""Runs the steps of Weave Net's recorded scenarios on one table of names."""

from ipaddress import IPv4Address
from typing import Any

from dns.gossip_wire import NameFamily, NamesMessage, decode
from dns.names_channel import NameChannel
from dns.table import NameTable
from mesh.base.names import PeerName, parse_peer_name
from tests.dns.names import LOG, NOW, FakeChannel

OTHER = parse_peer_name("02:00:00:00:02:00")


class Scenario:
    """One scenario's table and channel, driven as its steps say."""

    def __init__(self, case: dict[str, Any]) -> None:
        self.known = {parse_peer_name(name) for name in case["known_peers"]}
        self.now = NOW
        self.due: list[Any] = []
        self.changed: set[str] = set()
        self.table = NameTable(
            parse_peer_name(case["known_peers"][0]),
            "weave.local.",
            self.known.__contains__,
            lambda name, _: self.changed.add(name),
        )
        self.channel = NameChannel(NameFamily.V4, self.table, lambda: self.now, self.due.append, LOG)
        self.sent = FakeChannel()
        self.channel.sender = self.sent

    def take_broadcasts(self) -> list[NamesMessage]:
        """What was broadcast by this step."""
        for call in self.due:
            call()
        self.due.clear()
        announced, self.sent.broadcasts = self.sent.broadcasts, []
        return [decode(NameFamily.V4, message) for message in announced]

    def do(self, step: dict[str, Any]) -> Any:
        """One step; what it returns."""
        op, args = step["op"], step["args"]
        if op == "add_fqdn":
            self.channel.announce(self.table.add(args[0], args[1], address(args[2])))
        elif op in ("delete", "container_died"):
            chosen = ["*", args[0], "*"] if op == "container_died" else args
            hostname, container, at = (None if arg == "*" else arg for arg in chosen)
            value = None if at is None else address(at)
            self.channel.announce(self.table.delete(self.now, hostname=hostname, container=container, address=value))
        elif op == "receive":
            return self.channel.on_gossip(bytes.fromhex(step["payload_hex"]))
        elif op == "receive_broadcast":
            return self.channel.on_broadcast(PeerName(2), bytes.fromhex(step["payload_hex"]))
        elif op == "advance":
            self.now += args[0]
        elif op == "gc_tombstones":
            self.table.purge(self.now)
        elif op == "peer_gone":
            self.channel.peer_gone(parse_peer_name(args[0]))
        elif op == "lookup":
            return self.table.addresses(args[0].lower())
        elif op == "reverse":
            return next(iter(self.table.hostnames(address(args[0]))), None)
        else:
            raise AssertionError(f"unknown step {op}")
        return None


def address(text: str) -> int:
    return int(IPv4Address(text))
