"""Several clusters at once, with equal pod ranges, at sites that a router joins as the Internet would.

The namespace of a cluster's control plane is also the gateway of its site. The nodes of a public site can be reached
from all sites. Behind NAT, every connection gets a random port, and only the API server can be reached from outside.
The administrator works on the router, and reaches each API server also while its site is cut off from the others.
"""

import contextlib
import dataclasses
import json
import subprocess
from collections.abc import Callable, Collection, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Any, Self

from lab.kubernetes.artifacts import Artifacts
from lab.kubernetes.cluster import TIMEOUT_S, Cluster, compose_admin_prefix
from lab.kubernetes.enclosure import Enclosure, list_enclosures
from lab.kubernetes.settings import API_PORT, PREFIX_LENGTHS, Settings
from lab.net import load_factor, run

MAX_CLUSTERS = 9
_FORWARDING = ("sysctl", "--quiet", "--ignore", "net.ipv4.ip_forward=1", "net.ipv6.conf.all.forwarding=1")
_ROUTER_RULES = """
table inet router {
    set cut { type ifname . ifname; }
    chain forward { type filter hook forward priority filter; iifname . oifname @cut drop; }
}
"""
_NAT_RULES = f"""
table inet gateway {{
    chain outbound {{ type nat hook postrouting priority srcnat; oifname wan masquerade fully-random; }}
    chain forward {{ type filter hook forward priority filter; ct state invalid drop; iifname wan ct state new drop; }}
    chain input {{
        type filter hook input priority filter
        tcp dport {API_PORT} accept
        iifname wan ct state new drop
    }}
}}
"""


class ClusterSet:
    """Running clusters by name. They end with `close`, with the `with` block, or with this process.

    The router has an interface for each site, with the name of its cluster.
    """

    def __init__(self, router: Enclosure, clusters: Mapping[str, Cluster]) -> None:
        self.router = router
        self.clusters = dict(clusters)
        # It has a context for each cluster.
        self.kubeconfig = router.directory / "admin.conf"
        self.enter = compose_admin_prefix(router, next(iter(clusters.values())).artifacts, self.kubeconfig)

    @classmethod
    def start(
        cls, prefix: str, artifacts: Artifacts, settings: Settings, names: Sequence[str], behind_nat: Collection[str]
    ) -> Self:
        """Start empty clusters. `prefix` is the name of the router's enclosure, and begins those of the others."""
        with contextlib.ExitStack() as stack:
            router = Enclosure.create(prefix)
            stack.callback(router.close)

            def start_cluster(site: int, name: str) -> Cluster:
                own = dataclasses.replace(settings, site=site, slow_dns=True)
                return stack.enter_context(Cluster.start(f"{prefix}.{name}", artifacts, own))

            with ThreadPoolExecutor() as pool:
                clusters = dict(zip(names, pool.map(start_cluster, range(len(names)), names), strict=True))
            cluster_set = cls(router, clusters)
            cluster_set._connect_sites(behind_nat)
            stack.pop_all()
        return cluster_set

    @classmethod
    def attach(cls, prefix: str) -> Self:
        """Return the clusters that another process has started."""
        enclosures = [name for name in list_enclosures() if name.startswith(f"{prefix}.")]
        return cls(Enclosure(prefix), {name.removeprefix(f"{prefix}."): Cluster.attach(name) for name in enclosures})

    def __getitem__(self, name: str) -> Cluster:
        return self.clusters[name]

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *error: object) -> None:
        self.close()

    def close(self) -> None:
        """End all clusters, and remove all their traces."""
        with contextlib.closing(self.router):
            self.call_for_each(Cluster.close)

    def call_for_each(self, function: Callable[[Cluster], object]) -> None:
        """Call a function for all clusters at the same time."""
        with ThreadPoolExecutor() as pool:
            list(pool.map(function, self.clusters.values()))

    def run(self, *command: str, stdin: str = "", timeout: float = TIMEOUT_S) -> subprocess.CompletedProcess[str]:
        """Run a command of the administrator of all clusters in the checkout, and return its exit code and output."""
        words, limit = [*self.enter, *command], timeout * load_factor()
        return subprocess.run(words, input=stdin, capture_output=True, text=True, timeout=limit, check=False)

    def cut_link(self, one: str, other: str) -> None:
        """Drop all packets between two sites silently."""
        pairs = f'"{one}" . "{other}", "{other}" . "{one}"'
        run(*self.router.enter_network, "nft", f"add element inet router cut {{ {pairs} }}")

    def heal_links(self) -> None:
        """Undo every `cut_link`."""
        run(*self.router.enter_network, "nft", "flush set inet router cut")

    def describe_state(self) -> str:
        """Return the state of each cluster, to explain a failure."""
        return "\n".join(f"=== {name}\n{cluster.describe_state()}" for name, cluster in self.clusters.items())

    def _connect_sites(self, behind_nat: Collection[str]) -> None:
        run(*self.router.enter_network, *_FORWARDING)
        run(*self.router.enter_network, "ip", "link", "set", "lo", "up")
        run(*self.router.enter_network, "nft", "-f", "-", stdin=_ROUTER_RULES)
        servers = {name: self._connect_site(name, is_public=name not in behind_nat) for name in self.clusters}
        self.kubeconfig.touch(mode=0o600)
        self.kubeconfig.write_text(json.dumps(compose_kubeconfig(self.clusters, servers)))

    def _connect_site(self, name: str, *, is_public: bool) -> str:
        """Link a site's gateway to the router, and return the URL at which the router reaches its API server."""
        gateway, settings = self[name].enclosure, self[name].settings
        site = settings.site
        near, far = ((f"198.51.100.{4 * site + host}", f"2001:db8:{site + 1}::{host}") for host in (1, 2))
        router_lines = [f"link add name {name} up type veth peer name wan netns {gateway.pid}"]
        gateway_lines = ["link set wan up"]
        for family, suffix in enumerate(settings.select_families(("/30", "/64 nodad"))):
            router_lines.append(f"address add {near[family]}{suffix} dev {name}")
            gateway_lines += [f"address add {far[family]}{suffix} dev wan", f"route add default via {near[family]}"]
            if is_public:
                network = f"{settings.compute_addresses(0)[family]}/{PREFIX_LENGTHS[family]}"
                router_lines.append(f"route add {network} via {far[family]}")
        # If br_netfilter is loaded, the NAT rules would also apply to frames between the nodes.
        bridge_settings = (f"net.bridge.bridge-nf-call-{table}=0" for table in ("iptables", "ip6tables"))
        run(*gateway.enter_network, *_FORWARDING, *bridge_settings)
        if not is_public:
            run(*gateway.enter_network, "nft", "-f", "-", stdin=_NAT_RULES)
        run(*self.router.enter_network, "ip", "-batch", "-", stdin="\n".join(router_lines))
        run(*gateway.enter_network, "ip", "-batch", "-", stdin="\n".join(gateway_lines))
        return f"https://{far[0]}:{API_PORT}"


def compose_kubeconfig(clusters: Mapping[str, Cluster], servers: Mapping[str, str]) -> dict[str, Any]:
    """Return a kubeconfig with a context for each cluster, whose API server is at the URL in `servers`."""
    merged: dict[str, Any] = {"apiVersion": "v1", "kind": "Config", "clusters": [], "users": [], "contexts": []}
    for name, cluster in clusters.items():
        own = json.loads(cluster.kubeconfig.read_text())
        server = own["clusters"][0]["cluster"] | {"server": servers[name], "tls-server-name": "kubernetes"}
        merged["clusters"].append({"name": name, "cluster": server})
        merged["users"].append({"name": name, "user": own["users"][0]["user"]})
        merged["contexts"].append({"name": name, "context": {"cluster": name, "user": name}})
    return merged | {"current-context": next(iter(clusters))}
