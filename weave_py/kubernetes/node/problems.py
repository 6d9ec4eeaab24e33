"""Checks whether a node's router can watch its Kubernetes cluster, and uses the password in the Secret."""

from collections.abc import Iterator, Sequence

from linux import sysctl
from linux.netlink.rtnetlink import Rtnetlink
from weave_py.kubernetes.node.password_secret import SecretState
from weave_py.shared.runtime.check import Check, CheckedHost
from weave_py.shared.runtime.finding import EDIT_PROXY, RESTART_PROXY, Finding, Severity
from weave_py.shared.runtime.hooks import LIST_CHECKS
from weave_py.shared.runtime.problems import ProblemType

_REMEDIES = {
    "unknown-node": "set HOSTNAME from spec.nodeName, as deploy/weave-daemonset.yaml does",
    "certificate": "correct the certificate of the API server, or the service account's ca.crt",
    "http-401": "delete the node's weave-net pod, so that it gets a new token",
    "http-403": "restore the RBAC rules of the manifest: kubectl apply -f deploy/weave-daemonset.yaml",
}
_DEFAULT_REMEDY = "check the API server and the node's connection to it: kubectl get --raw /readyz"
_MAX_NAMES = 5

CLUSTER_NOT_WATCHED = ProblemType(
    "cluster-not-watched",
    "cluster",
    Severity.ERROR,
    "this node does not learn of changes in its cluster: {problem}",
    "{remedy}",
)
CLUSTER_SPLIT = ProblemType(
    "cluster-split",
    "cluster",
    Severity.ERROR,
    "the cluster is split: the address ring of {names} is not that of the other nodes",
    "drain and power off all of these nodes, run 'kubectl delete node {nodes}', and power them on a minute later; "
    "then restore the labels and taints that you had given them",
    event_reason="ConnectionFailed",
)
BRIDGE_NETFILTER_OFF = ProblemType(
    "bridge-netfilter-off",
    "cluster",
    Severity.ERROR,
    "net.bridge.{subject} is {value}, so replies from a Service's pods are not translated",
    "{modprobe}sysctl -w net.bridge.{subject}=1",
)
DETACHED_PODS = ProblemType(
    "detached-pods",
    "cluster",
    Severity.ERROR,
    "running pods have had no network since an uninstallation: {pods}",
    "delete them, so that they are created again; until then other pods may get their addresses",
)
POD_RANGE_OVERLAP = ProblemType(
    "pod-range-overlap",
    "cluster",
    Severity.ERROR,
    "{overlap}, which pods therefore cannot reach",
    "run 'kubectl weave uninstall', install with another ipam.range, and recreate pods; or {alternative}",
)
PODS_MASQUERADED = ProblemType(
    "pods-masqueraded",
    "cluster",
    Severity.WARNING,
    "kube-proxy has {flag}, so it masquerades pods, and policies deny their allowed connections through Services",
    "restart kube-proxy with --cluster-cidr={ranges} instead; "
    + EDIT_PROXY.format(
        script=r"s|( clusterCIDR:).*|\1 {ranges}|; s|( masqueradeAll:).*|\1 false|; "
        r"s|( detectLocalMode:).*|\1 ClusterCIDR|"
    ),
)
SERVICE_RANGES_UNSEEN = ProblemType(
    "service-ranges-unseen",
    "cluster",
    Severity.WARNING,
    "this node may not list ServiceCIDRs, so it cannot see whether one overlaps the pod range",
    "upgrade the chart, or apply this release's manifest",
)
PROXY_UNSEEN = ProblemType(
    "kube-proxy-unseen",
    "cluster",
    Severity.WARNING,
    "kube-proxy has rules here, but does not answer on port 10249: it may have stopped, or masquerade pods",
    "if it was replaced, remove its rules with 'kube-proxy --cleanup'; otherwise give it the default "
    f"--metrics-bind-address, or restart it: {RESTART_PROXY}",
)
SERVICE_RULES_MISSING = ProblemType(
    "service-rules-missing",
    "cluster",
    Severity.ERROR,
    "another program has removed kube-proxy's rules, so pods reach no Service",
    f"wait until kube-proxy writes them again, or restart it: {RESTART_PROXY}",
)
SECRET_STALE = ProblemType(
    "secret-stale",
    "password",
    Severity.WARNING,
    "the Secret {name} differs from the mesh's password, so new nodes cannot join",
    "write the output of 'weave password show', without its line break, or a new password into the Secret",
    event_reason="PasswordProblem",
)
SECRET_MISSING = ProblemType(
    "secret-missing",
    "password",
    Severity.WARNING,
    "the Secret {name} is missing, or this node cannot fill it, so new nodes cannot join: {error}",
    "apply the manifest or upgrade the chart again; the routers then write their password into it",
    event_reason="PasswordProblem",
)
OLD_PASSWORD_ACCEPTED = ProblemType(
    "old-password-accepted",
    "password",
    Severity.WARNING,
    "an old password is still accepted for {peers}",
    "start or restart their routers, delete Nodes that are gone, or run 'weave password finish --force'",
    event_reason="PasswordProblem",
)
UNENCRYPTED_ACCEPTED = ProblemType(
    "unencrypted-accepted",
    "password",
    Severity.ERROR,
    "known peers may still connect without the password, because it is not yet confirmed by {peers}",
    "upgrade or start those nodes, and delete Nodes that are gone; give other hosts the password of "
    "'weave password show'; or lock them out with 'weave password finish --force' on each node",
    event_reason="PasswordProblem",
)
SECRET_FORBIDDEN = ProblemType(
    "secret-forbidden",
    "password",
    Severity.WARNING,
    "this node may not read the Secret {name}, so a change takes effect only when its pod restarts",
    "allow get, list and watch of that Secret, as the Role in deploy/weave-daemonset.yaml does",
    event_reason="PasswordProblem",
)
SECRET_NOT_STORED = ProblemType(
    "secret-not-stored",
    "password",
    Severity.ERROR,
    "the password in the Secret {name} cannot be stored: {error}",
    "repair /var/lib/weave's disk",
    event_reason="PasswordProblem",
)
RAW_SOCKETS_UNGUARDED = ProblemType(
    "raw-sockets-unguarded",
    "password",
    Severity.WARNING,
    "pods with hostNetwork and CAP_NET_RAW can have frames encrypted: {problem}",
    "drop NET_RAW from such pods, or meet the requirements that docs/security.md lists for them",
    event_reason="PasswordProblem",
)


def find_failed_watch(host: CheckedHost) -> Iterator[Finding]:
    """Report that the API server refuses this node or does not answer, so new and deleted nodes are not noticed."""
    problem = host.sections.get("Cluster", {}).get("Problem")
    if problem:
        remedy = _REMEDIES.get(host.sections["Cluster"].get("Code", ""), _DEFAULT_REMEDY)
        yield CLUSTER_NOT_WATCHED.describe(problem=problem, remedy=remedy)


def find_split_cluster(host: CheckedHost) -> Iterator[Finding]:
    """Report nodes of this cluster with different rings.

    A router discards its ring if its Node was deleted meanwhile.
    """
    if nodes := host.sections.get("Cluster", {}).get("NodesToReset"):
        yield CLUSTER_SPLIT.describe(names=_abbreviate_names(nodes), nodes=" ".join(nodes))


def find_untranslated_services(host: CheckedHost) -> Iterator[Finding]:
    """Report bridged packets that bypass kube-proxy's rules on a node of a cluster."""
    if "Cluster" in host.sections:
        with Rtnetlink() as netlink:
            bridge = netlink.get_link(host.bridge)
            options = netlink.get_netfilter_options(bridge.index) if bridge else [False, False]
        has_ipv6 = host.sections.get("Exposure", {}).get("IPv6")
        yield from find_disabled_bridge_netfilter(options if has_ipv6 else options[:1])


def find_disabled_bridge_netfilter(options: Sequence[bool] = (False,)) -> Iterator[Finding]:
    """Report that br_netfilter is not loaded, or is off.

    `options` are the bridge's own switches for IPv4 and, if used, IPv6.
    """
    for name, option in zip(("bridge-nf-call-iptables", "bridge-nf-call-ip6tables"), options, strict=False):
        value = sysctl.read(f"bridge/{name}")
        if not value or (value == "0" and not option):
            modprobe = "" if value else "modprobe br_netfilter && "
            yield BRIDGE_NETFILTER_OFF.describe(name, value=value or "missing", modprobe=modprobe)


def find_detached_pods(host: CheckedHost) -> Iterator[Finding]:
    """Report pods that Kubernetes shows as running, but that have no port on the bridge."""
    if pods := host.sections.get("Cluster", {}).get("DetachedPods"):
        yield DETACHED_PODS.describe(pods=_abbreviate_names(pods))


def _abbreviate_names(names: list[str]) -> str:
    return ", ".join(names[:_MAX_NAMES]) + (" and more" if len(names) > _MAX_NAMES else "")


def find_secret_problems(host: CheckedHost) -> Iterator[Finding]:
    """Report that the router's passwords are not just the one in the Secret that it follows."""
    cluster = host.sections.get("Cluster")
    if cluster is None or "Secret" not in cluster:
        return
    secret = cluster["Secret"]
    name, waiting = secret["Name"], secret["Waiting"]
    peers = _abbreviate_names(waiting)
    match secret["State"]:
        case SecretState.STALE:
            yield SECRET_STALE.describe(name=name)
        case SecretState.MISSING:
            yield SECRET_MISSING.describe(name=name, error=secret["Error"])
        case SecretState.ROTATING if waiting:
            yield OLD_PASSWORD_ACCEPTED.describe(peers=peers)
        case SecretState.ENCRYPTING if waiting:
            yield UNENCRYPTED_ACCEPTED.describe(peers=peers)
        case SecretState.FORBIDDEN:
            yield SECRET_FORBIDDEN.describe(name=name)
        case SecretState.NOT_STORED:
            yield SECRET_NOT_STORED.describe(name=name, error=secret["Error"])


def find_unguarded_raw_sockets(host: CheckedHost) -> Iterator[Finding]:
    """Report that the kernel cannot distinguish the router's sockets from those of a pod with `hostNetwork`.

    Without encryption that is no finding, since such a pod can write the tunnel's packets to the underlay.
    """
    guard, listener = host.sections.get("RawSocketGuard"), host.sections.get("Listener")
    if guard and guard["Problem"] and listener and listener["EncryptsFrames"]:
        yield RAW_SOCKETS_UNGUARDED.describe(problem=guard["Problem"])


@LIST_CHECKS.register
def list_checks() -> tuple[Check, ...]:
    return (
        Check("cluster", find_failed_watch, router=True),
        Check("cluster", find_split_cluster, router=True),
        Check("cluster", find_untranslated_services, router=True),
        Check("cluster", find_detached_pods, router=True),
        Check("password", find_secret_problems, router=True),
        Check("password", find_unguarded_raw_sockets, router=True),
    )
