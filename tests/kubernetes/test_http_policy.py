"""HTTPPolicy on real kubelets, with the image's HAProxy: its tutorial, probes and hooks, an upgrade and removal."""

import json
import time

import pytest

from lab.kubernetes.artifacts import CHECKOUT
from lab.kubernetes.cluster import SYSTEM, TIMEOUT_S, is_ready
from lab.kubernetes.pods import await_pod, create_namespace, define_pod, start_pods
from lab.kubernetes.product import CHART, await_network, install_chart
from lab.kubernetes.sites import prepare_sites
from lab.net import run
from lab.router import wait_until
from tests.kubernetes.fault_site import list_standing_findings
from tests.kubernetes.tutorial import TutorialReader
from tests.weave_py.kubernetes.http_policy.test_lifetime import repeat_calls

NAMESPACE = "guarded"
# Files on port 8080, and gRPC's health service on 9090: each DATA frame gets 200, SERVING and the status 0.
_SERVERS = r"""
import http.server, os, socketserver, threading, time
class Health(socketserver.StreamRequestHandler):
    def send(self, kind, flags, stream, body=b""):
        self.wfile.write(len(body).to_bytes(3) + bytes((kind, flags)) + stream + body)
    def handle(self):
        self.rfile.read(24)
        self.send(4, 0, bytes(4))
        while head := self.rfile.read(9):
            if self.rfile.read(int.from_bytes(head[:3])) and head[3] == 0:
                self.send(1, 4, head[5:], b"\x88\x0f\x10\x10application/grpc")
                self.send(0, 0, head[5:], b"\0\0\0\0\2\x08\1")
                self.send(1, 5, head[5:], b"\0\x0bgrpc-status\x010")
os.chdir("/tmp")
# The server redirects the path of a directory to that with a slash.
os.mkdir("healthz")
for name in ("started", "large", "secret"):
    with open(name, "wb") as file:
        file.truncate(1 << 20 if name == "large" else 1)
for port, handler in ((8080, http.server.SimpleHTTPRequestHandler), (9090, Health)):
    threading.Thread(target=socketserver.ThreadingTCPServer(("", port), handler).serve_forever, daemon=True).start()
while not os.path.exists("stop"):
    time.sleep(0.2)
os.execlp("sleep", "sleep", "infinity")
"""
_REDIRECTING_SERVER = """
from wsgiref.simple_server import make_server
make_server("", 8080, lambda _, respond: respond("302 Found", [("Location", "/login")]) and []).serve_forever()
"""
_PROBES = {
    "http": {"httpGet": {"port": 8080, "path": "healthz"}},
    "tcp": {"tcpSocket": {"port": 8080}},
    "grpc": {"grpc": {"port": 9090}},
}
_POLICY = {
    "apiVersion": "weave.works/v1alpha1",
    "kind": "HTTPPolicy",
    "metadata": {"name": "all", "namespace": NAMESPACE},
    "spec": {
        "podSelector": {"matchExpressions": [{"key": "probe", "operator": "Exists"}]},
        "ports": [8080, 9090],
        "rules": [{"matches": [{"path": {"value": "/large"}}]}],
    },
}
_CURL = (
    "curl",
    "--silent",
    "--max-time",
    "60",
    "--output",
    "/dev/null",
    "--write-out",
    "%{http_code} %{size_download}",
)
_WHOLE = f"200 {1 << 20}"


@pytest.mark.timeout(1800)
def test_http_policy_from_installation_to_removal(start_cluster, tmp_path):
    cluster = start_cluster(nodes=2)
    # The kubelet keeps the connection of a hook open, so a proxy drains for the whole time.
    install_chart(cluster, "httpPolicy.drainSeconds=30")
    (tmp_path / "deploy").symlink_to(CHECKOUT / "deploy")
    reader = TutorialReader("policy/http.md", cluster.run, tmp_path, r"\S+T\S+\+00:00")
    reader.follow_sections(until="Find out why")
    await_network(cluster)
    diagnosis = json.loads(cluster.run("kubectl", "weave", "doctor", "--json").stdout)
    assert {row["Code"] for row in diagnosis["Findings"]} == list_standing_findings(cluster), diagnosis
    assert not diagnosis["NotChecked"]

    create_namespace(cluster, NAMESPACE)
    misspelt = json.dumps(_POLICY).replace("matchExpressions", "matchExpression")
    assert "spec.podSelector" in cluster.run("kubectl", "apply", "--validate=false", "-f", "-", stdin=misspelt).stderr
    cluster.apply(_POLICY)
    client, *servers = start_pods(cluster, define_pod(NAMESPACE, "client", cluster.nodes[0]), *_define_servers(cluster))
    assert '"GET /started HTTP/1.1" 200' in cluster.kubectl("logs", "-n", NAMESPACE, "http", "-c", "main")
    url = f"http://{servers[0].addresses[0]}:8080"
    assert client.run(*_CURL, f"{url}/secret").startswith("403")
    _check_node_port(cluster)
    _check_own_service(cluster, servers[0])
    _check_refused_probe(cluster)
    _check_upgrade(cluster, lambda: time.sleep(0.1) or client.run(*_CURL, f"{url}/large", check=False))
    for pod in servers:
        pod.run("touch", "/tmp/stop")
    selected = ("pods", "--selector=probe")
    wait_until("probes fail", lambda: not any(map(is_ready, cluster.list_objects(*selected, namespace=NAMESPACE))), 90)

    assert all(map(_list_traces, (*servers, await_pod(cluster, "library", "files"))))
    reader.follow_sections(until="Turn it off")
    assert not reader.list_remaining_sections() and not any(map(_list_traces, servers))
    assert cluster.list_objects("httppolicies", namespace=NAMESPACE)
    install_chart(cluster, "httpPolicy.enabled=true")
    wait_until("the kept policy applies again", lambda: all(map(_list_traces, servers)), TIMEOUT_S)
    cluster.helm("uninstall", "weave-net")
    assert not any(map(_list_traces, servers))


@pytest.mark.timeout(1800)
@pytest.mark.parametrize("cluster_set", [False], indirect=True)
def test_requests_from_a_joined_cluster_are_judged_by_its_alias(cluster_set):
    west, east = prepare_sites(cluster_set.clusters, values=["httpPolicy.enabled=true"])
    token = west.cluster.kubectl("weave", "cluster", "invite", "--name=west")
    east.cluster.kubectl("weave", "cluster", "join", "--name=east", "-", stdin=token)
    create_namespace(west.cluster, NAMESPACE)
    rule = {"from": [{"ipBlock": {"cidr": f"{east.list_aliases(east.far)[0]}/32"}}]}
    west.cluster.apply({**_POLICY, "spec": {**_POLICY["spec"], "rules": [rule]}})
    (server,) = start_pods(west.cluster, next(_define_servers(west.cluster)))
    url = f"http://{west.list_aliases(server)[0]}:8080/large"
    wait_until("the response arrives", lambda: east.far.run(*_CURL, url, check=False) == _WHOLE, TIMEOUT_S)
    assert east.near.run(*_CURL, url).startswith("403")


def _define_servers(cluster):
    for name, probe in _PROBES.items():
        fields = {"command": ["python3", "-c", _SERVERS], "readinessProbe": {**probe, "periodSeconds": 2}}
        pod = define_pod(NAMESPACE, name, cluster.nodes[1], labels={"probe": name}, **fields)
        if name == "http":
            # The kubelet starts the second container, and calls its hook, when the first one's hook has ended.
            (main,) = containers = pod["spec"]["containers"]
            wait = ["curl", "--retry", "60", "--retry-delay", "1", "--retry-connrefused", "http://127.0.0.1:8080/"]
            main["lifecycle"] = {"postStart": {"exec": {"command": wait}}}
            hook = {"postStart": {"httpGet": {"port": 8080, "path": "/started"}}}
            containers.append({"name": "next", "image": main["image"], "command": ["sleep", "1d"], "lifecycle": hook})
        yield pod


def _check_node_port(cluster):
    cluster.kubectl("expose", "pod", "http", "-n", NAMESPACE, "--type=NodePort", "--port=8080")
    port = cluster.get_object("service", "http", NAMESPACE)["spec"]["ports"][0]["nodePort"]
    for node in cluster.nodes:
        url = f"http://{node.addresses[0]}:{port}"
        wait_until("the node port answers", lambda url=url: cluster.run(*_CURL, f"{url}/large").stdout == _WHOLE, 60)
        assert cluster.run(*_CURL, f"{url}/secret").stdout.startswith("403")


def _check_own_service(cluster, server):
    rule = {"from": [{"podSelector": {"matchLabels": {"probe": "http"}}}]}
    metadata = {"name": "replicas", "namespace": NAMESPACE}
    cluster.apply({**_POLICY, "metadata": metadata, "spec": {**_POLICY["spec"], "rules": [rule]}})
    url = f"http://{cluster.get_object('service', 'http', NAMESPACE)['spec']['clusterIP']}:8080/secret"
    wait_until("the pod reaches itself", lambda: server.run(*_CURL, url, check=False) == "200 1", 60)


def _check_refused_probe(cluster):
    def has_event():
        events = cluster.list_objects("events", "--field-selector=reason=HTTPProbeRefused", namespace=NAMESPACE)
        return {(one["involvedObject"]["name"], "GET /login" in one["message"]) for one in events} == {("login", True)}

    probe = {"httpGet": {"port": 8080, "httpHeaders": [{"name": "User-Agent", "value": "own"}]}, "periodSeconds": 2}
    fields = {"command": ["python3", "-c", _REDIRECTING_SERVER], "readinessProbe": probe}
    cluster.apply(define_pod(NAMESPACE, "login", cluster.nodes[1], labels={"probe": "login"}, **fields))
    wait_until("the pod has an Event", has_event, TIMEOUT_S, 1)


def _check_upgrade(cluster, fetch):
    def list_agents():
        return {pod["metadata"]["uid"] for pod in cluster.list_objects("pods", "-l=name=weave-http", namespace=SYSTEM)}

    before = list_agents()
    with repeat_calls(fetch) as results:
        cluster.helm("upgrade", "weave-net", CHART, "--reuse-values", "--set=image.pullPolicy=Never")
        await_network(cluster)
        wait_until("the previous pods have ended", lambda: before.isdisjoint(list_agents()), TIMEOUT_S, 1)
    assert results == {_WHOLE}


def _list_traces(pod):
    commands = "nft list tables; ip rule; ip route show table all; ss -ltn"
    said = run("nsenter", f"--target={pod.pid}", "--net", "sh", "-c", commands)
    return [sign for sign in ("weave_http", "lookup 86", "table 86", ":64587") if sign in said]
