"""The life of one release: the chart's hooks and guards, and WeaveDNS for pods through CoreDNS."""

from collections.abc import Callable

from lab.kubernetes.cluster import SYSTEM, TIMEOUT_S, Cluster
from lab.kubernetes.pods import Pod, create_namespace, define_pod, start_pods
from lab.kubernetes.product import CHART, await_network, install_chart, run_weave
from lab.router import wait_until

ANNOTATION = "weave.works/dns-names"
PROBE = {"exec": {"command": ["test", "!", "-e", "/tmp/unready"]}, "periodSeconds": 1, "timeoutSeconds": 30}
CONNECT_40_TIMES = """
import socket
for _ in range(40):
    print(socket.create_connection(("db.shop.weave.local.", 7000)).getpeername()[0])
"""


def await_answer(client: Pod, label: str, *pods: Pod) -> None:
    """Wait until a name of the client's namespace has exactly the addresses of these pods, of both families."""
    name = f"{label}.{client.namespace}.weave.local"
    expected = {address for pod in pods for address in pod.addresses}
    query = ("dig", "+short", "+tries=1", name, "A", name, "AAAA", "+tcp")
    wait_until(
        f"{name} is {expected}", lambda: set(client.run(*query, check=False).split()) == expected, TIMEOUT_S, 0.5
    )


def assert_names_follow_the_pods(cluster: Cluster) -> None:
    create_namespace(cluster, "shop")
    near, far = cluster.nodes
    shared = {ANNOTATION: "db", "weave.works/subnet": "10.32.201.0/24"}
    client, one, two = start_pods(
        cluster,
        define_pod("shop", "client", near, annotations={ANNOTATION: "db.bank.weave.local"}),
        define_pod("shop", "one", near, annotations=shared),
        define_pod("shop", "two", far, annotations=shared, readinessProbe=PROBE),
    )
    await_answer(client, "db", one, two)

    # Each response is shuffled, also from CoreDNS' cache. The same order 40 times has a probability of 2^-39.
    answers = client.run("dig", "+short", *["db.shop.weave.local"] * 40).split()
    assert set(answers[::2]) >= {one.addresses[0], two.addresses[0]}
    # glibc sorts them, but pods in a subnet of their own are equally far from the client.
    connections = client.run("python3", "-c", CONNECT_40_TIMES).split()
    assert len(set(connections)) == 2
    # WeaveDNS is not authoritative for this query, which must not return to CoreDNS.
    assert "status: SERVFAIL" in client.run("dig", "weave.local", "DS")
    assert "Upstream: none" in run_weave(cluster, near, "status")

    def list_events() -> list[str]:
        events = cluster.list_objects("events", "--field-selector=reason=InvalidDNSName", namespace="shop")
        return [f"{event['involvedObject']['name']} {event['count']} {event['message']}" for event in events]

    wait_until("the wrong name is reported", lambda: bool(list_events()), TIMEOUT_S, 0.5)
    (event,) = list_events()
    assert event.startswith(f"client 1 annotation {ANNOTATION}: 'db.bank.weave.local' is outside")
    assert "status: NXDOMAIN" in client.run("dig", "db.bank.weave.local")

    two.run("touch", "/tmp/unready")
    await_answer(client, "db", one)
    await_answer(client, "two", two)
    cluster.kubectl("annotate", "--namespace=shop", "--overwrite", "pod/one", f"{ANNOTATION}=cache")
    await_answer(client, "cache", one)
    await_answer(client, "db")


def test_values_give_names_and_a_password_and_the_hooks_leave_nothing_behind(
    start_cluster: Callable[..., Cluster],
) -> None:
    cluster = start_cluster(nodes=2, dual_stack=True)

    def read_data(kind: str, name: str) -> object:
        return cluster.get_object(kind, name)["data"]

    def list_names(kinds: str) -> set[str]:
        objects = cluster.list_objects(kinds, "--selector=name=weave-net")
        return {f"{one['kind']}/{one['metadata']['name']}" for one in objects}

    def upgrade(value: str) -> None:
        cluster.helm("upgrade", "weave-net", CHART, "--reuse-values", f"--set={value}")

    corefile = read_data("configmap", "coredns")
    install_chart(cluster, "dns.enabled=true", "ipam.range=10.32.0.0/16", "ipam.range6=auto")
    password = read_data("secret", "weave-mesh")
    assert list_names("jobs,roles,services") == {"Role/weave-net", "Service/weave-dns"}
    assert_names_follow_the_pods(cluster)

    refused = cluster.run("helm", "--namespace", SYSTEM, "upgrade", "weave-net", CHART, "--reset-values")
    assert refused.returncode != 0 and "set ipam.range=10.32.0.0/16" in refused.stderr

    upgrade("dns.enabled=false")
    assert read_data("configmap", "coredns") == corefile
    assert list_names("services") == set()

    upgrade("dns.enabled=true")
    assert read_data("configmap", "coredns") != corefile
    cluster.helm("uninstall", "weave-net")
    assert read_data("configmap", "coredns") == corefile
    assert list_names("jobs,roles,rolebindings,serviceaccounts,services,daemonsets") == set()
    assert read_data("secret", "weave-mesh") == password
    refused = cluster.run("helm", "--namespace", SYSTEM, "install", "weave-net", CHART, "--set=ipam.range=cluster")
    assert refused.returncode != 0 and "set ipam.range=10.32.0.0/16" in refused.stderr
    cluster.helm("install", "weave-net", CHART, "--dry-run=server", "--set=ipam.range=10.32.0.0/16")


def test_rendered_chart_gives_names_and_can_be_applied_again(start_cluster: Callable[..., Cluster]) -> None:
    cluster = start_cluster(nodes=1)
    corefile = cluster.get_object("configmap", "coredns")["data"]

    def apply(*options: str) -> None:
        values = "--set=dns.enabled=true"
        rendered = cluster.helm("template", "weave-net", CHART, "--kube-version=1.30.0", values, *options)
        cluster.kubectl("apply", "-f", "-", stdin=rendered)
        await_network(cluster)
        cluster.kubectl("wait", "-n", SYSTEM, "jobs", "--all", "--for=condition=Complete", f"--timeout={TIMEOUT_S}s")

    apply()
    password = cluster.get_object("secret", "weave-mesh")["data"]
    apply("--set=podLabels.team=network")
    assert cluster.get_object("secret", "weave-mesh")["data"] == password
    create_namespace(cluster, "shop")
    (pod,) = start_pods(cluster, define_pod("shop", "one", cluster.nodes[0]))
    await_answer(pod, "one", pod)

    cluster.kubectl("weave", "uninstall", "--yes")
    assert cluster.get_object("configmap", "coredns")["data"] == corefile
    assert cluster.list_objects("jobs,roles,serviceaccounts,services,secrets", "--selector=name=weave-net") == []


def test_default_range_is_that_of_kube_proxy_and_stays(start_cluster: Callable[..., Cluster]) -> None:
    cluster = start_cluster(nodes=2, cluster_cidr="10.244.0.0/16")

    def find_refusal(pod_range: str) -> str:
        arguments = ("upgrade", "weave-net", CHART, "--dry-run=server", f"--set=ipam.range={pod_range}")
        done = cluster.run("helm", "--namespace", SYSTEM, *arguments)
        return done.stderr if done.returncode else ""

    install_chart(cluster)
    create_namespace(cluster, "shop")
    pods = start_pods(cluster, *(define_pod("shop", node.name, node) for node in cluster.nodes))
    assert all(pod.addresses[0].startswith("10.244.") for pod in pods)
    assert "kube-proxy" not in cluster.kubectl("logs", "-n", SYSTEM, "daemonset/weave-net", "-c", "weave")
    assert "set ipam.range=10.244.0.0/16" in find_refusal("10.32.0.0/12")
    assert find_refusal("") == find_refusal("10.244.0.0/16") == ""

    licence = ("test", "-s", "/usr/share/doc/bird2/copyright")
    cluster.kubectl("exec", "-n", SYSTEM, "daemonset/weave-net", "-c", "weave", "--", *licence)
    cluster.kubectl("weave", "uninstall", "--yes")
    assert cluster.list_objects("secrets", "--selector=owner=helm") == []
