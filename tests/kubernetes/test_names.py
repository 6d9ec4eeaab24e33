"""WeaveDNS for pods, through CoreDNS: from the chart's value to the removal of the block."""

from collections.abc import Callable

from lab.kubernetes.cluster import TIMEOUT_S, Cluster
from lab.kubernetes.pods import Pod, create_namespace, define_pod, start_pods
from lab.kubernetes.product import install_chart, run_weave
from lab.router import wait_until

ANNOTATION = "weave.works/dns-names"
PROBE = {"exec": {"command": ["test", "!", "-e", "/tmp/unready"]}, "periodSeconds": 1, "timeoutSeconds": 30}


def await_answer(client: Pod, label: str, *pods: Pod) -> None:
    """Wait until a name of the namespace `shop` has exactly the addresses of these pods, of both families."""
    name, expected = f"{label}.shop.weave.local", {address for pod in pods for address in pod.addresses}
    query = ("dig", "+short", "+tries=1", name, "A", name, "AAAA", "+tcp")
    wait_until(
        f"{name} is {expected}", lambda: set(client.run(*query, check=False).split()) == expected, TIMEOUT_S, 0.5
    )


def test_names_follow_the_pods_and_the_corefile_is_restored(start_cluster: Callable[..., Cluster]) -> None:
    cluster = start_cluster(nodes=2, dual_stack=True)
    corefile = cluster.get_object("configmap", "coredns")["data"]
    install_chart(cluster, "dns.enabled=true")
    create_namespace(cluster, "shop")
    near, far = cluster.nodes
    client, one, two = start_pods(
        cluster,
        define_pod("shop", "client", near, annotations={ANNOTATION: "db.bank.weave.local"}),
        define_pod("shop", "one", near, annotations={ANNOTATION: "db"}),
        define_pod("shop", "two", far, annotations={ANNOTATION: "db"}, readinessProbe=PROBE),
    )
    await_answer(client, "db", one, two)

    # Each response is shuffled, also from CoreDNS' cache. The same order 40 times has a probability of 2^-39.
    answers = client.run("dig", "+short", *["db.shop.weave.local"] * 40).split()
    assert set(answers[::2]) >= {one.addresses[0], two.addresses[0]}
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

    cluster.helm("uninstall", "weave-net")
    assert cluster.get_object("configmap", "coredns")["data"] == corefile
    assert not cluster.list_objects("services", "--field-selector=metadata.name=weave-dns")
