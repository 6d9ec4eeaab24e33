"""The conditions of a scenario: what an operator or another program does to a host, a port or a container.

A condition is a list of command lines, with these fields:

    {peer}, {own}      the underlay addresses of the other host and of this one
    {gateway}          the other host's address on the second underlay, `eth1`
    {port}, {server}   the container's port on the bridge, and the server's address
    {ip}, {iptables}   the words for the flow's family in nftables, and the program
    {audit}            the name of the scenario's own table and chain, by which `weave doctor` must name a rule

The commands `xdp`, `capture` and `restart` are those of `rounds.py`. The interface `mirror` leads to the capture at the
switch, which thus shows the packets that a filter has seen.
"""

import os
import re
from dataclasses import dataclass, replace
from enum import Enum, StrEnum, auto

# Filters that judge single packets drop the frames of this length, and each UDP burst has some.
JUDGED_FRAME = 700
LIMIT_PER_S, LIMIT_BURST = 50, 5
_ETHERNET, _VXLAN = 14, 50
# Without tcx the router needs the qdisc `clsact` on the underlay, and an `ingress` qdisc cannot exist beside it.
_HAS_TCX = tuple(map(int, re.findall(r"\d+", os.uname().release)[:2])) >= (6, 6)


class Scope(Enum):
    """Where the commands run. The first two affect all scenarios of a round."""

    SWITCH = auto()
    HOST = auto()
    RULE = auto()
    PORT = auto()
    CONTAINER = auto()


class Trait(Enum):
    # The router may give up the cache: for the whole host, or with the scopes PORT and CONTAINER for that container.
    FORBIDS_CACHE = auto()
    # It drops single packets, which would stall TCP.
    UDP_ONLY = auto()
    # It selects by the encapsulation, so it does not apply where the operator has chosen direct routing.
    EXPECTS_VXLAN = auto()
    # Its effect depends on which datagrams sleeve happens to coalesce, so it does not apply there.
    EXPECTS_NO_GRO = auto()
    # It leaves something that cannot be undone, so the next round gets new hosts.
    SPOILS_HOSTS = auto()
    # The link between the routers does not survive it.
    ENDS_LINK = auto()
    # It is a rule of netfilter, which `weave doctor` can name.
    RULE = auto()
    COUNTS = auto()
    LIMITS_RATE = auto()
    BLOCKS_OUTPUT = auto()
    BLOCKS_INPUT = auto()


BLOCKS = frozenset((Trait.BLOCKS_OUTPUT, Trait.BLOCKS_INPUT))


class Time(StrEnum):
    """When a condition holds, relative to the change in the middle of the flow."""

    ALWAYS = "from the start"
    ADDED = "added under the flow"
    REMOVED = "removed under the flow"


@dataclass(frozen=True, slots=True)
class Condition:
    """`remove` ends the condition. `clean` then deletes what is left, and may fail. One of `times` is drawn."""

    scope: Scope
    add: tuple[str, ...]
    remove: tuple[str, ...] = ()
    traits: tuple[Trait, ...] = ()
    clean: tuple[str, ...] = ()
    times: tuple[Time, ...] = (Time.ALWAYS, Time.ALWAYS, Time.ADDED, Time.ADDED, Time.ADDED, Time.REMOVED)


_MIRROR = "action mirred egress mirror dev mirror"
_MIRROR_ALL = f"protocol all u32 match u32 0 0 {_MIRROR}"
# Classic BPF: load the length, and return TC_ACT_SHOT or TC_ACT_UNSPEC.
_DROP_JUDGED = f"bpf da bytecode '4,128 0 0 0,21 0 1 {JUDGED_FRAME},6 0 0 2,6 0 0 4294967295'"
_FORBIDS = (Trait.FORBIDS_CACHE,)
_DROPS = (Trait.FORBIDS_CACHE, Trait.UDP_ONLY)


def _route_by_rule(selector: str) -> Condition:
    route = "{peer} via {gateway} src {own} table 7"
    add = (f"ip route add {route}", f"ip rule add {selector} table 7")
    return Condition(Scope.HOST, add, (f"ip rule del {selector} table 7",), clean=(f"ip route del {route}",))


def _route_by_nexthop(change: str) -> Condition:
    add = ("ip nexthop add id 7 via {gateway} dev eth1", "ip route add {peer} nhid 7 src {own}")
    return Condition(Scope.HOST, add, (change,), clean=("ip nexthop del id 7",), times=(Time.REMOVED,))


def _block_by_ipsec(selector: str, *more: Trait) -> Condition:
    traits = (*more, Trait.ENDS_LINK, Trait.SPOILS_HOSTS, *_DROPS)
    return Condition(Scope.HOST, (f"ip xfrm policy add {selector} action block",), traits=traits, times=(Time.ADDED,))


def _shape(scope: Scope, device: str, selector: str) -> Condition:
    add = (
        f"tc qdisc add dev {device} root handle 1: htb",
        f"tc class add dev {device} parent 1: classid 1:1 htb rate 10gbit burst 1m cburst 1m quantum 60000",
        f"tc filter add dev {device} parent 1: {selector} flowid 1:1 {_MIRROR}",
    )
    return Condition(scope, add, (f"tc qdisc del dev {device} root",), _FORBIDS)


def _shape_underlay() -> Condition:
    """Shape a host's uplink, and receive its packets on one CPU.

    Any CPU that sends, as for a router's heartbeat, may dequeue a flow's packet. Behind a veth, that packet would wait
    in this other CPU's backlog, and be overtaken.
    """
    shaper = _shape(Scope.HOST, "eth0", "protocol ip u32 match ip dst {peer}")
    steer = "ip netns exec {switch} sh -c 'echo %d > /sys/class/net/{switch_port}/queues/rx-0/rps_cpus'"
    return replace(shaper, add=(steer % 1, *shaper.add), remove=(*shaper.remove, steer % 0))


def _filter(scope: Scope, device: str, direction: str, rest: str, traits: tuple[Trait, ...] = _FORBIDS) -> Condition:
    add = (f"tc qdisc replace dev {device} clsact", f"tc filter add dev {device} {direction} pref 7 {rest}")
    # Before Linux 6.6 the router's own filters are in this qdisc.
    clean = (f"tc qdisc del dev {device} clsact",) if _HAS_TCX else ()
    return Condition(scope, add, (f"tc filter del dev {device} {direction} pref 7",), traits, clean)


def _shape_ingress() -> Condition:
    if not _HAS_TCX:
        return _filter(Scope.HOST, "eth0", "ingress", _MIRROR_ALL)
    add = ("tc qdisc add dev eth0 handle ffff: ingress", f"tc filter add dev eth0 parent ffff: {_MIRROR_ALL}")
    return Condition(Scope.HOST, add, ("tc qdisc del dev eth0 ingress",), _FORBIDS)


def _add_nft_rule(scope: Scope, family: str, hook: str, rule: str, *traits: Trait) -> Condition:
    table = f"{family} {{audit}}"
    chain = f"add chain {table} {{audit}} {{{{ type filter hook {hook} priority 0; }}}}"
    add = f"nft 'add table {table}; {chain}; add rule {table} {{audit}} {rule}'"
    return Condition(scope, (add,), (f"nft delete table {table}",), (Trait.RULE, *traits))


def _add_iptables_rule(program: str, hook: str, selector: str, rule: str, *traits: Trait) -> Condition:
    add = (f"{program} -N {{audit}}", f"{program} -A {{audit}} {rule}", f"{program} -A {hook} {selector} -j {{audit}}")
    remove = (f"{program} -D {hook} {selector} -j {{audit}}", f"{program} -F {{audit}}", f"{program} -X {{audit}}")
    return Condition(Scope.RULE, add, remove, (Trait.RULE, *traits))


def _list_packet_rules() -> dict[str, Condition]:
    length = JUDGED_FRAME - _ETHERNET
    over_limit = f"--hashlimit-above {LIMIT_PER_S}/second --hashlimit-burst {LIMIT_BURST} --hashlimit-name {{audit}}"
    kinds = {
        "counter": ("counter", "", (Trait.COUNTS, *_FORBIDS)),
        "length": (f"meta length {length} drop", f"-m length --length {length} -j DROP", _DROPS),
        "limit": (
            f"limit rate over {LIMIT_PER_S}/second burst {LIMIT_BURST} packets drop",
            f"-m hashlimit {over_limit} -j DROP",
            (Trait.LIMITS_RATE, *_DROPS),
        ),
    }
    rules = {}
    for kind, (nft, iptables, traits) in kinds.items():
        for name, family, hook in (
            ("nft", "inet", "forward"),
            ("nft-prerouting", "inet", "prerouting"),
            ("nft-postrouting", "inet", "postrouting"),
            ("nft-bridge", "bridge", "forward"),
        ):
            rule = f"{{ip}} daddr {{server}} {nft}"
            rules[f"{name}-{kind}"] = _add_nft_rule(Scope.RULE, family, hook, rule, *traits)
        # In the table `filter`, the router accepts the bridge's packets ahead of these rules, at a time of its own.
        for name, program, more in (
            ("iptables", "{iptables}-nft -t mangle", ()),
            ("iptables-legacy", "{iptables}-legacy -w -t mangle", (Trait.SPOILS_HOSTS,)),
        ):
            rules[f"{name}-{kind}"] = _add_iptables_rule(program, "FORWARD", "-d {server}", iptables, *traits, *more)
    for hook in ("input", "output"):
        rule = f"udp dport 6784 meta length {length + _VXLAN} drop"
        rules[f"nft-{hook}-length"] = _add_nft_rule(Scope.HOST, "inet", hook, rule, Trait.EXPECTS_VXLAN, *_DROPS)
    return rules


def _run_xdp(mode: str) -> Condition:
    return Condition(Scope.CONTAINER, (f"xdp {mode} on",), (f"xdp {mode} off",), _DROPS)


_ESTABLISHED_ONLY = "tcp flags & (ack | rst) == 0 tcp dport != 6783 drop"
_STATELESS = _add_nft_rule(Scope.SWITCH, "bridge", "forward", _ESTABLISHED_ONLY, Trait.EXPECTS_VXLAN)
_STATEFUL = _add_nft_rule(Scope.SWITCH, "inet", "forward", "meta l4proto tcp ct state invalid drop")
_BR_NETFILTER = "sysctl -qw net.bridge.bridge-nf-call-iptables=1 net.bridge.bridge-nf-call-ip6tables=1"

CONDITIONS: dict[str, Condition] = {
    "rule-by-port": _route_by_rule("ipproto udp dport 6783-6784"),
    # All ports that VXLAN may choose: a device caches one route for its remote, whichever port its next packet has.
    "rule-by-source-port": _route_by_rule("ipproto udp sport 32768-60999"),
    "rule-by-address": _route_by_rule("to {peer}"),
    "rule-by-protocol": _route_by_rule("ipproto udp"),
    "nexthop-deleted": _route_by_nexthop("ip nexthop del id 7"),
    "nexthop-replaced": _route_by_nexthop("ip nexthop replace id 7 via {peer} dev eth0"),
    "ipsec-block-output": _block_by_ipsec("dst {peer} dir out", Trait.BLOCKS_OUTPUT),
    "ipsec-block-vxlan": _block_by_ipsec("dst {peer} proto udp dport 6784 dir out", Trait.BLOCKS_OUTPUT),
    "ipsec-block-input": _block_by_ipsec("src {peer} dir in", Trait.BLOCKS_INPUT, Trait.EXPECTS_VXLAN),
    "underlay-shaper": _shape_underlay(),
    "underlay-ingress-qdisc": _shape_ingress(),
    "underlay-egress-filter": _filter(Scope.HOST, "eth0", "egress", f"protocol ip u32 match ip dst {{peer}} {_MIRROR}"),
    # It accepts the ports from 16384 to 32767, which the servers have. Later filters do not see these packets.
    "underlay-classifier": _filter(
        Scope.HOST, "eth0", "ingress", "protocol ip u32 match ip dport 16384 0xc000 flowid 1"
    ),
    "bridge-capture": Condition(Scope.HOST, ("capture bridge",), ("capture nothing",), _FORBIDS),
    "port-capture": Condition(Scope.HOST, ("capture ports",), ("capture nothing",)),
    "switch-established-only": replace(_STATELESS, times=(Time.ALWAYS,)),
    # Its end is a restart of the router, and the firewall stays.
    "switch-stateful-restart": Condition(
        Scope.SWITCH,
        (_BR_NETFILTER, *_STATEFUL.add),
        ("restart",),
        (Trait.EXPECTS_VXLAN, Trait.ENDS_LINK, Trait.SPOILS_HOSTS),
        times=(Time.REMOVED,),
    ),
    "port-shaper": _shape(Scope.PORT, "{port}", "protocol all u32 match u32 0 0"),
    "port-small-bucket": Condition(
        Scope.PORT,
        (f"tc qdisc add dev {{port}} root tbf rate 100mbit burst {JUDGED_FRAME - 100} limit 1m",),
        ("tc qdisc del dev {port} root",),
        (Trait.EXPECTS_NO_GRO, *_DROPS),
    ),
    "port-ingress-mirror": _filter(Scope.PORT, "{port}", "ingress", _MIRROR_ALL),
    "port-egress-mirror": _filter(Scope.PORT, "{port}", "egress", _MIRROR_ALL),
    "port-ingress-drop": _filter(Scope.PORT, "{port}", "ingress", _DROP_JUDGED, _DROPS),
    "port-egress-drop": _filter(Scope.PORT, "{port}", "egress", _DROP_JUDGED, _DROPS),
    "container-native-xdp": _run_xdp("native"),
    "container-generic-xdp": _run_xdp("generic"),
    "container-ingress-drop": _filter(Scope.CONTAINER, "ethwe", "ingress", _DROP_JUDGED, (Trait.UDP_ONLY,)),
    "container-egress-drop": _filter(Scope.CONTAINER, "ethwe", "egress", _DROP_JUDGED, (Trait.UDP_ONLY,)),
    **_list_packet_rules(),
}
