"""What weave-npc reports about another plugin's network. A *limit* always holds there, so it is no finding."""

from collections.abc import Iterable

from weave_py.policy.model.ranges import Network
from weave_py.policy.problems import declare_failure, declare_warning
from weave_py.policy.standalone.wiring import ROUTED, Wiring

UNTESTED_NETWORK = declare_failure(
    "network",
    remedy="use Flannel, or the CNI plugin bridge or ptp with addresses from each Node's podCIDRs, and recreate "
    "the pods of a former plugin; after a reboot, wait for the kubelet",
    summary="without the router: the pods' network is not one of those tested, and may bypass the rules",
)
WRONG_BRIDGE = declare_failure(
    "wrong-bridge", "the pods' bridge is {found}, not {expected}", "remove networkPolicy.bridge, or set it to {found}"
)
RESULTS_MISSING = declare_failure(
    "cni-results",
    "the container runtime has recorded no pod for the ports {error}",
    "use containerd or CRI-O, and cniVersion 0.3.0 or later; if /var/lib/cni was deleted, recreate the node's pods",
)
# With this problem the rules stay as they are, and new ports closed.
PORTS_UNREAD = declare_failure("ports", "the pods' ports cannot be read: {error}")._replace(fails_ready=False)
GATE_REFUSED = declare_failure("gate", "new pods are not closed and opened: {error}")
PODS_MASQUERADED = declare_failure(
    "masquerade",
    "this node masquerades connections between pods, so the policies of other nodes cannot recognise the client",
    "turn off ipMasq in the CNI configuration and recreate the pods, or exempt the pod range from masquerading",
)
# With these problems, the rules may not do what the policies specify.
RULE_FAULTS = UNTESTED_NETWORK, RESULTS_MISSING, PORTS_UNREAD, GATE_REFUSED, PODS_MASQUERADED
BRIDGE_FIREWALLED = declare_warning(
    "forward-policy",
    "weave-npc has turned on br_netfilter, so packets between local pods now meet the drop policy of {error}",
    "accept the packets of the pods' bridge there, and then set the sysctl net.bridge.bridge-nf-call-iptables to 1",
)
SECOND_CONTROLLER = declare_warning(
    "second-controller",
    "another policy controller has rules ({error}); both must allow a connection, and it enforces audited policies",
    "turn it off and remove its rules; k3s has --disable-network-policy, and Flannel's chart netpol.enabled",
)
SANDBOXES_WAITING = declare_warning(
    "waiting-pods",
    "the sandboxes at {error} are closed, since the API server does not list their pods",
    "wait for deleted pods to end; for a static pod, look in the kubelet's log why it has no mirror pod",
)
CONNECTIONS_KEPT = declare_warning("conntrack", "{error}: a new pod may inherit the connections of its address")


def describe_limits(
    wiring: Wiring, bridge: str, networks: Iterable[Network], *, closes_new_pods: bool
) -> dict[str, str]:
    """Return the ways past a policy that are open on this node, by key."""
    limits = {"boot": "after a boot, pods that start before weave-npc are unfiltered until it is ready"}
    limits["checksum"] = "a pod with CAP_NET_RAW can reach other ports of a peer that its egress rules allow: drop it"
    if bridge != ROUTED:
        limits["spoofing"] = (
            f"on {bridge}, a pod with CAP_NET_RAW or CAP_NET_ADMIN can use another's address: drop both"
        )
        if any(network.version == 6 for network in networks):
            # IP_FREEBIND needs no capability, and only IPv4 checks the source when a packet is sent.
            limits["spoofing6"] = f"on {bridge}, any pod can send, though not receive, with another's IPv6 address"
    if wiring.vxlan_ports:
        ports = ", ".join(map(str, sorted(wiring.vxlan_ports)))
        limits["tunnel"] = f"any process on a host that reaches UDP port {ports} of this node can use a pod's address"
        limits["tunnel"] += "; while a policy is enforced, pods cannot send to that port of any address"
    if wiring.has_ipip:
        limits["ipip"] = "any host that can send IPIP to this node can use a pod's address"
        limits["ipip"] += "; while a policy is enforced, pods cannot send IPIP"
    if not closes_new_pods:
        limits["startup"] = "with --startup=open, a pod is unfiltered until weave-npc has written its rules"
    return limits
