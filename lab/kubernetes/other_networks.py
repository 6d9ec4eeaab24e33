"""Gives a cluster Flannel's network without its daemon: the real CNI plugins, and its devices, routes and rules."""

import json
from ipaddress import ip_network
from typing import Any, Literal

from lab.kubernetes.cluster import Cluster
from lab.kubernetes.node import Node

Backend = Literal["host-gw", "vxlan"]
RANGES = ("10.244.0.0/16", "fd00:244::/32")
VXLAN_PORT = 8472


def list_pod_cidrs(number: int) -> tuple[str, str]:
    return f"10.244.{number}.0/24", f"fd00:244:{number}::/64"


def define_plugin(plugin: str, cidrs: tuple[str, ...]) -> dict[str, Any]:
    """Return the configuration that Flannel's plugin passes to `bridge`, or the same for another plugin."""
    routes = [{"dst": "::/0" if ":" in cidr else "0.0.0.0/0"} for cidr in cidrs]
    ipam = {"type": "host-local", "ranges": [[{"subnet": cidr}] for cidr in cidrs], "routes": routes}
    return {"type": plugin, "isGateway": True, "hairpinMode": True, "ipMasq": False, "mtu": 1400, "ipam": ipam}


def install_network(cluster: Cluster, plugin: str, backend: Backend) -> None:
    """Connect the nodes, and wait until CoreDNS runs."""
    for number, node in enumerate(cluster.nodes, 1):
        cidrs = cluster.settings.select_families(list_pod_cidrs(number))
        cluster.kubectl(
            "patch", "node", node.name, "-p", json.dumps({"spec": {"podCIDR": cidrs[0], "podCIDRs": cidrs}})
        )
        node.run("sysctl", "-w", "net.ipv6.conf.all.forwarding=1")
        for family, cidr in enumerate(cidrs):
            node.run("ip", "-batch", "-", stdin="\n".join(_connect_node(cluster, number, family, backend)))
            _add_rules(node, RANGES[family], cidr)
        node.run("cp", f"/usr/lib/cni/{plugin}", "/usr/lib/cni/host-local", "/opt/cni/bin/")
        plugins = [define_plugin(plugin, cidrs), {"type": "portmap", "capabilities": {"portMappings": True}}]
        conflist = {"cniVersion": "1.0.0", "name": "cbr0", "plugins": plugins}
        node.run("tee", "/etc/cni/net.d/10-flannel.conflist", stdin=json.dumps(conflist))
    cluster.await_nodes()
    cluster.await_rollout("deployment/coredns")


def _connect_node(cluster: Cluster, number: int, family: int, backend: Backend) -> list[str]:
    """Return the node's commands for `ip`. A VXLAN device is created here, since its FDB needs another program."""
    node, device = cluster.nodes[number - 1], ("flannel.1", "flannel-v6.1")[family]
    peers = {at: peer.addresses[family] for at, peer in enumerate(cluster.nodes, 1) if at != number}
    networks = {at: ip_network(list_pod_cidrs(at)[family]) for at in (number, *peers)}
    if backend == "host-gw":
        return [f"route add {networks[at]} via {address}" for at, address in peers.items()]
    mac = f"02:f1:00:00:0{family}:0{{}}".format
    options = f"id 1 local {node.addresses[family]} dev eth0 dstport {VXLAN_PORT} nolearning"
    node.run(*f"ip link add {device} address {mac(number)} up type vxlan {options}".split())
    lines = [f"address add {networks[number][0]} dev {device} nodad"]
    for at, address in peers.items():
        node.run("bridge", "fdb", "add", mac(at), "dev", device, "dst", address)
        lines.append(f"neighbour add {networks[at][0]} lladdr {mac(at)} dev {device} nud permanent")
        lines.append(f"route add {networks[at]} via {networks[at][0]} dev {device} onlink")
    return lines


def _add_rules(node: Node, pods: str, own: str) -> None:
    """Those of `flanneld --ip-masq`."""
    program, groups = ("ip6tables", "ff00::/8") if ":" in pods else ("iptables", "224.0.0.0/4")
    for rule in (
        "-t nat -N FLANNEL-POSTRTG",
        "-t nat -A POSTROUTING -j FLANNEL-POSTRTG",
        f"-t nat -A FLANNEL-POSTRTG -s {pods} -d {pods} -j RETURN",
        f"-t nat -A FLANNEL-POSTRTG ! -s {pods} -d {own} -j RETURN",
        f"-t nat -A FLANNEL-POSTRTG -s {pods} ! -d {groups} -j MASQUERADE",
        f"-t nat -A FLANNEL-POSTRTG ! -s {pods} -d {pods} -j MASQUERADE",
        f"-A FORWARD -s {pods} -j ACCEPT",
        f"-A FORWARD -d {pods} -j ACCEPT",
    ):
        node.run(program, *rule.split())
