"""What a policy allows works as it does without a proxy, whatever other clients do."""

import contextlib
import re
import resource
from http.client import RemoteDisconnected
from pathlib import Path

import pytest

from bench.peers.testbed import run_in
from lab.router import socket_in, wait_until
from tests.weave_py.kubernetes.http_policy import servers
from tests.weave_py.kubernetes.http_policy.clients import WEBSOCKET, Http2Client, is_echoing
from tests.weave_py.kubernetes.http_policy.conftest import PORTS, RULES, enforce_policy
from tests.weave_py.kubernetes.http_policy.testbed import FRONT, send_request
from weave_py.kubernetes.http_policy.agent import hairpin
from weave_py.shared.runtime.limits import raise_descriptor_limit

pytestmark = pytest.mark.release

_API = {"podSelector": {"matchLabels": {"app": "api"}}}


def _allow_everything(shop, *peers):
    shop.put_policy({"ports": PORTS, "rules": [{"from": [FRONT, *peers]}]})
    shop.await_status(200, "GET /admin")


@pytest.mark.gate
def test_rule_without_matches_passes_odd_requests_unchanged(shop):
    _allow_everything(shop)
    paths = ("/b/..data/x", "/a/../b", "/a/%2e%2e/b", "/100%", "/a%0Ab", "/?q=M%C3%BCnchen", "http://api/a")
    for request in (
        *((f"GET {path}",) for path in paths),
        ("POST /posts/1", "X-HTTP-Method-Override: PUT"),
        ("GET /exec", "Connection: upgrade", "Upgrade: spdy/3.1"),
        ("OPTIONS *",),
    ):
        shop.served.write_text("")
        # The pod's own request does not pass the proxy.
        statuses = [shop.fetch(pod, *request, port=servers.CARELESS)[0] for pod in (shop.server, shop.client)]
        assert statuses == [200, 200], request
        direct, proxied = shop.served.read_text().splitlines()
        assert proxied == direct
    with shop.connect(shop.client, servers.CARELESS) as sock:
        sock.sendall(b"CONNECT api:82 HTTP/1.1\r\nHost: api:82\r\n\r\n")
        assert sock.recv(12) == b"HTTP/1.1 200"


def test_rule_with_matches_allows_no_other_protocol(shop):
    shop.fetch(shop.client, "GET /public", "Connection: upgrade", "Upgrade: spdy/3.1", port=servers.CARELESS)
    assert shop.served.read_text().split() == ["/public"]


def test_malformed_request_is_refused_under_any_rule(shop):
    _allow_everything(shop)
    fields = (b"Content-Length : 1", b"A b: c", b"A\0: b", b"A: b\0", b"A\rB: c", b": a", b"\xe4: b", b"Host: b")
    lines = (b"/a#b HTTP/1.1", b"/?q=\xc3\xbc HTTP/1.1", b"http://b/ HTTP/1.1", b"/ RTSP/1.1", b"/\x7f HTTP/1.1")
    for head in (*lines, *(b"/ HTTP/1.1\r\n" + field for field in fields)):
        with shop.connect(shop.client, servers.CARELESS) as sock:
            sock.sendall(b"GET " + head + b"\r\nHost: api\r\n\r\n")
            assert sock.recv(12)[-3:] == b"400", head


@pytest.mark.gate
def test_pod_that_calls_its_own_service_is_judged_as_itself(shop):
    four, six = shop.addresses["server"]
    service6 = "fd00:96::100"
    for rule in (f"PREROUTING -d {service6} -j DNAT --to {six}", f"POSTROUTING -s {six} -d {six} -j MASQUERADE"):
        run_in(shop.node.namespace, "ip6tables", "-t", "nat", "-A", *rule.split())
    enforce_policy(shop, [{**RULES[0], "from": [_API]}])
    for service, own in ((shop.bed.service, four), (service6, six)):
        with shop.connect(shop.server, address=service) as sock:
            # Enough for the flow cache to examine the connection.
            assert {send_request(sock, "GET /public") for _ in range(100)} == {(200, own)}
            assert send_request(sock, "GET /admin")[0] == 403
    assert shop.fetch(shop.node, "GET /public")[0] == 403
    unproxied = {"port": servers.UNPROXIED}
    as_node = shop.fetch(shop.node, "GET /", **unproxied)
    assert shop.fetch(shop.server, "GET /", address=shop.bed.service, **unproxied) == as_node
    (explained,) = shop.ask("explain", source=four, destination=f"backend:{four}", port="80", request="GET /public")
    assert explained["request"]["reason"] == "shop/api#0"


def test_isolated_pod_still_reaches_itself(shop):
    spec = {"podSelector": {}, "policyTypes": ["Ingress", "Egress"]}
    shop.api.objects.put("networkpolicies", {"metadata": {"name": "none", "namespace": "shop"}, "spec": spec})
    shop.await_status(TimeoutError, "GET /version", shop.local)
    response = shop.fetch(shop.server, "GET /version", address=shop.bed.service)
    shop.api.objects.remove("networkpolicies", "none", "shop")
    assert response == (200, shop.server.address)


def test_other_client_cannot_use_the_reserved_source(shop):
    source = next(iter(hairpin.RESERVED_SOURCES.values()))
    with socket_in(shop.node.namespace) as sock, contextlib.ExitStack() as cleanup:
        run_in(shop.node.namespace, "ip", "address", "add", source, "dev", "lo")
        cleanup.callback(run_in, shop.node.namespace, "ip", "address", "del", f"{source}/32", "dev", "lo")
        sock.bind((source, 0))
        sock.settimeout(0.5)
        with pytest.raises(TimeoutError):
            sock.connect((shop.server.address, 80))


def test_table_on_the_node_lasts_as_long_as_its_proxies(shop):
    def has_table():
        return hairpin.TABLE in run_in(shop.node.namespace, "nft", "list", "tables")

    _allow_everything(shop, _API)
    shop.replace_agent()
    assert shop.fetch(shop.server, "GET /", address=shop.bed.service)[0] == 200
    run_in(shop.node.namespace, "nft", "delete", "table", "inet", hairpin.TABLE)
    wait_until("it is restored", has_table, 60)
    shop.agent.terminate()
    assert shop.agent.wait(120) == 0 and not has_table()
    shop.agent = shop.start_agent()
    assert has_table()
    shop.api.objects.remove("httppolicies", "api", "shop")
    wait_until("it is removed", lambda: not has_table(), 60)


def test_redirected_probe_passes_or_causes_an_event(shop):
    def list_paths():
        events = (one for one in shop.api.objects.all("events") if one["reason"] == "HTTPProbeRefused")
        return {re.match(r"HTTPPolicy shop/api refuses GET (\S+) on port 80", one["message"])[1] for one in events}

    _allow_everything(shop)
    kubelet, (four, six) = "User-Agent: kube-probe/1.34", shop.addresses["server"]
    assert shop.fetch(shop.node, "GET /healthz/", kubelet)[0] == 200
    assert shop.fetch(shop.node, "GET /healthz/a")[0] == shop.fetch(shop.other, "GET /healthz/", kubelet)[0] == 403
    # The kubelet gives up while the proxy still waits for an unknown client.
    shop.fetch(shop.node, "GET /login", kubelet, timeout=1)
    shop.fetch(shop.node, "GET /four", f"Referer: http://{four}:80/healthz")
    shop.fetch(shop.node, "GET /six", f"Referer: http://[{six}]:80/healthz", address=six)
    wait_until("the Events are written", lambda: len(list_paths()) >= 3, 60)
    assert list_paths() == {"/login", "/four", "/six"}


def test_abandoned_connections_leave_room_for_others(shop):
    raise_descriptor_limit()
    with contextlib.ExitStack() as cleanup:
        for _ in range(4300):
            assert send_request(cleanup.enter_context(shop.connect(shop.client)), "GET /public")[0] == 200


def test_proxy_with_few_descriptors_stops_keeping_connections(shop):
    resource.prlimit(shop.agent.pid, resource.RLIMIT_NOFILE, (656, 656))
    before = set(shop.list_proxies())
    enforce_policy(shop, ports=["http"])
    wait_until("the proxy is replaced", lambda: before.isdisjoint(shop.list_proxies()), 60)
    with contextlib.ExitStack() as cleanup:
        cleanup.callback(shop.replace_agent)
        first = cleanup.enter_context(shop.connect(shop.client))
        send_request(first, "GET /public")
        # Its limit is 100.
        for _ in range(200):
            assert send_request(last := cleanup.enter_context(shop.connect(shop.client)), "GET /public")[0] == 200
        assert last.recv(1) == b"" and send_request(first, "GET /public")[0] == 200
        for stream in [cleanup.enter_context(shop.connect(shop.client)) for _ in range(5)]:
            assert send_request(stream, "GET /public/socket", *WEBSOCKET)[0] == 101 and is_echoing(stream)


def test_client_that_no_rule_includes_gets_few_connections(shop):
    enforce_policy(shop, RULES[:1])
    with contextlib.ExitStack() as cleanup:
        for _ in range(250):
            for pod in (shop.other, shop.client):
                cleanup.enter_context(shop.connect(pod))
        assert shop.fetch(shop.client, "GET /public")[0] == 200
        assert shop.fetch(shop.other, "GET /admin")[0] in (ConnectionResetError, BrokenPipeError, RemoteDisconnected)
    shop.await_status(403, "GET /admin", shop.other)


@pytest.mark.parametrize("path", ["/admin", "/public/../admin"])
def test_refused_streams_do_not_pile_up_in_the_proxy(shop, path):
    shop.replace_agent()
    with contextlib.ExitStack() as cleanup:
        sockets = [cleanup.enter_context(shop.connect(shop.other, servers.HTTP2)) for _ in range(20)]
        clients = [Http2Client(sock) for sock in sockets]
        for client in clients:
            client.refuse_bodies()
            client.begin_requests("GET", path, 900)
        for client in clients:
            client.flush()
        for client in clients:
            client.await_responses(900)
    status = Path(f"/proc/{shop.list_proxies()[0]}/status").read_text()
    assert int(re.search(r"VmHWM:\s+(\d+) kB", status)[1]) < 100_000
