"""Checks whether a node's router can watch its Kubernetes cluster, and uses the password in the Secret."""

from collections.abc import Iterator

from weave_py.kubernetes.password_secret import SecretKey, SecretState
from weave_py.runtime.check import Check, CheckedHost
from weave_py.runtime.finding import Finding, error, warning

_REMEDIES = (
    ("the cluster has no node", "set HOSTNAME from spec.nodeName, as deploy/weave-daemonset.yaml does"),
    ("certificate", "correct the certificate of the API server, or the service account's ca.crt"),
    ("(401", "delete the node's weave-net pod, so that it gets a new token"),
    ("(403", "restore the RBAC rules of the manifest: kubectl apply -f deploy/weave-daemonset.yaml"),
)
_DEFAULT_REMEDY = "check the API server and the node's connection to it: kubectl get --raw /readyz"
_MAX_NAMES = 5


def find_failed_watch(host: CheckedHost) -> Iterator[Finding]:
    """The API server refuses this node or does not answer, so new and deleted nodes are not noticed."""
    problem = host.sections.get("Cluster", {}).get("Problem")
    if problem:
        remedy = next((remedy for text, remedy in _REMEDIES if text in problem), _DEFAULT_REMEDY)
        yield error(f"this node does not learn of changes in its cluster: {problem}", remedy, key="cluster")


def find_detached_pods(host: CheckedHost) -> Iterator[Finding]:
    """Pods that Kubernetes shows as running have no port on the bridge."""
    if pods := host.sections.get("Cluster", {}).get("DetachedPods"):
        yield error(
            f"running pods have had no network since an uninstallation: {_abbreviate_names(pods)}",
            "delete them, so that they are created again; until then other pods may get their addresses",
            key="detached",
        )


def _abbreviate_names(names: list[str]) -> str:
    return ", ".join(names[:_MAX_NAMES]) + (" and more" if len(names) > _MAX_NAMES else "")


def find_secret_problems(host: CheckedHost) -> Iterator[Finding]:
    """The router's passwords are not just the one in the Secret that it follows."""
    cluster = host.sections.get("Cluster")
    if cluster is None or "Secret" not in cluster:
        return
    secret = cluster["Secret"]
    name, waiting = secret["Name"], secret["Waiting"]
    peers = _abbreviate_names(waiting)
    remedy = "start or restart their routers, delete Nodes that are gone, or run 'weave password finish --force'"
    match secret["State"]:
        case SecretState.STALE:
            yield warning(
                f"the Secret {name} differs from the mesh's password, so new nodes cannot join",
                "write the output of 'weave password show', without its line break, or a new password into the Secret",
            )
        case SecretState.MISSING:
            yield warning(
                f"the Secret {name} or its key is missing: this node stays encrypted, but new nodes cannot join",
                f"create it again, with any password in its key {SecretKey.parse(name).key}; "
                "to turn encryption off, see docs/kubernetes-encryption.md",
            )
        case SecretState.ROTATING if waiting:
            yield warning(f"an old password is still accepted for {peers}", remedy, key="rotating")
        case SecretState.ENCRYPTING if waiting:
            yield error(f"unencrypted connections are still accepted for {peers}", remedy, key="encrypting")
        case SecretState.FORBIDDEN:
            yield warning(
                f"this node may not read the Secret {name}, so a change takes effect only when its pod restarts",
                "allow get, list and watch of that Secret, as the Role in deploy/weave-daemonset.yaml does",
            )
        case SecretState.NOT_STORED:
            yield error(
                f"the password in the Secret {name} cannot be stored: {secret['Error']}", "repair /var/lib/weave's disk"
            )


def find_unguarded_raw_sockets(host: CheckedHost) -> Iterator[Finding]:
    """The kernel cannot tell the router's sockets from those of a pod with `hostNetwork`.

    Without a password that is no finding, since such a pod can write the tunnel's packets to the underlay.
    """
    if (guard := host.sections.get("RawSocketGuard")) and guard["Problem"] and host.sections["Router"]["Encryption"]:
        yield warning(
            f"pods with hostNetwork and CAP_NET_RAW can have frames encrypted: {guard['Problem']}",
            "drop NET_RAW from such pods, or meet the requirements that docs/security.md lists for them",
        )


CHECKS = (
    Check("cluster", find_failed_watch, router=True),
    Check("cluster", find_detached_pods, router=True),
    Check("password", find_secret_problems, router=True),
    Check("password", find_unguarded_raw_sockets, router=True),
)
