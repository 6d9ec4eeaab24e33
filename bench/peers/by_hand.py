"""The data paths of other networks, wired by hand: their devices, routes and rules, without their programs."""

import base64
import json
import os
import socket
import struct
from collections.abc import Callable, Iterator

from nacl.public import PrivateKey
from pyroute2 import WireGuard

from bench.namespaces import enter_namespace
from bench.peers.compiled import compile_cilium_bound
from bench.peers.kube_proxy import add_kube_proxy
from bench.peers.testbed import ALLOWED_PORT, Pod, Testbed, add_iptables_rules, run_in, run_ip, write_sysctl
from lab.net import Host, LabError, run
from linux.bpf import tc, tcx
from linux.bpf.elf import parse_object
from linux.bpf.loader import load_object
from linux.netns import run_in_new_namespace

FLANNEL_VXLAN_PORT, WIREGUARD_PORT = 8472, 51820
_CLUSTER_CIDR = "10.244.0.0/16"
_PORT_MAC = "ee:ee:ee:ee:ee:ee"
_POD_IDENTITY = 1000

# What flanneld writes with --ip-masq.
_FLANNEL_RULES = """\
*filter
:FLANNEL-FWD -
-A FORWARD -j FLANNEL-FWD
-A FLANNEL-FWD -s {cluster} -j ACCEPT
-A FLANNEL-FWD -d {cluster} -j ACCEPT
COMMIT
*nat
:FLANNEL-POSTRTG -
-A POSTROUTING -j FLANNEL-POSTRTG
-A FLANNEL-POSTRTG -m mark --mark 0x4000/0x4000 -j RETURN
-A FLANNEL-POSTRTG -s {subnet} -d {cluster} -j RETURN
-A FLANNEL-POSTRTG -s {cluster} -d {subnet} -j RETURN
-A FLANNEL-POSTRTG ! -s {cluster} -d {subnet} -j RETURN
-A FLANNEL-POSTRTG -s {cluster} ! -d 224.0.0.0/4 -j MASQUERADE --random-fully
-A FLANNEL-POSTRTG ! -s {cluster} -d {cluster} -j MASQUERADE --random-fully
COMMIT
"""
# Fewer rules than Felix writes: the reverse path check, the dispatch by interface, and one policy.
_CALICO_RULES = """\
*raw
-A PREROUTING -j MARK --set-xmark 0/0xf0000
-A PREROUTING -i cali+ -j MARK --or-mark 0x40000
-A PREROUTING -m mark --mark 0x40000/0x40000 -m rpfilter --validmark --invert -j DROP
COMMIT
*mangle
-A PREROUTING -m conntrack --ctstate RELATED,ESTABLISHED -j ACCEPT
COMMIT
*filter
:cali-FORWARD -
:cali-from-wl-dispatch -
:cali-to-wl-dispatch -
:cali-workload -
-I FORWARD -j cali-FORWARD
-A FORWARD -m mark --mark 0x10000/0x10000 -j ACCEPT
-A cali-FORWARD -j MARK --set-xmark 0/0xe0000
-A cali-FORWARD -i cali+ -j cali-from-wl-dispatch
-A cali-FORWARD -o cali+ -j cali-to-wl-dispatch
{dispatch}
-A cali-from-wl-dispatch -j DROP
-A cali-to-wl-dispatch -j DROP
-A cali-workload -m conntrack --ctstate RELATED,ESTABLISHED -j ACCEPT
-A cali-workload -m conntrack --ctstate INVALID -j DROP
-A cali-workload -s {cluster} -p tcp --dport {port} -j MARK --or-mark 0x10000
-A cali-workload -s {cluster} -p udp --dport {port} -j MARK --or-mark 0x10000
-A cali-workload -m mark --mark 0x10000/0x10000 -j RETURN
-A cali-workload -j DROP
COMMIT
*nat
-A POSTROUTING -s {cluster} ! -d {cluster} -j MASQUERADE --random-fully
COMMIT
"""


def wire_hosts(testbed: Testbed) -> None:
    """Let the nodes themselves stand for the pods, without any rule. On one node, packets take the loopback device."""
    for pod in testbed.pods:
        pod.namespace, pod.address = pod.node.namespace, pod.node.address


# --- Flannel ---


def wire_flannel_host_gw(testbed: Testbed) -> None:
    _add_node_routes(testbed)
    _wire_flannel_pods(testbed, mtu=1500)


def wire_flannel_vxlan(testbed: Testbed, add_host_rules: Callable[[Testbed], None] = add_kube_proxy) -> None:
    for node in testbed.nodes:
        other = testbed.get_other_node(node)
        mac, other_mac = (f"02:00:00:00:00:0{host.number}" for host in (node, other))
        vxlan = f"vxlan id 1 local {node.address} dev eth0 dstport {FLANNEL_VXLAN_PORT} nolearning udpcsum"
        run_ip(
            node.namespace,
            f"link add flannel.1 address {mac} up type {vxlan}",
            f"addr add {_format_address(node, 0)}/32 dev flannel.1",
            f"neigh add {_format_address(other, 0)} lladdr {other_mac} dev flannel.1 nud permanent",
            f"route add {_format_subnet(other)} via {_format_address(other, 0)} dev flannel.1 onlink",
        )
        run_in(node.namespace, "bridge", "fdb", "add", other_mac, "dev", "flannel.1", "dst", other.address)
    _wire_flannel_pods(testbed, mtu=1450, add_host_rules=add_host_rules)


def find_wireguard_problem() -> str:
    """Return why this kernel cannot run WireGuard, or an empty string."""
    try:
        run_in_new_namespace(lambda: run("ip", "link", "add", "wg0", "type", "wireguard"))
    except LabError:
        return "the kernel has no WireGuard"
    return ""


def wire_flannel_wireguard(testbed: Testbed) -> None:
    keys = {node: PrivateKey.generate() for node in testbed.nodes}
    for node in testbed.nodes:
        other = testbed.get_other_node(node)
        run_ip(
            node.namespace,
            "link add flannel-wg up mtu 1420 type wireguard",
            f"addr add {_format_address(node, 0)}/32 dev flannel-wg",
            f"route add {_CLUSTER_CIDR} dev flannel-wg",
        )
        private, public = (base64.b64encode(bytes(key)).decode() for key in (keys[node], keys[other].public_key))
        endpoint = {"endpoint_addr": other.address, "endpoint_port": WIREGUARD_PORT}
        peer = {"public_key": public, "allowed_ips": [_format_subnet(other)], **endpoint}
        with enter_namespace(node.namespace), WireGuard() as netlink:
            netlink.set("flannel-wg", private_key=private, listen_port=WIREGUARD_PORT, peer=peer)
    _wire_flannel_pods(testbed, mtu=1420)


def _wire_flannel_pods(testbed: Testbed, mtu: int, add_host_rules: Callable[[Testbed], None] = add_kube_proxy) -> None:
    """Give each node a bridge for its subnet, as the CNI plugin `bridge` does, and the rules."""
    for node in testbed.nodes:
        gateway = _format_address(node, 1)
        run_ip(node.namespace, f"link add cni0 up mtu {mtu} type bridge", f"addr add {gateway}/24 dev cni0")
        write_sysctl(node.namespace, "bridge/bridge-nf-call-iptables", 1)
        add_iptables_rules(node.namespace, _FLANNEL_RULES.format(cluster=_CLUSTER_CIDR, subnet=_format_subnet(node)))
    for pod, port in _create_ports(testbed, "veth", mtu):
        run_ip(pod.node.namespace, f"link set {port} master cni0", f"link set {port} type bridge_slave hairpin on")
        gateway = _format_address(pod.node, 1)
        run_ip(pod.namespace, f"addr add {pod.address}/24 dev eth0", f"route add default via {gateway}")
    add_host_rules(testbed)


# --- Calico and Cilium ---


def wire_calico(testbed: Testbed) -> None:
    """Calico's iptables data plane, without encapsulation."""
    ports = _wire_routed_pods(testbed, "cali")
    # Felix keeps its chain ahead of kube-proxy's.
    add_kube_proxy(testbed)
    for node in testbed.nodes:
        dispatch = "\n".join(
            f"-A cali-from-wl-dispatch -i {port} -g cali-workload\n-A cali-to-wl-dispatch -o {port} -g cali-workload"
            for pod, port in ports
            if pod.node == node
        )
        rules = _CALICO_RULES.format(dispatch=dispatch, cluster=_CLUSTER_CIDR, port=ALLOWED_PORT)
        add_iptables_rules(node.namespace, rules)


def wire_cilium_bound(testbed: Testbed) -> None:
    """The programs of cilium_bound.bpf.c. The nodes have neither kube-proxy nor any netfilter rule."""
    content = parse_object(compile_cilium_bound().read_bytes())
    ports = _wire_routed_pods(testbed, "lxc")
    for node in testbed.nodes:
        programs, maps = load_object(content)
        maps["policy"].set(struct.pack("=III", 64, _POD_IDENTITY, socket.htons(ALLOWED_PORT)), bytes(4))
        with enter_namespace(node.namespace):
            _attach_ingress("eth0", programs["from_underlay"])
            for pod, port in ports:
                address = socket.inet_aton(pod.address)
                maps["identities"].set(struct.pack("=I4s", 32, address), struct.pack("=I", _POD_IDENTITY))
                if pod.node == node:
                    pod_mac = json.loads(run_in(pod.namespace, "ip", "-j", "link", "show", "eth0"))[0]["address"]
                    macs = bytes.fromhex((pod_mac + _PORT_MAC).replace(":", ""))
                    maps["endpoints"].set(address, macs + struct.pack("=I", socket.if_nametoindex(port)))
                    _attach_ingress(port, programs["from_pod"])
        for descriptor in programs.values():
            os.close(descriptor)
        for bpf_map in maps.values():
            bpf_map.close()
    # Cilium replaces a Service's address in connect(), so the packets are those of a direct connection.
    testbed.service = testbed.server.address


def _attach_ingress(interface: str, program: int) -> None:
    """Attach by tcx where the kernel has it, as Cilium does. A tc filter costs more."""
    index = socket.if_nametoindex(interface)
    if tcx.is_usable(index, program):
        tcx.ensure_program(index, program, "ingress")
    else:
        tc.attach(index, {"ingress": program})


def _wire_routed_pods(testbed: Testbed, prefix: str) -> list[tuple[Pod, str]]:
    """Give each pod a host route to its port, which answers for the pod's gateway by proxy ARP. Returns the ports."""
    _add_node_routes(testbed)
    ports = list(_create_ports(testbed, prefix, mtu=1500))
    for pod, port in ports:
        run_ip(pod.node.namespace, f"link set {port} address {_PORT_MAC}", f"route add {pod.address} dev {port}")
        write_sysctl(pod.node.namespace, f"ipv4/conf/{port}/proxy_arp", 1)
        write_sysctl(pod.node.namespace, f"ipv4/neigh/{port}/proxy_delay", 0)
        routes = ("route add 169.254.1.1 dev eth0", "route add default via 169.254.1.1")
        run_ip(pod.namespace, f"addr add {pod.address}/32 dev eth0", *routes)
    return ports


# --- common to all ---


def _create_ports(testbed: Testbed, prefix: str, mtu: int) -> Iterator[tuple[Pod, str]]:
    """Choose each pod's address and create its veth pair. Yields the pod and the name of the node's end."""
    for number, pod in enumerate(testbed.pods, 2):
        pod.address, port = _format_address(pod.node, number), f"{prefix}{number}"
        peer = f"peer name eth0 mtu {mtu} netns {pod.namespace}"
        run_ip(pod.node.namespace, f"link add {port} up mtu {mtu} type veth {peer}")
        run_ip(pod.namespace, "link set eth0 up")
        yield pod, port


def _add_node_routes(testbed: Testbed) -> None:
    for node in testbed.nodes:
        other = testbed.get_other_node(node)
        run_ip(node.namespace, f"route add {_format_subnet(other)} via {other.address}")


def _format_address(node: Host, number: int) -> str:
    return f"10.244.{node.number}.{number}"


def _format_subnet(node: Host) -> str:
    return f"{_format_address(node, 0)}/24"
