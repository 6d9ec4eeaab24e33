"""Describes iptables' matches and targets, as its legacy backend prints them and as nftables stores them. Sans-IO.

Source: iptables-extensions(8), linux/netfilter/xt_conntrack.h, xt_tcpudp.h and xt_multiport.h.
"""

import re
import socket
import struct
import sys
from collections.abc import Iterator, Sequence
from functools import partial
from ipaddress import ip_address, ip_network

from weave_py.router.bridge.foreign_rules.model import (
    BROADCAST,
    ESTABLISHED,
    INVALID,
    LOCAL,
    MULTICAST,
    NEW,
    UNICAST,
    UNTRACKED,
    Exclusion,
    Rule,
    Traffic,
    Verdict,
)

# These matches test nothing that differs between the cached packets of a flow.
_FLOW_MATCHES = frozenset((
    "addrtype", "ah", "cgroup", "connlabel", "connlimit", "connmark", "conntrack", "devgroup", "esp", "frag", "hbh",
    "helper", "icmp", "icmp6", "iprange", "ipv6header", "ipvs", "mac", "mark", "mh", "multiport", "owner", "physdev",
    "pkttype", "policy", "rpfilter", "rt", "sctp", "set", "socket", "state", "tcp", "tcpmss", "time", "udp",
))  # fmt: skip
# These matches test each packet, but leave nothing for other rules. Any other match may, as `recent` does.
_PER_PACKET_TESTS = frozenset((
    "bpf", "connbytes", "dscp", "ecn", "hashlimit", "hl", "length", "limit", "nfacct", "quota", "statistic",
    "string", "tos", "ttl", "u32",
))  # fmt: skip
# A set can hold MAC addresses and ports, but sets of IP addresses are too common to count.
_LINK_MATCHES = frozenset(("mac", "physdev", "pkttype"))
_SELECTIVE_MATCHES = frozenset(("connlimit", "frag", "hashlimit", "hbh", "mac", "recent", "rt", "set", "tcpmss"))
_COUNTING_TARGETS = frozenset(("LOG", "NFLOG", "TRACE", "AUDIT"))
_VERDICTS = {"ACCEPT": Verdict.ACCEPT, "DROP": Verdict.DROP, "REJECT": Verdict.DROP}
# A cached flow keeps their result, or is not learned because of it.
_FLOW_TARGETS = frozenset((
    "CLASSIFY", "CONNMARK", "CONNSECMARK", "CT", "DSCP", "HL", "MARK", "NOTRACK", "SECMARK", "SET",
    "TCPMSS", "TOS", "TPROXY", "TTL",
))  # fmt: skip
# Where struct xt_conntrack_mtinfo has `match_flags`, `invert_flags` and `state_mask`.
_CONNTRACK, _CONNTRACK_STATE, _CONNTRACK_ALIAS = struct.Struct("=146xHHH"), 1, 1 << 13
# Some flows have these states, SNAT and DNAT.
_NAT_STATES = 0xC0
_UNTRACKED_STATE = 0x100
# struct xt_tcp: the ports, the option, the flags' mask and value, and what is inverted. xt_udp has only the ports.
_TCP, _UDP = struct.Struct("=4H4B"), struct.Struct("=4HB")
_INVERTS_SOURCE_PORT, _INVERTS_PORT, _INVERTS_FLAGS = 1, 2, 4
# struct xt_multiport_v1: the direction, the count, the ports, which of them begin a range, and whether it is inverted.
_MULTIPORT, _MULTIPORT_FIELDS = struct.Struct("=BB30s15s?"), {0: "source_port", 1: "port"}
# struct xt_set_info_match_v4: the operators that compare an element's packets and bytes.
_SET_COUNTERS = struct.Struct("=16xB15xB")
# struct xt_hashlimit_mtinfo2 and 3: the mode, and its bit for `--hashlimit-above`.
_HASHLIMIT, _HASHLIMIT_ABOVE = struct.Struct("=272xI"), 1 << 4
# struct xt_mark_mtinfo1 and xt_connmark_mtinfo1: the value, the mask, and whether it is inverted.
_MARK = struct.Struct("=II?")
# struct xt_iprange_mtinfo: the sources, the destinations, and a bit for each that is tested (0, 1) or inverted (4, 5).
_IP_RANGE = struct.Struct("=16s16s16s16sB")
# struct xt_physdev_info: the first byte of the name of each bridge port.
_PHYSDEV = struct.Struct("=B31xB")
# struct xt_policy_info: the flags, and their bit for `--pol none`.
_POLICY, _POLICY_NONE = struct.Struct("=304xH"), 4
# struct xt_helper_info begins with this field.
_INVERTS_HELPER = slice(0, 4)
# The bit of `--ctorigdstport`.
_CONNTRACK_ORIGINAL_PORT = 1 << 9
# struct xt_addrtype_info_v1: a bit for each type of source and of destination, and the flags.
_ADDRTYPE, _INVERTS_DESTINATION = struct.Struct("=HHI"), 2
_ADDRESS_TYPES = {"UNICAST": UNICAST, "LOCAL": LOCAL, "BROADCAST": BROADCAST, "MULTICAST": MULTICAST}
# struct xt_pkttype_info: the type, and whether it is inverted.
_PKTTYPE, _PACKET_TYPES = struct.Struct("=ii"), {"unicast": 0, "broadcast": 1, "multicast": 2}
# The field and the bits by which the struct of a match is marked as inverted.
_INVERSIONS = {
    "addrtype": (slice(4, 8), 3),
    "conntrack": (slice(148, 150), 0xFFFF),
    "physdev": (slice(64, 65), 0xFF),
    "set": (slice(3, 4), 1),
}
_ALL_PORTS = (0, 0xFFFF)
_FLAG_BITS = {"FIN": 1, "SYN": 2, "RST": 4, "PSH": 8, "ACK": 16, "URG": 32, "ALL": 63, "NONE": 0}
_STATES = {"INVALID": INVALID, "ESTABLISHED": ESTABLISHED, "NEW": NEW, "UNTRACKED": UNTRACKED}
_PROTOCOLS = {"tcp": socket.IPPROTO_TCP, "udp": socket.IPPROTO_UDP}
_PROTOCOL_NUMBERS = _PROTOCOLS | {"icmp": socket.IPPROTO_ICMP, "ipv6-icmp": socket.IPPROTO_ICMPV6}
# A quoted string can contain line breaks.
_WORD = re.compile(r'"(?:\\.|[^"\\])*"(?=\s)|\S+|\n', re.DOTALL)


def add_target(rule: Rule, name: str) -> None:
    if name in _COUNTING_TARGETS:
        rule.counts = rule.logs = True
    elif name in _VERDICTS:
        rule.verdict = _VERDICTS[name]
    else:
        rule.alters, rule.may_untrack = True, name in ("CT", "NOTRACK")
        if name not in _FLOW_TARGETS:
            rule.per_packet = name


def _add_match(rule: Rule, name: str) -> None:
    # With a quota on its object, nfacct also matches only some packets.
    rule.counts |= name == "nfacct"
    if name not in _FLOW_MATCHES and name != "comment":
        rule.per_packet = rule.per_packet or name
        rule.remembers |= name not in _PER_PACKET_TESTS
    rule.remembers |= name == "connlabel"
    rule.tests_link |= name in _LINK_MATCHES
    rule.selects_few |= name in _SELECTIVE_MATCHES


def _require_ports(rule: Rule, field: str, ranges: Sequence[Sequence[int]], inverted: bool) -> None:
    if ranges != [_ALL_PORTS]:
        rule.require(
            field, lambda port: any(span[0] <= port <= span[-1] for span in ranges) != inverted, inverted=inverted
        )


def _require_range(rule: Rule, field: str, first: bytes, last: bytes, inverted: bool) -> None:
    # The kernel pads an IPv4 address to 16 bytes.
    rule.require(field, lambda packed: (first[: len(packed)] <= packed <= last) != inverted, inverted=inverted)


def _require_mark(rule: Rule, value: int, mask: int, inverted: bool) -> None:
    # To exclude the mark 0 is to select a few packets.
    rule.require("mark", lambda mark: (mark & mask == value) != inverted, inverted=inverted and value != 0)


def _require_ipsec(rule: Rule, wanted: bool) -> None:
    rule.require("has_ipsec", lambda has_ipsec: has_ipsec == wanted)


def _require_flags(rule: Rule, mask: int, value: int, inverted: bool) -> None:
    rule.require_flags(lambda flags: (flags & mask == value) != inverted)


def _require_states(rule: Rule, mask: int, inverted: bool, *, or_nat: bool) -> None:
    """Add a condition on conntrack's state. With SNAT or DNAT in the list, it is decided only without any status."""

    def condition(traffic: Traffic) -> bool | None:
        if traffic.state is None or (or_nat and traffic.status != 0):
            return None
        return bool(traffic.state & mask) != inverted

    rule.conditions.append(Exclusion(condition) if inverted and or_nat else condition)


def _require_destination_types(rule: Rule, mask: int, inverted: bool) -> None:
    rule.require("destination_type", lambda kind: bool(1 << kind & mask) != inverted, inverted=inverted)


def _require_packet_type(rule: Rule, wanted: int, inverted: int) -> None:
    rule.require("packet_type", lambda kind: (kind == wanted) != bool(inverted), inverted=bool(inverted and wanted))


# --- iptables-nft ---


def add_stored_match(rule: Rule, name: str, options: bytes) -> None:
    """Add a match with its options, which are the kernel's struct."""
    _add_match(rule, name)
    if name == "conntrack" and len(options) >= _CONNTRACK.size:
        tested, inverted, states = _CONNTRACK.unpack_from(options)
        rule.selects_few |= bool(tested & ~inverted & _CONNTRACK_ORIGINAL_PORT)
        if tested & ~_CONNTRACK_ALIAS == _CONNTRACK_STATE:
            mask = states & ~_NAT_STATES | (UNTRACKED if states & _UNTRACKED_STATE else 0)
            return _require_states(rule, mask, bool(inverted & _CONNTRACK_STATE), or_nat=bool(states & _NAT_STATES))
    elif name in _PROTOCOLS and len(options) >= (layout := _TCP if name == "tcp" else _UDP).size:
        first_source, last_source, first, last, *tcp, inverted = layout.unpack_from(options)
        _require_ports(rule, "port", [(first, last)], bool(inverted & _INVERTS_PORT))
        if first == last and not inverted & _INVERTS_PORT:
            rule.literals += (f"port {first}",)
        if any(tcp[1:]):
            _require_flags(rule, tcp[1], tcp[2], bool(inverted & _INVERTS_FLAGS))
        if any(tcp[:1]):
            rule.per_packet = "a TCP option"
        return _require_ports(rule, "source_port", [(first_source, last_source)], bool(inverted & _INVERTS_SOURCE_PORT))
    elif name in ("mark", "connmark") and len(options) >= _MARK.size:
        return _require_mark(rule, *_MARK.unpack_from(options))
    elif name == "policy" and len(options) >= _POLICY.size:
        return _require_ipsec(rule, not _POLICY.unpack_from(options)[0] & _POLICY_NONE)
    elif name == "multiport" and len(options) >= _MULTIPORT.size:
        direction, count, packed, begins_range, inverted = _MULTIPORT.unpack_from(options)
        ports = struct.unpack("=15H", packed)[:count]
        if direction in _MULTIPORT_FIELDS:
            ranges = [ports[at : at + 1 + begins_range[at]] for at in range(len(ports))]
            return _require_ports(rule, _MULTIPORT_FIELDS[direction], ranges, inverted)
        rule.selects_few |= not inverted
    elif name == "iprange" and len(options) >= _IP_RANGE.size:
        *ends, flags = _IP_RANGE.unpack_from(options)
        for bit, side in enumerate(("source", "destination")):
            if flags & 1 << bit:
                _require_range(rule, side, ends[2 * bit], ends[2 * bit + 1], bool(flags & 16 << bit))
        return None
    elif name == "helper" and not any(options[_INVERTS_HELPER]):
        rule.require("has_helper", bool)
    elif name == "physdev" and len(options) >= _PHYSDEV.size:
        rule.selects_few |= any(_PHYSDEV.unpack_from(options))
    elif name == "addrtype" and len(options) == _ADDRTYPE.size:
        sources, destinations, flags = _ADDRTYPE.unpack(options)
        if not sources and not flags & ~_INVERTS_DESTINATION:
            return _require_destination_types(rule, destinations, bool(flags))
    elif name == "pkttype" and len(options) >= _PKTTYPE.size:
        return _require_packet_type(rule, *_PKTTYPE.unpack_from(options))
    elif name == "set" and len(options) >= _SET_COUNTERS.size and any(_SET_COUNTERS.unpack_from(options)):
        rule.per_packet = "the counters of a set"
    elif name == "hashlimit" and len(options) >= _HASHLIMIT.size:
        return rule.require_unknown() if _HASHLIMIT.unpack_from(options)[0] & _HASHLIMIT_ABOVE else None
    field, mask = _INVERSIONS.get(name, (slice(0, 0), 0))
    is_inverted = bool(int.from_bytes(options[field], sys.byteorder) & mask)
    return None if name in ("comment", "limit") else rule.require_unknown(inverted=is_inverted)


# --- iptables-legacy ---


def parse_table(listing: str, description: str) -> tuple[dict[str, Verdict], dict[str, list[Rule]]]:
    """Return the policies and the rules by chain from the output of `iptables -S`. `description` names the table."""
    policies: dict[str, Verdict] = {}
    chains: dict[str, list[Rule]] = {}
    for words in split_commands(listing):
        match words:
            case ["-P", chain, policy, *_]:
                policies[chain], chains[chain] = _VERDICTS[policy], []
            case ["-N", chain]:
                chains[chain] = []
            case ["-A", chain, *options]:
                chains[chain].append(rule := Rule(f"{description} {' '.join(words)}", counts=True))
                grouped = _group_options(options)
                # The counters, which `-v` adds.
                rule.has_matched = any(option == "-c" and values != ["0", "0"] for option, values, _ in grouped)
                for option, values, inverted in grouped:
                    if option in ("-j", "-g") and values:
                        _add_jump(rule, values[0], is_chain=values[0] in chains, is_goto=option == "-g")
                        break
                    _add_option(rule, option, values, inverted)
    return policies, chains


def split_commands(listing: str) -> Iterator[list[str]]:
    words: list[str] = []
    for word in _WORD.findall(listing):
        if word == "\n":
            yield words
            words = []
        else:
            words.append(word)


def _group_options(words: Sequence[str]) -> list[tuple[str, list[str], bool]]:
    """Return each option with its values, and whether it is inverted."""
    options: list[tuple[str, list[str], bool]] = []
    for previous, word in zip(("", *words), words, strict=False):
        # A comment such as `-j` is not quoted.
        is_comment = previous == "--comment" and not options[-1][1]
        if options and (is_comment or not word.startswith(("-", "!"))):
            options[-1][1].append(word)
        elif word != "!":
            options.append((word, [], previous == "!"))
    return options


def _add_jump(rule: Rule, target: str, *, is_chain: bool, is_goto: bool) -> None:
    if is_chain:
        rule.jump = target
    if is_goto or target == "RETURN":
        rule.verdict = Verdict.RETURN
    elif not is_chain:
        add_target(rule, target)


def _add_option(rule: Rule, option: str, values: Sequence[str], inverted: bool) -> None:
    match option, values:
        case "-m", [name]:
            _add_match(rule, name)
        case "-p", [name]:
            number = int(name) if name.isdecimal() else _PROTOCOL_NUMBERS.get(name)
            rule.require("protocol", lambda protocol: (protocol == number) != inverted)
        case "-i" | "-o", [pattern]:
            rule.excepts_interface |= inverted and pattern != "lo"
            is_named = partial(_is_named, pattern)
            rule.require("input" if option == "-i" else "output", lambda name: is_named(name) != inverted)
        case "-s" | "-d", [text] if text.partition("/")[2].isdecimal():
            field = "source" if option == "-s" else "destination"
            network = ip_network(text, strict=False)
            rule.require(field, lambda packed: (ip_address(packed) in network) != inverted, inverted=inverted)
        case "--src-range" | "--dst-range", [text]:
            first, last = (ip_address(end).packed for end in text.split("-"))
            _require_range(rule, "source" if option == "--src-range" else "destination", first, last, inverted)
        case "--ctstate" | "--state", [names]:
            _require_states(
                rule, sum(_STATES.get(name, 0) for name in names.split(",")), inverted, or_nat="NAT" in names
            )
        case "--dport" | "--dports" | "--sport" | "--sports", [ports] if re.fullmatch("[0-9,:]+", ports):
            field = "port" if option.startswith("--d") else "source_port"
            _require_ports(rule, field, [tuple(map(int, span.split(":"))) for span in ports.split(",")], inverted)
        case "--mark", [text]:
            mark, _, bits = text.partition("/")
            _require_mark(rule, int(mark, 0), int(bits or "0xffffffff", 0), inverted)
        case "--pol", [name]:
            _require_ipsec(rule, name != "none")
        case "--tcp-flags", [_, _]:
            mask, value = (sum(_FLAG_BITS.get(name, 0) for name in names.split(",")) for names in values)
            _require_flags(rule, mask, value, inverted)
        case "--dst-type", [name] if name in _ADDRESS_TYPES:
            _require_destination_types(rule, 1 << _ADDRESS_TYPES[name], inverted)
        case "--pkt-type", [name] if name in _PACKET_TYPES:
            _require_packet_type(rule, _PACKET_TYPES[name], inverted)
        case "--ctorigdstport" | "--ports" | "--physdev-in" | "--physdev-out", _:
            rule.selects_few |= not inverted
            rule.require_unknown(inverted=inverted)
        case "--tcp-option", _:
            rule.per_packet = "a TCP option"
        case _ if option.startswith(("--packets-", "--bytes-")):
            rule.per_packet = "the counters of a set"
        case _ if (
            option.startswith(("-c", "--comment", "--dir", "--limit", "--hashlimit")) and option != "--hashlimit-above"
        ):
            pass
        case _:
            # To exclude the usual segment sizes or a value of 0 is to select a few packets.
            names_usual = option == "--mss" or any(value.partition("/")[0] == "0x0" for value in values)
            rule.require_unknown(inverted=inverted and not names_usual)


def _is_named(pattern: str, name: str) -> bool:
    return name.startswith(pattern[:-1]) if pattern.endswith("+") else name == pattern
