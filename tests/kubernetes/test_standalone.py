"""weave-npc without the router: docs/policy/other-networks.md, and what that page leaves out."""

import contextlib
import json
import socket
import threading
from collections.abc import Callable
from ipaddress import ip_network
from pathlib import Path
from typing import Any

import pytest

from lab.kubernetes.artifacts import CHECKOUT
from lab.kubernetes.cluster import SYSTEM, TIMEOUT_S, Cluster, is_ready
from lab.kubernetes.other_networks import RANGES, Backend, install_network, list_pod_cidrs
from lab.kubernetes.pods import HTTP_PORT, Pod, await_pod, create_namespace, define_pod, start_pods
from lab.kubernetes.product import CHART, MANIFEST, find_router_pod, install_chart
from lab.router import wait_until
from tests.kubernetes.test_other_plugins import await_answer
from tests.kubernetes.test_tutorial import SCHEMALESS_CRD, VARYING
from tests.kubernetes.tutorial import TutorialReader
from tests.weave_py.policy.cluster_policies import ALL_NODES, cluster_policy, egress, namespace

_OPEN, _CLOSED = "open", "closed"
_NEW_PODS, _HOST_PORT = 100, 8099
_DENY_ALL = {"podSelector": {}, "policyTypes": ["Ingress", "Egress"]}


def test_router_cannot_be_turned_off_in_a_release(cluster: Cluster) -> None:
    arguments = ("weave-net", CHART, "--namespace", SYSTEM, "--set=router.enabled=false")
    assert "would end the network" in cluster.run("helm", "upgrade", *arguments).stderr
    # GitOps tools render the chart without the cluster.
    rendered = cluster.helm("template", *arguments, "--show-only=templates/standalone/daemonset.yaml")
    assert "immutable" in cluster.run("kubectl", "apply", "--dry-run=server", "-f", "-", stdin=rendered).stderr


@pytest.mark.parametrize("backend", ["vxlan", "host-gw"])
@pytest.mark.parametrize("plugin", ["bridge", "ptp"])
def test_policies_work_over_another_network(
    start_cluster: Callable[..., Cluster], plugin: str, backend: Backend, tmp_path: Path
) -> None:
    # Each plugin and each backend meets both modes.
    mode = "iptables" if (plugin == "bridge") == (backend == "vxlan") else "nftables"
    cluster = start_cluster(nodes=2, dual_stack=True, proxy_mode=mode, cluster_cidr=",".join(RANGES))
    cluster.apply(SCHEMALESS_CRD)
    install_network(cluster, plugin, backend)
    one, two = cluster.nodes
    for name in (_OPEN, _CLOSED):
        create_namespace(cluster, name)
    near, far = start_pods(
        cluster,
        define_pod(_OPEN, "near", one, labels={"app": "near"}),
        define_pod(_OPEN, "far", two, labels={"app": "far"}),
    )
    (tmp_path / "deploy").symlink_to(CHECKOUT / "deploy")
    reader = TutorialReader("policy/other-networks.md", cluster.run, tmp_path, VARYING)
    reader.follow_sections(until="Install")
    tutorial = TutorialReader("policy/tutorial.md", cluster.run, tmp_path / "tutorial", VARYING)
    tutorial.follow_sections(until="Enforce")
    _check_commands(cluster, near, far)
    _check_isolated_server(cluster, near, far)
    _check_stopped_controller(cluster, near, far)
    hook = {"postStart": {"exec": {"command": ["curl", "-s", f"http://{far.addresses[0]}:{HTTP_PORT}"]}}}
    start_pods(cluster, define_pod(_OPEN, "with-hook", one, lifecycle=hook))
    _check_names_and_nodes(cluster, near)
    _check_forced_deletion(cluster, near, far)
    _check_untested_node(cluster, near)
    reader.follow_sections(until="Uninstall")
    ask = ("exec", "-n", "town", "intruder", "--", "get", "db.shop")
    wait_until("the policies have no effect", lambda: cluster.kubectl(*ask, check=False).strip() == "db", TIMEOUT_S)
    cluster.kubectl("delete", "namespace", "shop", "town", "--wait=false")
    for node in cluster.nodes:
        assert "weave" not in node.run("nft", "list", "tables")
        assert "weave" not in str(cluster.get_object("node", node.name)["metadata"]["annotations"])
    assert "weave" not in cluster.kubectl("get", "daemonsets,jobs,roles,clusterroles,serviceaccounts", "-n", SYSTEM)
    (later,) = start_pods(cluster, define_pod(_CLOSED, "later", one))
    for address, source in zip(far.addresses, later.addresses, strict=True):
        await_answer(later, address, f"far {source}")


def _apply_policy(cluster: Cluster, name: str, spec: dict[str, Any]) -> None:
    metadata = {"name": name, "namespace": _CLOSED}
    cluster.apply({"apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy", "metadata": metadata, "spec": spec})


def _check_commands(cluster: Cluster, near: Pod, far: Pod) -> None:
    for command in (
        "status",
        "ui",
        "events",
        "ping x",
        "dns enable",
        "cluster leave",
        "uninstall -y",
        "report --bundle",
    ):
        done = cluster.run("kubectl", "weave", *command.split())
        assert done.returncode and done.stderr.count("\n") == 1 and "only weave-npc is installed" in done.stderr, (
            command
        )
    upgrade = ("helm", "upgrade", "weave-npc", CHART, "--namespace", SYSTEM, "--reuse-values")
    assert "second network" in cluster.run(*upgrade, "--set=router.enabled=true").stderr
    assert "without weave-npc" in cluster.run(*upgrade, "--set=nodeSelector.pool=a").stderr
    assert "immutable" in cluster.run("kubectl", "apply", "--dry-run=server", "-f", MANIFEST).stderr
    assert "limit: after a boot" in cluster.kubectl("weave", "npc", "status")
    # Only its own node sees each of these flows.
    outside = cluster.settings.control_plane_addresses[0]
    near.fetch(outside, 7101), far.fetch(outside, 7102)
    flows = ("weave", "npc", "flows", "-n", _OPEN)
    wait_until("both are recorded", lambda: {"7101/TCP", "7102/TCP"} <= {*cluster.kubectl(*flows).split()}, 30)
    for command in (("npc", "learn", _OPEN), ("npc", "flows", "-f", "-n", _OPEN)):
        limit = ("timeout", "10") * ("-f" in command)
        output = cluster.run(*limit, "kubectl", "weave", *command).stdout
        assert "7101" in output and "7102" in output, output
    seen_as = near.node.run("curl", "-s", f"http://{far.addresses[0]}:{HTTP_PORT}").split()[1]
    assert seen_as in cluster.kubectl("weave", "npc", "explain", near.node.name, f"{_OPEN}/far", str(HTTP_PORT))


def _check_isolated_server(cluster: Cluster, near: Pod, far: Pod) -> None:
    """Probes, a Service, hairpin and a host port."""
    _apply_policy(cluster, "deny", _DENY_ALL)
    ports, probe = (
        [{"containerPort": HTTP_PORT, "hostPort": _HOST_PORT}],
        {"httpGet": {"port": HTTP_PORT}, "periodSeconds": 1},
    )
    (server,) = start_pods(
        cluster, define_pod(_CLOSED, "server", near.node, labels={"app": "server"}, ports=ports, readinessProbe=probe)
    )
    cluster.kubectl("expose", "pod", "server", "--namespace", _CLOSED)
    service = cluster.get_object("service", "server", _CLOSED)["spec"]["clusterIP"]
    wait_until("the pod reaches itself", lambda: bool(server.fetch(service)), TIMEOUT_S)
    ways = [
        (near, service, HTTP_PORT),
        (far, server.addresses[1], HTTP_PORT),
        (far, near.node.addresses[0], _HOST_PORT),
    ]
    assert not any(client.fetch(host, port) for client, host, port in ways)
    peers = [{"namespaceSelector": {}}, {"ipBlock": {"cidr": f"{far.node.addresses[0]}/32"}}]
    _apply_policy(cluster, "server", {"podSelector": {"matchLabels": {"app": "server"}}, "ingress": [{"from": peers}]})
    wait_until("all ways are open", lambda: all(client.fetch(host, port) for client, host, port in ways), TIMEOUT_S)


def _check_stopped_controller(cluster: Cluster, near: Pod, far: Pod) -> None:
    """As after an upgrade to an image that the node cannot get."""
    name = find_router_pod(cluster, near.node)["metadata"]["name"]
    cluster.kubectl("set", "image", f"pod/{name}", "weave-npc=INVALID", "-n", SYSTEM)
    wait_until("it has stopped", lambda: "InvalidImageName" in str(find_router_pod(cluster, near.node)), TIMEOUT_S, 1)
    probe = {"httpGet": {"port": HTTP_PORT}, "periodSeconds": 1}
    cluster.apply(define_pod(_OPEN, "waiting", near.node, readinessProbe=probe))
    events = ("get", "events", "-n", _OPEN, "--field-selector=reason=Unhealthy")
    wait_until("its probe times out", lambda: "timeout" in cluster.kubectl(*events).lower(), TIMEOUT_S, 1)
    assert "new pods there have no network" in cluster.run("kubectl", "weave", "doctor").stdout
    assert not is_ready(cluster.get_object("pod", "waiting", _OPEN))
    assert far.fetch(near.addresses[0])
    cluster.kubectl("delete", "pod", name, "-n", SYSTEM)
    assert far.fetch(await_pod(cluster, _OPEN, "waiting").addresses[0])
    cluster.await_rollout("daemonset/weave-net")


def _check_names_and_nodes(cluster: Cluster, client: Pod) -> None:
    def reaches(host: str) -> bool:
        return " 1 received" in client.run("ping", "-4", "-c1", "-W2", host, check=False)

    denied = "example.org", "10.244.1.1", "10.244.2.1"
    assert all(map(reaches, denied))
    outside = {"networks": [f"{cluster.settings.compute_addresses(0)[0]}/24"]}
    rules = egress("Accept", {"domainNames": ["example.com"]}), egress("Deny", ALL_NODES, outside)
    policy = cluster_policy("names", *rules, subject=namespace(_OPEN))
    cluster.apply({"apiVersion": "policy.networking.k8s.io/v1alpha2", **policy})
    wait_until("only the name is allowed", lambda: not any(map(reaches, denied)) and reaches("example.com"), TIMEOUT_S)


def _check_forced_deletion(cluster: Cluster, near: Pod, far: Pod) -> None:
    definition = define_pod(_CLOSED, "forced", near.node, command=["sleep", "900"])
    definition["spec"]["terminationGracePeriodSeconds"] = 900
    (forced,) = start_pods(cluster, definition)
    cluster.kubectl("delete", "pod", "forced", "-n", _CLOSED, "--wait=false")
    # A kubelet that sees both deletions at once kills the pod.
    events = ("get", "events", "-n", _CLOSED, "--field-selector=reason=Killing")
    wait_until("the grace period has begun", lambda: "forced" in cluster.kubectl(*events), TIMEOUT_S)
    cluster.kubectl("delete", "pod", "forced", "-n", _CLOSED, "--force", "--grace-period=0")
    wait_until("the pod lingers", lambda: "forced~" in str(cluster.get_object("node", near.node.name)), TIMEOUT_S)
    assert not forced.fetch(near.addresses[0]) and not forced.fetch(far.addresses[1])
    assert forced.run("echo", "still running").strip()
    assert json.loads(cluster.kubectl("weave", "doctor", "--json"))["Findings"] == []


def _check_untested_node(cluster: Cluster, pod: Pod) -> None:
    pod.node.run("ip", "link", "add", "cilium_host", "type", "bridge")
    wait_until("its pod is not ready", lambda: not is_ready(find_router_pod(cluster, pod.node)), TIMEOUT_S, 1)
    for command, code in (("doctor", 1), (f"npc explain {_OPEN}/near {_OPEN}/far 80", 3)):
        done = cluster.run("kubectl", "weave", *command.split())
        assert done.returncode == code and "bypass netfilter" in done.stdout, done


@pytest.mark.parametrize(("plugin", "backend"), [("bridge", "vxlan"), ("ptp", "host-gw")])
def test_new_pods_under_a_default_deny_send_and_receive_nothing(
    start_cluster: Callable[..., Cluster], plugin: str, backend: Backend
) -> None:
    cluster = start_cluster(nodes=2)
    install_network(cluster, plugin, backend)
    for name in (_OPEN, _CLOSED):
        create_namespace(cluster, name)
    _apply_policy(cluster, "deny", _DENY_ALL)
    install_chart(cluster, "router.enabled=false", f"networkPolicy.bridge={'cni0' if plugin == 'bridge' else 'none'}")
    (observer,) = start_pods(cluster, define_pod(_OPEN, "observer", cluster.nodes[0]))
    container: dict[str, Any] = {
        "command": ["busybox", "ping", "-q", observer.addresses[0]],
        "resources": {"requests": {"cpu": "10m"}},
    }
    over = threading.Event()
    sender = threading.Thread(target=_send_to_all, args=(observer, over))
    sender.start()
    try:
        cluster.apply(*(define_pod(_CLOSED, f"p{at}", cluster.nodes[at % 2], **container) for at in range(_NEW_PODS)))
        wait_until(
            "all run", lambda: all(map(is_ready, cluster.list_objects("pods", namespace=_CLOSED))), 2 * TIMEOUT_S, 3
        )
        nodes = {node.name: node for node in cluster.nodes}
        pids = [
            nodes[pod["spec"]["nodeName"]].find_container_pid(pod["status"]["containerStatuses"][0]["containerID"])
            for pod in cluster.list_objects("pods", namespace=_CLOSED)
        ]
        wait_until("all have sent", lambda: all(_read_counter(pid, "Icmp", "OutEchos") for pid in pids), TIMEOUT_S)
        assert [_read_counter(pid, "Udp", "NoPorts") for pid in pids] == [0] * _NEW_PODS
        assert _read_counter(observer.pid, "Icmp", "InEchos") == 0
        _apply_policy(cluster, "allow", {**_DENY_ALL, "ingress": [{}], "egress": [{}]})
        counters = [(pid, *name) for pid in pids for name in (("Udp", "NoPorts"), ("Icmp", "InEchoReps"))]
        wait_until("the same packets pass", lambda: all(_read_counter(*one) for one in counters), TIMEOUT_S)
    finally:
        over.set()
        sender.join()


def _send_to_all(observer: Pod, over: threading.Event) -> None:
    """Send datagrams to each address that a new pod may get. Each has a socket, which waiting for ARP can fill."""
    targets = [str(ip_network(list_pod_cidrs(node)[0])[host]) for node in (1, 2) for host in range(2, 60)]
    with contextlib.ExitStack() as stack:
        sockets = {target: stack.enter_context(observer.open_socket(socket.SOCK_DGRAM, target)) for target in targets}
        while not over.wait(0.1):
            for target, sock in sockets.items():
                with contextlib.suppress(OSError):
                    sock.sendto(b"x", socket.MSG_DONTWAIT, (target, 9))


def _read_counter(pid: int, protocol: str, name: str) -> int:
    lines = Path(f"/proc/{pid}/net/snmp").read_text().splitlines()
    names, values = (line.split() for line in lines if line.startswith(f"{protocol}:"))
    return int(values[names.index(name)])
