"""The rules that kube-proxy writes for Services with three endpoints each, in its iptables or nftables mode."""

from collections.abc import Iterator, Mapping, Sequence
from ipaddress import ip_network

from bench.node.layout import NODE_NAMESPACE, Pod
from lab.net import inside, run

PORT = 80
# By the index of an address in `Pod.addresses`.
_RANGES = ip_network("10.96.0.0/16"), ip_network("fd96::/112")
_IPTABLES_HOOKS = """\
*filter
:KUBE-FORWARD -
:KUBE-SERVICES -
-I FORWARD -j KUBE-FORWARD
-I FORWARD -m conntrack --ctstate NEW -j KUBE-SERVICES
-A KUBE-FORWARD -m conntrack --ctstate INVALID -j DROP
-A KUBE-FORWARD -m mark --mark 0x4000/0x4000 -j ACCEPT
-A KUBE-FORWARD -m conntrack --ctstate RELATED,ESTABLISHED -j ACCEPT
COMMIT
*nat
:KUBE-POSTROUTING -
:KUBE-SERVICES -
-I PREROUTING -j KUBE-SERVICES
-I OUTPUT -j KUBE-SERVICES
-I POSTROUTING -j KUBE-POSTROUTING
-A KUBE-POSTROUTING -m mark ! --mark 0x4000/0x4000 -j RETURN
-A KUBE-POSTROUTING -j MASQUERADE --random-fully"""
_NFT_TABLE = """\
table {ip} kube-proxy {{
    map service-ips {{ type {address_type} . inet_proto . inet_service : verdict; }}
    chain services {{ {ip} daddr . meta l4proto . th dport vmap @service-ips; }}
    chain nat-prerouting {{ type nat hook prerouting priority -100; jump services; }}
    chain nat-output {{ type nat hook output priority -100; jump services; }}
    chain nat-postrouting {{ type nat hook postrouting priority 100; mark & 0x4000 != 0 masquerade fully-random; }}
}}"""
Endpoints = Mapping[int, Sequence[Pod]]


def locate_service(number: int, family: int) -> str:
    return str(_RANGES[family][256 + number])


def write_services(mode: str, services: Endpoints, *, creates: bool = False) -> None:
    """Create Services, or replace their endpoints, in one transaction for each family. Blocks."""
    for family in range(len(next(iter(services.values()))[0].addresses)):
        if mode == "nftables":
            command, lines = ["nft", "-f", "-"], _format_nftables(services, family, creates)
        else:
            command = ["ip6tables-restore" if family else "iptables-restore", *([] if creates else ["--noflush"])]
            lines = _format_iptables(services, family, creates)
        run(*inside(NODE_NAMESPACE, *command), stdin="\n".join(lines) + "\n")


def _format_endpoint(pod: Pod, family: int) -> str:
    return f"[{pod.addresses[1]}]:{PORT}" if family else f"{pod.addresses[0]}:{PORT}"


def _format_iptables(services: Endpoints, family: int, creates: bool) -> Iterator[str]:
    yield _IPTABLES_HOOKS if creates else "*nat"
    for number, pods in services.items():
        service = f"KUBE-SVC-{number:016}"
        yield f":{service} -"
        for index, pod in enumerate(pods):
            endpoint, remaining = f"KUBE-SEP-{number:015}{index}", len(pods) - index
            choice = f"-m statistic --mode random --probability {1 / remaining:.5f}" if remaining > 1 else ""
            yield f":{endpoint} -"
            yield f"-A {service} {choice} -j {endpoint}"
            yield f"-A {endpoint} -s {pod.addresses[family]} -j MARK --or-mark 0x4000"
            yield f"-A {endpoint} -p tcp -j DNAT --to-destination {_format_endpoint(pod, family)}"
        if creates:
            yield f"-A KUBE-SERVICES -d {locate_service(number, family)} -p tcp --dport {PORT} -j {service}"
    yield "COMMIT"


def _format_nftables(services: Endpoints, family: int, creates: bool) -> Iterator[str]:
    ip = "ip6" if family else "ip"
    table, verb = f"{ip} kube-proxy", "add" if creates else "flush"
    if creates:
        yield _NFT_TABLE.format(ip=ip, address_type="ipv6_addr" if family else "ipv4_addr")
    for number, pods in services.items():
        service, chains = f"service-{number}", [f"endpoint-{number}-{index}" for index in range(len(pods))]
        yield from (f"{verb} chain {table} {chain}" for chain in (service, *chains))
        for chain, pod in zip(chains, pods, strict=True):
            yield f"add rule {table} {chain} {ip} saddr {pod.addresses[family]} mark set mark | 0x4000"
            yield f"add rule {table} {chain} meta l4proto tcp dnat to {_format_endpoint(pod, family)}"
        verdicts = ", ".join(f"{index} : goto {chain}" for index, chain in enumerate(chains))
        yield f"add rule {table} {service} numgen random mod {len(pods)} vmap {{ {verdicts} }}"
        if creates:
            key = f"{locate_service(number, family)} . tcp . {PORT}"
            yield f"add element {table} service-ips {{ {key} : goto {service} }}"
