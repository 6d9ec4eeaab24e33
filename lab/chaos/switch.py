"""Drops packets on the underlay's switch, where no host can see or flush the rules, and rate-limits packet storms."""

import itertools
import re

from lab.net import inside, run

# UDP packets per second on the whole underlay: several times what the probes need, and harmless to the machine.
_STORM_RATE = 10_000


class Switch:
    """The packet filter of the bridge in this namespace."""

    def __init__(self, namespace: str) -> None:
        self._namespace = namespace
        self._numbers = itertools.count()
        limit = f"meta l4proto udp limit rate over {_STORM_RATE}/second burst {_STORM_RATE // 2} packets"
        self._add_table("storm", [f"{limit} counter drop"])

    def drop(self, *matches: str) -> str:
        """Drop the packets that match any of these nft expressions; returns the argument for `restore`.

        ARP still passes, as it does when the fault is beyond the first-hop gateway. Directly routed IPv6 does not.
        """
        table = f"fault{next(self._numbers)}"
        self._add_table(table, [f"ether type != arp {match} drop" for match in matches])
        return table

    def restore(self, table: str) -> None:
        """Undo a `drop`."""
        self._run_nft(f"delete table bridge {table}")

    def count_storm_drops(self) -> int:
        """The packets that have exceeded the rate limit so far."""
        return sum(map(int, re.findall(r"counter packets (\d+)", self._run_nft("list table bridge storm"))))

    def _add_table(self, name: str, rules: list[str]) -> None:
        chain = "\n".join(["type filter hook forward priority 0;", *rules])
        self._run_nft(f"table bridge {name} {{\nchain forward {{\n{chain}\n}}\n}}")

    def _run_nft(self, script: str) -> str:
        return run(*inside(self._namespace, "nft", "-f", "-"), stdin=script + "\n")


def sent_by(*hosts: int) -> str:
    """The nft expression for packets from these hosts."""
    return f"iifname {_list_ports(hosts)}"


def sent_to(*hosts: int) -> str:
    """The nft expression for packets to these hosts."""
    return f"oifname {_list_ports(hosts)}"


def _list_ports(hosts: tuple[int, ...]) -> str:
    return "{ " + ", ".join(f'"p{host}"' for host in hosts) + " }"
