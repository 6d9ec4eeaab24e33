"""Generates rulesets for nft and iptables from a seed."""

from random import Random

from tests.weave_py.router.bridge.foreign_rules.site import OPEN_PORT

# A rule has at most one match of each group. `!` marks the place of an optional negation.
_NFT_MATCHES = (
    ("iifname ! weave", "iifname ! docker0", 'iifname ! "eth*"', "iif ! eth0", "iifname ! { lo, weave }",
     "iifname ! @interfaces", "oifname ! eth0", "iifname . meta l4proto { eth0 . tcp, weave . udp }"),
    ("ip saddr ! 10.32.0.0/12", "ip saddr ! 192.0.2.9", "ip saddr ! { 10.0.0.0/8, 172.16.0.0/12 }",
     "ip saddr ! @networks", "ip daddr ! 192.0.2.0/24", "ip daddr ! 10.32.0.1-10.32.0.9", "ip6 saddr ! fe80::/10",
     "ip saddr 192.0.2.9 ip daddr 192.0.2.1"),
    ("tcp dport ! 6783", "udp dport ! 53", "tcp dport ! { 53, 80 }", "udp dport ! { 50-60, 6000-6782 }",
     "th dport ! @ports", "tcp dport ! 6783-6784", "udp sport ! 53", "meta l4proto ! { icmp, udp }",
     "ip protocol ! tcp", "tcp flags & (syn | ack) ! syn", "meta l4proto . th dport { tcp . 6783, udp . 53 }"),
    ("ct state ! new", "ct state invalid", "ct state { new, untracked }", "ct status dnat", "pkttype ! host",
     "fib daddr type ! local", "fib daddr type { broadcast, multicast }", "limit rate 100/second burst 100 packets"),
)  # fmt: skip
_IPTABLES_MATCHES = (
    ("! -i weave", "! -i docker0", "! -i eth+"),
    ("! -s 10.32.0.0/12", "! -s 192.0.2.9", "! -d 192.0.2.0/24", "-m iprange ! --dst-range 10.32.0.1-10.32.0.9"),
    ("-p tcp ! --dport 6783", "-p udp ! --dport 53", "-p tcp -m multiport ! --dports 53,6000:6783", "! -p udp",
     "-p udp ! --sport 53", "-p tcp ! --syn", "-p icmp --icmp-type 8", "-p udp ! --dport 54:6783",
     "-p udp --sport 67 --dport 53"),
    ("-m conntrack ! --ctstate NEW", "-m state ! --state INVALID", "-m conntrack ! --ctstate RELATED,DNAT",
     "-m addrtype ! --dst-type LOCAL", "-m addrtype ! --dst-type BROADCAST", "-m pkttype ! --pkt-type multicast",
     "-m limit --limit 100/s --limit-burst 100", "-m comment --comment note"),
)  # fmt: skip
_NFT_UNMODELLED = ("meta length ! 20-50", "ip ttl ! 64", 'limit name "flood"', "limit rate over 100 mbytes/second")
_IPTABLES_UNMODELLED = ("-m length ! --length 20:50", "-m mark ! --mark 1", "-m recent ! --rcheck")
_NFT_OBJECTS = """
    set interfaces { type ifname; elements = { docker0, eth0 }; }
    set networks { type ipv4_addr; flags interval; elements = { 10.0.0.0/11, 192.0.2.0/29, 192.0.2.8/31 }; }
    set ports { type inet_service; elements = { 53, 443 }; }
    limit flood { rate over 100 mbytes/second; }
"""
# A chain jumps only to earlier ones.
_USER_CHAINS, _BASE_CHAINS = ("inner", "middle", "outer"), ("INPUT", "FORWARD")


def generate_nft(random: Random, *, is_modelled: bool) -> str:
    groups = _NFT_MATCHES if is_modelled else (*_NFT_MATCHES, _NFT_UNMODELLED)
    lines = ["flush ruleset", "table inet generated {", _NFT_OBJECTS]
    for depth, chain in enumerate((*_USER_CHAINS, *_BASE_CHAINS)):
        lines.append(f"chain {chain} {{")
        if chain in _BASE_CHAINS:
            lines.append(f"type filter hook {chain.lower()} priority 0; policy {random.choice(('accept', 'drop'))};")
            lines += ["ct state established accept", f"tcp dport {OPEN_PORT} accept"]
        jumps = [f"{verb} {target}" for verb in ("jump", "goto") for target in _USER_CHAINS[:depth]]
        verdicts = ["accept", "accept", "drop", "return", *jumps]
        by_interface = f"iifname vmap {{ weave : {random.choice(verdicts)}, eth0 : {random.choice(verdicts)} }}"
        first, second = random.choices(verdicts, k=2)
        by_interval = f"th dport vmap {{ 1-53 : {first}, 54-{random.choice((6782, 6783))} : {second} }}"
        by_pair = f"iifname . th dport vmap {{ weave . 53 : {first}, eth0 . 6783 : {second} }}"
        maps = by_interface, by_interval, by_pair
        rules = _generate_rules(random, groups, "!=", [*verdicts, "reject", "counter", *maps])
        # nft refuses a rule with both IP versions.
        lines += [*(rule for rule in rules if "ip6" not in rule or "ip " not in rule), "}"]
    return "\n".join([*lines, "}", ""])


def generate_iptables(random: Random, *, is_modelled: bool) -> str:
    groups = _IPTABLES_MATCHES if is_modelled else (*_IPTABLES_MATCHES, _IPTABLES_UNMODELLED)
    lines = ["*filter", *(f":{chain} - [0:0]" for chain in _USER_CHAINS)]
    lines += [f":{chain} {random.choice(('ACCEPT', 'DROP'))} [0:0]" for chain in _BASE_CHAINS]
    for depth, chain in enumerate((*_USER_CHAINS, *_BASE_CHAINS)):
        jumps = [f"{option} {target}" for option in ("-j", "-g") for target in _USER_CHAINS[:depth]]
        targets = ["-j ACCEPT", "-j ACCEPT", "-j DROP", "-j REJECT", "-j RETURN", "-j LOG", *jumps]
        rules = _generate_rules(random, groups, "!", targets)
        if chain in _BASE_CHAINS:
            rules[:0] = "-m conntrack --ctstate ESTABLISHED -j ACCEPT", f"-p tcp --dport {OPEN_PORT} -j ACCEPT"
        lines += [f"-A {chain} {rule}" for rule in rules]
    return "\n".join([*lines, "COMMIT", ""])


def _generate_rules(random: Random, groups, negation: str, actions) -> list[str]:
    rules = []
    for _ in range(random.randrange(7)):
        matches = [random.choice(group) for group in groups if random.random() < 0.4]
        words = [match.replace("!", random.choice(("", "", negation))) for match in matches]
        rules.append(" ".join([*words, random.choice(actions)]))
    return rules
