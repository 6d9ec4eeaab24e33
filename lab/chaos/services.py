"""Gives the lasting container of each host a Service address, with the packet rules of kube-proxy.

The client's host translates the address (DNAT), and br_netfilter lets it translate the bridged replies back. Every host
drops what conntrack finds invalid, so a connection of which conntrack has lost track stalls or is reset.
"""

from collections.abc import Mapping
from pathlib import Path

from lab.chaos.cluster import PREFIX6, Cluster
from lab.chaos.delivery import Endpoint, Traffic
from lab.chaos.plan import Release
from lab.net import inside, run, run_ip
from lab.router import RANGE

_SYSCTLS = (
    "ipv4.ip_forward", "ipv6.conf.all.forwarding", "bridge.bridge-nf-call-iptables", "bridge.bridge-nf-call-ip6tables",
)  # fmt: skip
_TABLE = """table inet services {{
    chain translate {{
        type nat hook prerouting priority dstnat
        {translations}
    }}
    chain forward {{
        type filter hook forward priority filter
        ct state invalid drop
    }}
}}
"""


class Services:
    """The Services of a cluster. `problem` says why this machine can have none."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._endpoints: Mapping[int, Endpoint] = {}
        has_br_netfilter = Path("/proc/sys/net/bridge").exists()
        self.problem = "" if has_br_netfilter else "br_netfilter is not loaded (modprobe br_netfilter)"
        current = [host for host, node in cluster.nodes.items() if node.release is Release.CURRENT]
        self._hosts = current if has_br_netfilter else []

    def find_address(self, client: Endpoint, server: Endpoint, family: Traffic) -> str | None:
        """Return the address of the server's Service, or None if the client's host translates none."""
        return _make_address(server.host, family) if client.host in self._hosts else None

    def set_endpoints(self, endpoints: Mapping[int, Endpoint]) -> None:
        """Point each host's Service at this container, which can then reach all Services."""
        previous, self._endpoints = self._endpoints, endpoints
        for host in self._hosts if endpoints != previous else ():
            if endpoints[host] is not previous.get(host):
                self._add_routes(endpoints[host])
            self._load_rules(host, "add table inet services\ndelete table inet services")

    def reload_firewall(self, host: int) -> None:
        """Replace all rules of a host by ours in one transaction, as a reload of nftables.service does."""
        self._load_rules(host, "flush ruleset")

    def _load_rules(self, host: int, removal: str) -> None:
        translations = "\n".join(
            f"{version} daddr {_make_address(number, family)} dnat {version} to {endpoint.find_address(family)}"
            for number, endpoint in self._endpoints.items()
            for family, version in ((Traffic.IPV4, "ip"), (Traffic.IPV6, "ip6"))
        )
        script = f"{removal}\n{_TABLE.format(translations=translations)}"
        run(*inside(self._cluster.nodes[host].host.namespace, "nft", "-f", "-"), stdin=script)

    def _add_routes(self, container: Endpoint) -> None:
        """Route the Services to the bridge's MAC address, which outlasts its IP addresses when state is lost."""
        node = self._cluster.nodes[container.host]
        run(*inside(node.host.namespace, "sysctl", "-qw", *(f"net.{name}=1" for name in _SYSCTLS)))
        run_ip(node.host.namespace, *(f"route replace {net} dev weave metric 2000" for net in (RANGE, f"{PREFIX6}/64")))
        bridge, commands = node.list_interfaces()["weave"]["address"], []
        for host in self._cluster.nodes:
            for address in (_make_address(host, Traffic.IPV4), _make_address(host, Traffic.IPV6)):
                # With the attributes of the route to 224.0.0.0/4, it would share that route's cached multicast entry.
                commands.append(f"route add {address} dev ethwe proto static")
                commands.append(f"neigh add {address} lladdr {bridge} dev ethwe")
        run_ip(container.name, *commands)


def _make_address(host: int, family: Traffic) -> str:
    return f"fd00:96::{host}" if family is Traffic.IPV6 else f"10.96.0.{host}"
