"""Requests through a real HAProxy, with policies that come from the API server."""

import contextlib
import itertools
import json
import os
import posixpath
import random
import re
import signal
import sys
from pathlib import Path
from urllib.parse import unquote

import pytest

from bench.peers.testbed import run_in
from lab.router import wait_until
from tests.weave_py.kubernetes.http_policy import clients, servers
from tests.weave_py.kubernetes.http_policy.clients import WEBSOCKET, Http2Client, is_echoing
from tests.weave_py.kubernetes.http_policy.conftest import ODD_TEXT, PORTS, RULES, enforce_policy
from tests.weave_py.kubernetes.http_policy.testbed import FRONT, send_request
from weave_py.kubernetes.http_policy.model import MAX_HEADERS, MAX_PEERS

pytestmark = pytest.mark.release


CASES = [
    (200, "GET /public"),
    (200, "GET /public?x=/../y"),
    (200, "GET /public/a%2Fb"),
    (200, "GET /public//a;v=1"),
    (200, "GET /public/a...b/100%25"),
    (200, "GET /public", f"Cookie: {'c' * 40000}"),
    (200, "GET /public/..data/x"),
    (200, "POST /host", "X-HTTP-Method-Override: PUT"),
    (400, "POST /host/../admin", "X-HTTP-Method-Override: PUT"),
    (400, "GET /public/..;a/admin"),
    (200, "POST /orders"),
    (200, "GET /host"),
    (200, "GET /team", "x-TEAM: a b"),
    (200, "GET /odd/(a+);$'", f"x-$|*: {ODD_TEXT}"),
    (403, "GET /odd/(a+);$'", f"x-$|*: {ODD_TEXT.replace('.*', 'ab')}"),
    (403, "POST /public"),
    (403, "get /public"),
    (403, "GET /publicity"),
    (403, "GET /PUBLIC"),
    (403, "GET /admin?/public"),
    (403, "POST /orders/1"),
    (403, "GET /typo"),
    (403, "GET /six"),
    (403, "GET /healthz"),
    (403, "GET /team"),
    (403, "GET /team", "X-Team: a bc"),
    (403, "GET /team", "Y: x-team: a b"),
    (403, "GET /team", "X-Team: a b", "X-Team: c"),
    (403, "GET /team", "X_Team: c", "X-Team: a b"),
    (403, "GET /team", "X-Team: a b", f"Cookie: {'c' * 60000}", "X-Team: c"),
    (403, "GET /team", "X.Team: c", "X-Team: a b"),
    (400, "GET /public/../admin"),
    (400, "POST /orders", "X-HTTP-Method-Override: DELETE"),
]


@pytest.mark.gate
def test_both_http_versions_and_explain_give_the_same_answers(shop):
    for status, line, *headers in CASES:
        fields = [(name.lower(), value) for name, value in (header.split(": ", 1) for header in headers)]
        with shop.connect(shop.client, servers.HTTP2) as sock:
            over_http2 = Http2Client(sock).send_request(*line.split(), *fields)
        ends = {"source": shop.client.address, "destination": "shop/server", "port": "http"}
        (explained,) = shop.ask("explain", **ends, request=line, headers=["Host: api", *headers])
        answers = shop.fetch(shop.client, line, *headers)[0], over_http2, explained["request"]["status"] or 200
        assert answers == (status, status, status), f"{line} {headers!r:.80}"


def test_server_sees_the_address_of_each_client(shop):
    four, six = shop.addresses["server"]
    for pod, address in itertools.product((shop.client, shop.local), (four, six, shop.bed.service)):
        assert shop.fetch(pod, "GET /public", address=address) == (200, shop.addresses[pod.name][address == six])
        assert shop.fetch(pod, "GET /admin", address=address)[0] == 403
        assert len(shop.fetch(pod, "GET /public/large", address=address)[1]) == 1 << 20
    assert shop.fetch(shop.other, "GET /six", address=six)[0] == 200


def test_only_listed_ports_and_other_pods_are_judged(shop):
    assert [shop.fetch(shop.other, line)[0] for line in ("GET /public", "GET /version")] == [403, 200]
    assert shop.fetch(shop.other, "GET /admin", port=servers.UNPROXIED)[0] == 200
    for address, status in (("127.0.0.1", 200), (shop.server.address, 200), (shop.bed.service, 403)):
        assert shop.fetch(shop.server, "GET /admin", address=address)[0] == status
    for address in shop.addresses["server"]:
        assert shop.fetch(shop.client, "GET /public", port=61080, address=address)[0] is ConnectionRefusedError


def test_kubelet_gets_its_probe_and_nothing_else(shop):
    shop.await_status(200, "GET /healthz?full=1", shop.node)
    assert shop.fetch(shop.node, "GET /admin")[0] == shop.fetch(shop.client.node, "GET /healthz")[0] == 403
    with pytest.raises(ConnectionRefusedError):
        shop.connect(shop.node, servers.ABSENT)


def test_network_policy_still_judges_the_connection(shop):
    spec = {"podSelector": {"matchLabels": {"app": "api"}}, "ingress": [{"from": [FRONT], "ports": [{"port": 80}]}]}
    shop.api.objects.put("networkpolicies", {"metadata": {"name": "api", "namespace": "shop"}, "spec": spec})
    shop.await_status(TimeoutError, "GET /version", shop.other)
    statuses = [shop.fetch(shop.client, line)[0] for line in ("GET /public", "GET /admin")]
    shop.api.objects.remove("networkpolicies", "api", "shop")
    assert statuses == [200, 403]


def test_grpc_websocket_uploads_and_streamed_responses_pass(shop):
    said = run_in(shop.client.namespace, sys.executable, clients.__file__, f"{shop.server.address}:{servers.GRPC}")
    assert said.split() == [f"ipv4:{shop.client.address}", "PERMISSION_DENIED", "NOT_FOUND", "100"]
    with shop.connect(shop.client) as sock:
        assert send_request(sock, "GET /public/socket", *WEBSOCKET)[0] == 101 and is_echoing(sock)
    assert shop.fetch(shop.client, "GET /admin/socket", *WEBSOCKET)[0] == 403
    assert shop.fetch(shop.client, "POST /orders", body=bytes(20 << 20)) == (200, str(20 << 20))
    with shop.connect(shop.client) as sock, sock.makefile("rb") as lines:
        sock.sendall(b"GET /public/events HTTP/1.1\r\nHost: api\r\n\r\n")
        assert b"first\r\n" in lines


HIDDEN = "GET /admin HTTP/1.1\r\nHost: api\r\n\r\n"
_GET, _POST = (f"{line} HTTP/1.1\r\nHost: api\r\n" for line in ("GET /public", "POST /orders"))
_LENGTH, _CHUNKED = f"Content-Length: {len(HIDDEN)}\r\n", "Transfer-Encoding: chunked\r\n"
# Each is followed by an empty line and the hidden request.
HEADS = [
    _GET,
    _GET + _LENGTH,
    _POST + _LENGTH,
    f"{_POST}Connection: keep-alive\r\n{_LENGTH}",
    f"{_POST}Connection: keep-alive, content-length\r\n{_LENGTH}",
    f"{_POST}{_LENGTH}{_CHUNKED}\r\n0\r\n",
    f"{_POST}Content-Length: 0\r\n{_LENGTH}",
    f"{_POST}Content-Length:\r\n{_LENGTH}",
    f"{_POST}Transfer-Encoding: xchunked\r\n",
    *(f"{_GET}Expect: 100-continue\r\nContent-Length: {1 << bits}\r\n" for bits in (31, 32, 62, 64)),
    f"GET /public HTTP/1.0\r\nConnection: keep-alive\r\n{_LENGTH}",
    _POST + _LENGTH.replace(":", " :"),
    f"{_GET}A: b\r\r{HIDDEN}",
    f"POST /orders HTTP/1.0\r\nConnection: keep-alive\r\n{_CHUNKED}\r\n{len(HIDDEN):x}",
    _GET + "\r\n".join([*WEBSOCKET, ""]),
    _GET + "\r\n".join([*WEBSOCKET, _LENGTH]),
    f"{_GET}Connection: upgrade\r\nUpgrade: websocket, h2c\r\n",
    "GET http://api/admin?/public HTTP/1.1\r\nHost: api\r\n",
    "GET http://api?admin/public HTTP/1.1\r\nHost: api?admin\r\n",
    "GET http://admin/host HTTP/1.1\r\nHost: api\r\n",
    "CONNECT api:82 HTTP/1.1\r\nHost: api:82\r\n",
]


def _send_hidden_requests(shop, place, heads):
    passed = []
    for head in heads:
        shop.served.write_text("")
        with shop.connect(place, servers.CARELESS) as sock, contextlib.suppress(ConnectionError, TimeoutError):
            sock.sendall(f"{head}\r\n{HIDDEN}{_GET}Connection: close\r\n\r\n".encode())
            sock.recv(65536)
            # The proxy may be waiting for the rest of a body.
            sock.settimeout(1 if place is shop.client else None)
            while sock.recv(65536):
                pass
        passed += [head] if re.search("admin|h2c", shop.served.read_text()) else []
    return passed


def test_no_request_is_smuggled_over_http1(shop):
    assert _send_hidden_requests(shop, shop.server, HEADS[:4]) == HEADS[:4], "without the proxy, the server is fooled"
    assert _send_hidden_requests(shop, shop.client, HEADS) == []


@pytest.mark.parametrize("port", [servers.HTTP2, servers.CARELESS])
def test_no_request_is_smuggled_over_http2(shop, port):
    body = {"body": f"\r\n\r\n{HIDDEN}".encode()}
    for arguments, options in (
        (("GET", "/public", (":path", "/admin")), {}),
        (("GET", "/public /admin"), {}),
        (("GET", "/team x-team: a b\r\nadmin"), {}),
        (("GET", f"/public HTTP/1.1\r\n\r\n{HIDDEN}"), {}),
        (("GET /public", "/admin"), {}),
        (("GET", "admin/public"), {}),
        (("GET", "/admin"), {"authority": "api/public"}),
        (("GET", "/admin"), {"scheme": "http://api/public?"}),
        (("GET", "/host", ("host", "api")), {"authority": "admin"}),
        (("GET", "/host", ("host", "admin")), {}),
        (("GET", "/team/admin", ("a", "b\r\nx-team: a b")), {}),
        (("GET", "/public", (f"a: b\r\n\r\n{HIDDEN}", "c")), {}),
        (("POST", "/orders"), body),
        (("POST", "/orders", ("content-length", "0")), body),
        (("POST", "/orders", ("transfer-encoding", "chunked")), body),
    ):
        with shop.connect(shop.client, port) as sock, contextlib.suppress(ConnectionError):
            Http2Client(sock).send_request(*arguments, **options)
        # A proxy may also pass on the request that it has judged.
        assert "admin" not in shop.served.read_text().replace("'/public/admin'", ""), (arguments, options)


def _can_leave_prefix(path):
    """Servers decode up to twice, and some drop parameters or take backslashes for slashes."""
    texts = {path, re.sub(";[^/]*", "", path)}
    for convert in (unquote, unquote, lambda text: text.replace("\\", "/")):
        texts |= set(map(convert, texts))
    return not all(f"{posixpath.normpath(text)}/".startswith("/public/") for text in texts)


@pytest.mark.parametrize("count", [300, 5000])
def test_no_spelling_of_a_path_leaves_its_prefix(shop, count):
    parts = ["..", ".", "%2e", "%2E", "%252e", "%25%32%65", "/", "/", "%2f", "%252F", "\\", "%5c", ";", "%3b", "%00"]
    draw, outcomes = random.Random(1), set()
    for _ in range(count):
        path = f"/public/{''.join(draw.choices([*parts, '%', 'a', '#', '%c0%ae'], k=draw.randint(1, 5)))}/admin"
        with shop.connect(shop.client, servers.HTTP2) as sock:
            over_http2 = Http2Client(sock).send_request("GET", path) or 400
        assert shop.fetch(shop.client, f"GET {path}", port=servers.CARELESS)[0] == over_http2, path
        assert over_http2 == 400 or not _can_leave_prefix(path), path
        outcomes.add((_can_leave_prefix(path), over_http2))
    assert {(True, 400), (False, 200)} <= outcomes


def test_client_and_proxy_may_choose_the_same_source_ports(shop):
    with contextlib.ExitStack() as cleanup:
        for pod in (shop.client, shop.server):
            run_in(pod.namespace, "sysctl", "net.ipv4.ip_local_port_range=20000 20399")
            cleanup.callback(run_in, pod.namespace, "sysctl", "net.ipv4.ip_local_port_range=32768 60999")
        for _ in range(150):
            sock = cleanup.enter_context(shop.connect(shop.client))
            assert send_request(sock, "GET /public")[0] == 200
        assert {send_request(sock, "POST /orders", body=b"x")[0] for _ in range(600)} == {200}


def test_largest_match_and_many_peers_reach_the_proxy(shop):
    headers = [{"name": f"{number}{'-' * 63}", "value": "!" * 32} for number in range(MAX_HEADERS)]
    blocks = [{"ipBlock": {"cidr": f"fd01::{number}/128"}} for number in range(MAX_PEERS - 1)]
    for number in range(150):
        pod = {"metadata": {"name": f"p{number}", "namespace": "shop"}, "status": {"podIP": f"10.33.0.{number}"}}
        shop.api.objects.put("pods", pod)
    matches = [{"path": {"value": f"/{number}{'!' * 510}"}, "headers": headers} for number in range(5)]
    proxies = shop.list_proxies()
    enforce_policy(shop, [{"from": [*blocks, {"podSelector": {}}], "matches": matches}])
    fields = [f"{header['name']}: {header['value']}" for header in headers]
    assert shop.fetch(shop.other, f"GET /2{'!' * 510}", *fields)[0] == 200
    assert shop.list_proxies() == proxies
    # The next proxy reads the rules from a file.
    os.kill(proxies[-1], signal.SIGKILL)
    wait_until("it is replaced", lambda: set(shop.list_proxies()) - set(proxies), 60)
    assert [shop.fetch(shop.other, f"GET /{number}{'!' * 510}", *fields)[0] for number in (4, 5)] == [200, 403]


def test_proxy_has_a_user_of_its_own_and_one_capability(shop):
    status = Path(f"/proc/{shop.list_proxies()[0]}/status").read_text()
    assert re.search(r"Uid:(\t19\d{8}){4}\n", status) and "CapPrm:\t0000000000002000" in status


def test_commands_show_refused_requests_and_faults(shop):
    def await_drop(path, text):
        def is_shown():
            shop.fetch(shop.local, f"DELETE {path}?secret")
            return text in [drop["text"] for drop in shop.ask("drops")]

        wait_until(text, is_shown, 90, 0.5)

    ends = "from shop/local to shop/server:80"
    await_drop("/orders/7", f"DELETE /orders/7 {ends} refused with 403 by HTTPPolicy shop/api")
    explain = ("npc", "explain", "shop/client", "shop/server", "80", "--request")
    allowed = shop.run_weave(*explain, "GET /team", "--header", "X-Team: a b")
    assert allowed.returncode == 0 and "GET /team allowed by shop/api#0" in allowed.stdout
    assert [shop.run_weave(*explain, line).returncode for line in ("GET /team", "/team")] == [1, 2]
    assert "mehtod: unknown field; did you mean method?" in shop.run_weave("npc", "status").stdout
    assert shop.ask("policies")[-1]["dropped"] > 0
    flows = json.loads(shop.run_weave("npc", "flows", "--json").stdout)["flows"]
    assert {(80, True), (servers.UNPROXIED, False)} <= {(flow["port"], flow["httpPolicy"]) for flow in flows}
    shop.put_policy({"ports": PORTS, "rules": RULES}, audit=True)
    shop.await_status(200, "GET /admin")
    await_drop("/orders/8", f"DELETE /orders/8 {ends} would be refused by HTTPPolicy shop/api")
