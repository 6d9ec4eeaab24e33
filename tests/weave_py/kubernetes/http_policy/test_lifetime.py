"""Proxies while policies, pods and processes come and go."""

import contextlib
import os
import signal
import socket
import sys
import threading
from concurrent.futures import ThreadPoolExecutor, wait

import pytest

from bench.namespaces import enter_namespace
from bench.peers.testbed import run_in
from lab.releases import LATEST_RELEASE, extract_source, find_missing_source
from lab.router import socket_in, wait_until
from tests.weave_py.kubernetes.http_policy import clients, servers
from tests.weave_py.kubernetes.http_policy.clients import WEBSOCKET, Http2Client, is_echoing
from tests.weave_py.kubernetes.http_policy.conftest import PORTS, RULES, enforce_policy
from tests.weave_py.kubernetes.http_policy.testbed import send_request

pytestmark = pytest.mark.release


def list_traces(pod):
    commands = "nft list tables; for v in -4 -6; do ip $v rule; ip $v route show table all; done"
    lines = run_in(pod.namespace, "sh", "-c", commands).splitlines()
    return [line for line in lines if any(sign in line for sign in ("weave_http", "lookup 86", "table 86"))]


def await_fault(shop, pod, words):
    wait_until(words, lambda: words in shop.ask("status")["httpPolicy"]["faults"].get(f"shop/{pod.name}", ""), 60)


def restart_npc(shop, *flags):
    shop.npc.kill()
    shop.npc.wait()
    shop.npc = shop.start_npc(shop.node, *flags)

    def is_ready():
        with contextlib.suppress(OSError):
            return shop.ask("status")["ready"]

    wait_until("weave-npc is ready", is_ready, 60)


@contextlib.contextmanager
def repeat_calls(call):
    """Yield the set of the results."""
    results, stop = set(), threading.Event()

    def collect_results():
        for _ in range(50_000):
            results.add(call())
            if stop.wait(0.01):
                return

    with ThreadPoolExecutor() as threads:
        loop = threads.submit(collect_results)
        try:
            yield results
        finally:
            stop.set()
        loop.result()


def test_changes_of_rules_and_peers_apply_to_open_connections(shop):
    with shop.connect(shop.client) as first, shop.connect(shop.other) as second:
        shop.publish_pod(shop.other, "front")
        shop.await_status(200, "GET /public", shop.other)
        assert send_request(first, "GET /public")[0] == send_request(second, "GET /public")[0] == 200
        shop.publish_pod(shop.other, "other")
        wait_until("the relabelled pod is denied", lambda: send_request(second, "GET /public")[0] == 403, 60)
        enforce_policy(shop, RULES[1:])
        assert send_request(first, "GET /public")[0] == 403


def test_client_that_both_versions_allow_is_never_denied(shop):
    with repeat_calls(lambda: shop.fetch(shop.client, "GET /public")[0]) as statuses:
        for number in range(5):
            selector = {"matchExpressions": [{"key": "app", "operator": "In", "values": ["front", f"v{number}"]}]}
            enforce_policy(shop, [{**RULES[0], "from": [{"podSelector": selector}]}])
    assert statuses == {200}


def test_new_client_is_allowed_before_its_status_has_an_address(shop):
    shop.attach_pod(new := shop.make_pod("new", shop.client.node), "front")
    shop.await_status(200, "GET /public", new)


def test_client_that_starts_while_weave_npc_is_down_waits_for_it(shop):
    shop.npc.kill()
    shop.attach_pod(late := shop.make_pod("late", shop.client.node), "front")
    shop.publish_pod(late, "front")
    with (
        shop.connect(late) as first,
        shop.connect(late, servers.HTTP2) as second,
        ThreadPoolExecutor() as threads,
    ):
        held = [
            threads.submit(lambda: send_request(first, "POST /orders", body=bytes(1 << 20))[0]),
            threads.submit(Http2Client(second).send_request, "GET", "/public"),
            threads.submit(lambda: shop.fetch(shop.other, "GET /public")[0]),
        ]
        # No new pod could change these answers.
        unheld = [shop.fetch(late, line)[0] for line in ("GET /version", "GET /admin")]
        # Longer than the wait for a pod's status.
        answered = wait(held, timeout=3).done
        restart_npc(shop)
    assert unheld == [200, 403] and not answered
    assert [request.result() for request in held] == [200, 200, 403]
    wait_until("the denial is shown", lambda: "GET /admin from shop/late" in str(shop.ask("drops")), 60)


def test_known_client_is_refused_without_a_wait(shop):
    enforce_policy(
        shop, [{"from": [{"podSelector": {"matchLabels": {"app": "none"}}}], "matches": [{"method": "PUT"}]}]
    )
    with shop.connect(shop.client, servers.HTTP2) as sock:
        client = Http2Client(sock)
        client.begin_requests("PUT", "/", 1)
        # These are never held, so they would overtake it.
        assert [client.send_request("GET", "/admin") for _ in range(2)] == [403, 403]
        assert client.responses == 3


def test_requests_of_one_client_are_held_up_to_a_limit(shop):
    shop.npc.kill()
    with shop.connect(shop.other, servers.HTTP2) as sock:
        client = Http2Client(sock)
        client.begin_requests("GET", "/public", 260)
        assert client.send_request("GET", "/admin") == client.send_request("GET", "/admin") == 403
        unheld = client.responses
        restart_npc(shop)
        client.await_responses(262)
    assert 12 <= unheld < 260


_PATIENT_NPC = """
from weave_py.kubernetes.http_policy import extension
from weave_py.programs.npc import main
extension._FIRST_REPORT_TIMEOUT_S = 600
main()
"""


def test_restarted_weave_npc_awaits_the_process_that_has_the_proxies(shop):
    request = {"agent": "new", "serial": 0, "reports": {}, "denials": [], "abandoned": [], "hold": False, "off": False}
    answers = []

    def send_partial_report():
        with contextlib.suppress(OSError):
            answers.append(shop.ask("http-sync", **request, partial=True))
        return len(answers) == 2

    shop.agent.send_signal(signal.SIGSTOP)
    shop.npc.kill()
    shop.npc.wait()
    shop.npc = shop.start_npc(shop.node, program=("-c", _PATIENT_NPC))
    wait_until("weave-npc has answered twice", send_partial_report, 60)
    shop.agent.send_signal(signal.SIGCONT)
    wait_until("weave-npc is ready", lambda: shop.ask("status")["ready"], 60)
    restart_npc(shop)
    assert answers == [None, None]


def test_stream_that_crosses_the_goaway_of_an_upgrade_is_answered(shop):
    with shop.connect(shop.client, servers.HTTP2) as sock:
        client = Http2Client(sock)
        assert client.send_request("GET", "/public") == 200
        old, shop.agent = shop.agent, shop.start_agent()
        old.terminate()
        client.ignore_goaway()
        assert [client.send_request("GET", path) for path in ("/public", "/admin")] == [200, 403]
    assert old.wait(120) == 0


def test_change_of_ports_resets_only_their_connections(shop):
    with shop.connect(shop.client, servers.UNPROXIED) as added, shop.connect(shop.client, servers.SECOND) as removed:
        assert send_request(added, "GET /public")[0] == send_request(removed, "GET /public")[0] == 200
        with shop.connect(shop.client) as stream, shop.connect(shop.client) as idle:
            send_request(stream, "GET /public/socket", *WEBSOCKET)
            send_request(idle, "GET /public")
            enforce_policy(shop, ports=["http", servers.UNPROXIED])
            shop.await_status(403, "GET /admin", port=servers.UNPROXIED)
            assert shop.fetch(shop.client, "GET /", port=servers.SECOND)[0] == 200
            # The second change shows that the first has also reached the draining proxy.
            for _ in range(2):
                enforce_policy(shop, [], ["http", servers.UNPROXIED])
            assert is_echoing(stream) and send_request(idle, "GET /public")[0] == 403
        for sock in (added, removed):
            with pytest.raises(ConnectionError):
                send_request(sock, "GET /admin")
    wait_until("the old proxy has ended", lambda: len(shop.list_proxies()) == 1, 60)
    assert "admin" not in shop.served.read_text()


def test_last_policy_takes_proxy_and_rules_with_it(shop):
    with shop.connect(shop.client) as sock:
        assert send_request(sock, "GET /public")[0] == 200 and len(list_traces(shop.server)) == 5
        shop.api.objects.remove("httppolicies", "api", "shop")
        assert sock.recv(1) == b""
    wait_until("nothing is left", lambda: not list_traces(shop.server) and not shop.list_proxies(), 60)
    with shop.connect(shop.client) as sock:
        # Enough for the flow cache to take the connection.
        assert {send_request(sock, "GET /admin")[0] for _ in range(100)} == {200}
        enforce_policy(shop)
        with pytest.raises(ConnectionError):
            send_request(sock, "GET /admin")


@pytest.mark.parametrize("upgrades", [2, 20])
def test_no_request_fails_during_upgrades_and_restarts(shop, upgrades):
    stop, log, old = shop.directory / f"stop{upgrades}", shop.directory / f"grpc{upgrades}.log", []
    target = f"{shop.server.address}:{servers.GRPC}"
    grpc = shop.spawn(shop.client, log.stem, sys.executable, clients.__file__, target, str(stop))
    wait_until("gRPC calls run", lambda: "call:" in log.read_text(), 60)
    with (
        shop.connect(shop.client) as stream,
        shop.connect(shop.client) as idle,
        repeat_calls(lambda: shop.fetch(shop.client, "POST /orders", body=b"x")[0]) as allowed,
        repeat_calls(lambda: shop.fetch(shop.client, "GET /admin")[0]) as denied,
    ):
        send_request(stream, "GET /public/socket", *WEBSOCKET)
        send_request(idle, "GET /public")
        for _ in range(upgrades):
            old.append(shop.agent)
            shop.agent = shop.start_agent()
            old[-1].terminate()
        restart_npc(shop)
        shop.restart_router()
        assert is_echoing(stream) and send_request(idle, "GET /public")[0] == 200
    stop.touch()
    assert [process.wait(120) for process in (grpc, *old)] == [0] * (upgrades + 1)
    assert (allowed, denied) == ({200}, {403})
    assert {line for line in log.read_text().splitlines() if "call:" in line} == {f"call: ipv4:{shop.client.address}"}


@pytest.mark.parametrize("order", [("agent", "npc"), ("npc", "agent")])
def test_each_program_works_with_the_other_of_the_latest_release(shop, order, tmp_path, monkeypatch):
    if missing := find_missing_source(LATEST_RELEASE):
        pytest.skip(missing)
    extract_source(LATEST_RELEASE, tmp_path)
    # That release needs a function which the portable builds of Python lack.
    (tmp_path / "sitecustomize.py").write_text(
        "import ctypes, os; os.memfd_create = lambda name: ctypes.CDLL(None).memfd_create(name.encode(), 1)"
    )

    def fetch_statuses():
        return tuple(shop.fetch(shop.client, f"GET {path}")[0] for path in ("/public", "/admin", "/public/../admin"))

    def replace_programs():
        for program in order:
            restart_npc(shop) if program == "npc" else shop.replace_agent()
            enforce_policy(shop)
            assert shop.fetch(shop.node, "GET /healthz")[0] == 200
            wait_until("denials are counted", lambda: shop.ask("policies")[-1]["dropped"], 60)

    with repeat_calls(fetch_statuses) as statuses:
        with monkeypatch.context() as environment:
            environment.setenv("PYTHONPATH", str(tmp_path))
            environment.setenv("PYTHONSAFEPATH", "1")
            replace_programs()
        replace_programs()
    assert statuses == {(200, 403, 400)}


_PATIENT_AGENT = """
from weave_py.kubernetes.http_policy.agent import process
from weave_py.programs.kube import main
process._SHORT_DRAIN_S = 600
main()
"""


def test_idle_connection_does_not_delay_the_end_of_a_deleted_weave_http(shop):
    shop.agent.kill()
    deleted = shop.start_agent(program=("-c", _PATIENT_AGENT))
    shop.await_status(200, "GET /public")
    with shop.connect(shop.client) as idle:
        send_request(idle, "GET /public")
        deleted.terminate()
        assert deleted.wait(120) == 0
    shop.agent = shop.start_agent()


@pytest.mark.parametrize("number", [signal.SIGKILL, signal.SIGTERM, signal.SIGSTOP])
def test_ports_are_closed_without_weave_http(shop, number):
    with repeat_calls(lambda: tuple(shop.fetch(one, "GET /admin", timeout=0.2) for one in (shop.local, shop.node))):
        shop.agent.send_signal(number)
        await_fault(shop, shop.server, "weave-http does not run")
        shop.await_status(TimeoutError, "GET /public")
        assert shop.fetch(shop.client, "GET /", port=servers.UNPROXIED)[0] == 200
        link_local = run_in(shop.server.namespace, "ip", "-br", "-6", "addr", "show", "scope", "link").split()[-1][:-3]
        for place, address in ((shop.node, f"{link_local}%weave"), (shop.local, f"{link_local}%eth0")):
            shop.await_status(200, "GET /", place, address=address, port=servers.UNPROXIED)
            assert shop.fetch(place, "GET /admin", address=address, timeout=0.5)[0] is TimeoutError
        explained = shop.ask("explain", source="shop/client", destination="shop/server", port="80")
        assert explained[0]["verdict"] == "deny" and "the port is closed" in explained[0]["request"]["text"]
        assert bool(list_traces(shop.server)) == (number != signal.SIGTERM)
        shop.agent.kill()
        shop.agent = shop.start_agent()
        shop.await_status(200, "GET /public")
    assert "admin" not in shop.served.read_text()


def test_killed_proxy_and_deleted_table_are_restored(shop):
    os.kill(shop.list_proxies()[-1], signal.SIGKILL)
    shop.await_status(200, "GET /public")
    run_in(shop.server.namespace, "nft", "delete table inet weave_http")
    shop.await_status(403, "GET /admin")


def test_redirection_to_a_sidecar_lifts_neither_policy(shop):
    chain = f"type nat hook prerouting priority -100; tcp dport 80 redirect to :{servers.UNPROXIED};"
    run_in(shop.server.namespace, "nft", f"table inet sidecar {{ chain inbound {{ {chain} }}; }}")
    status = shop.fetch(shop.client, "GET /public")[0]
    run_in(shop.server.namespace, "nft", "delete table inet sidecar")
    assert status is ConnectionRefusedError
    await_fault(shop, shop.server, "sidecar")


@contextlib.contextmanager
def start_proxied_pod(shop, name):
    """Yield a pod without a status, and its server's socket, which listens before the pod has an interface."""
    pod = shop.make_pod(name, shop.node)
    with enter_namespace(pod.namespace):
        listener = socket.create_server(("", 80))
    listener.setblocking(False)
    with listener:
        shop.attach_pod(pod, "api")
        yield pod, listener
    shop.call_plugin("DEL", pod)
    shop.api.objects.remove("pods", name, "shop")


@pytest.mark.parametrize("count", [3, 200])
def test_starting_pods_get_no_denied_request(shop, count):
    with contextlib.ExitStack() as running:
        for number in range(count):
            pod, listener = running.enter_context(start_proxied_pod(shop, f"api-{count}-{number}"))
            shop.publish_pod(pod, "api")

            def is_refused(address=pod.address):
                return shop.fetch(shop.local, "GET /admin", address=address, timeout=0.2)[0] == 403

            wait_until("its proxy answers", is_refused, 60)
            with pytest.raises(BlockingIOError):
                listener.accept()
    wait_until("their proxies have ended", lambda: len(shop.list_proxies()) == 1, 60)


def test_sandbox_that_takes_its_packets_after_the_cni_call_stays_closed(shop):
    with start_proxied_pod(shop, "kata") as (pod, _):
        shop.await_status(403, "GET /admin", shop.node, address=pod.address)
        assert shop.fetch(shop.local, "GET /admin", address=pod.address, timeout=0.5)[0] is TimeoutError
        chain = "type filter hook prerouting priority -400; meta l4proto { tcp, udp } drop;"
        run_in(pod.namespace, "nft", f"table inet guest {{ chain taken {{ {chain} }}; }}")
        shop.publish_pod(pod, "api")
        await_fault(shop, pod, "Kata Containers")
        wait_until("the Event", lambda: "Kata Containers" in str(shop.api.objects.all("events")), 60)


@pytest.mark.parametrize("cause", ["deletion", "crash"])
def test_clients_learn_of_a_server_that_ends(shop, cause):
    with start_proxied_pod(shop, cause) as (pod, listener):
        listener.close()
        server = shop.spawn(pod, "servers", sys.executable, servers.__file__, str(shop.served))
        shop.publish_pod(pod, "api")
        shop.await_status(200, "GET /public", address=pod.address)
        with shop.connect(shop.client, 80, pod.address) as one, shop.connect(shop.client, 83, pod.address) as two:
            assert send_request(one, "GET /public")[0] == Http2Client(two).send_request("GET", "/public") == 200
            # By then weave-http has seen the server listen.
            enforce_policy(shop)
            if cause == "deletion":
                proxies = set(shop.list_proxies())
                shop.api.objects.delete(shop.api.objects.resource("pods"), "shop", pod.name, grace=30)
                wait_until("its proxy is replaced", lambda: set(shop.list_proxies()) - proxies, 60)
                wait_until("the client is asked to go", lambda: b"connection: close" in _read_head(one), 60)
            server.kill()
            await_end(one)
            await_end(two)


def test_slow_client_gets_the_last_response_of_a_server(shop):
    with start_proxied_pod(shop, "last") as (pod, listener):
        shop.publish_pod(pod, "api")
        shop.await_status(403, "GET /admin", address=pod.address)
        # So the end of the response waits in the proxy, and not in a socket.
        run_in(pod.namespace, "sysctl", "net.ipv4.tcp_wmem=4096 4096 4096")
        with socket_in(shop.client.namespace) as sock, sock.makefile("rb") as received:
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
            sock.connect((pod.address, 80))
            sock.sendall(b"GET /public HTTP/1.1\r\nHost: api\r\n\r\n")
            listener.setblocking(True)
            proxies = set(shop.list_proxies())
            with listener, listener.accept()[0] as server:
                server.recv(4096)
                server.sendall(b"HTTP/1.1 200 OK\r\nContent-Length: 50000\r\n\r\n" + bytes(50_000))
            wait_until("its proxy is replaced", lambda: set(shop.list_proxies()) - proxies, 60)
            assert received.read().count(0) == 50_000


def _read_head(sock):
    sock.sendall(b"HEAD /host HTTP/1.1\r\nHost: api\r\n\r\n")
    return sock.recv(65536)


def await_end(sock):
    """Raises TimeoutError."""
    with contextlib.suppress(ConnectionResetError):
        while sock.recv(65536):
            pass


def test_client_that_only_reads_learns_that_its_port_has_changed(shop):
    for ports in (["http", servers.UNPROXIED], ["http"]):
        with shop.connect(shop.client, servers.UNPROXIED) as sock:
            sock.sendall(b"GET /public/events HTTP/1.1\r\nHost: api\r\n\r\n")
            assert sock.recv(12) == b"HTTP/1.1 200"
            enforce_policy(shop, ports=ports)
            await_end(sock)
        shop.await_status(403 if len(ports) > 1 else 200, "GET /unlisted", port=servers.UNPROXIED)


def test_draining_process_opens_no_port(shop):
    with enter_namespace(shop.server.namespace):
        obstacle = socket.create_server(("", 61000 + servers.UNPROXIED))
    with obstacle, shop.connect(shop.client) as idle:
        send_request(idle, "GET /public")
        old, shop.agent = shop.agent, shop.start_agent()
        old.terminate()
        shop.put_policy({"ports": [*PORTS, servers.UNPROXIED], "rules": RULES})
        await_fault(shop, shop.server, "needs the pod's port 61090")
        assert shop.fetch(shop.client, "GET /admin", port=servers.UNPROXIED, timeout=1)[0] is TimeoutError
    assert old.wait(120) == 0


def test_audited_port_without_a_listener_leaves_the_enforced_ones_open(shop):
    with start_proxied_pod(shop, "audited") as (pod, _), socket_in(pod.namespace) as obstacle:
        obstacle.bind(("", 61070))
        shop.publish_pod(pod, "api")
        metadata = {"name": "audit", "namespace": "shop", "annotations": {"weave.works/audit": "true"}}
        spec = {"podSelector": {"matchLabels": {"app": "api"}}, "ports": [70]}
        shop.api.objects.put("httppolicies", {"metadata": metadata, "spec": spec})
        await_fault(shop, pod, "a port is not audited")
        shop.await_status(403, "GET /admin", address=pod.address)
        shop.api.objects.remove("httppolicies", "audit", "shop")


def test_server_gets_a_small_body_with_its_head_and_learns_of_a_cancellation(shop):
    with start_proxied_pod(shop, "webhook") as (pod, listener):
        shop.publish_pod(pod, "api")
        shop.await_status(403, "GET /admin", address=pod.address)
        with shop.connect(shop.client, 80, pod.address) as sock:
            sock.sendall(b"POST /orders HTTP/1.1\r\nHost: api\r\nContent-Length: 4\r\n\r\n")
            listener.settimeout(0.2)
            with pytest.raises(TimeoutError):
                listener.accept()
            sock.sendall(b"body")
            listener.setblocking(True)
            with listener.accept()[0] as server:
                assert server.recv(4096).endswith(b"body")
                sock.close()
                await_end(server)


def test_of_two_sandboxes_only_that_in_the_status_is_open(shop):
    with start_proxied_pod(shop, "twice") as (first, _):
        shop.publish_pod(first, "api")
        shop.await_status(403, "GET /admin", address=first.address)
        second = shop.make_pod(first.name, shop.node)
        with socket_in(second.namespace) as listener:
            listener.bind(("", 80))
            listener.listen()
            shop.attach_pod(second, "api")
            await_fault(shop, second, f"{second.address} is not in the sandbox")
            with pytest.raises(TimeoutError):
                shop.connect(shop.local, 80, second.address, timeout=0.5)
            shop.publish_pod(second, "api")
            shop.await_status(403, "GET /admin", address=second.address)
            with pytest.raises(TimeoutError):
                shop.connect(shop.local, 80, first.address, timeout=0.5)
        shop.call_plugin("DEL", second)


def test_pod_may_add_routing_rules_and_turn_ipv6_off(shop):
    with start_proxied_pod(shop, "vpn") as (pod, listener):
        shop.publish_pod(pod, "api")
        shop.await_status(403, "GET /admin", address=pod.address)
        run_in(pod.namespace, "sysctl", "net.ipv6.conf.all.disable_ipv6=1")
        run_in(pod.namespace, "ip", "rule", "add", "table", "main")
        wait_until("our rule is first again", lambda: "84:" in run_in(pod.namespace, "ip", "rule"), 60)
        with shop.connect(shop.client, 80, pod.address) as sock:
            sock.sendall(b"GET /public HTTP/1.1\r\nHost: api\r\n\r\n")
            listener.settimeout(sock.gettimeout())
            with listener.accept()[0] as server:
                assert server.recv(11) == b"GET /public"


def test_port_that_the_pod_forwards_is_closed(shop):
    with start_proxied_pod(shop, "nested") as (pod, _):
        shop.publish_pod(pod, "api")
        shop.await_status(403, "GET /admin", address=pod.address)
        run_in(pod.namespace, "sysctl", "net.ipv4.ip_forward=1")
        forward = f"PREROUTING -p tcp -j DNAT --to-destination {shop.server.address}:{servers.UNPROXIED}"
        for rule in (forward, "POSTROUTING -j MASQUERADE"):
            run_in(pod.namespace, "iptables", "-t", "nat", "-A", *rule.split())
        statuses = [shop.fetch(shop.client, "GET /admin", address=pod.address, port=port)[0] for port in (70, 80)]
        assert statuses == [200, ConnectionRefusedError]


def test_proxy_stays_while_a_sandbox_outlives_its_pod(shop):
    shop.api.objects.remove("pods", "server", "shop")
    restart_npc(shop)
    shop.await_status(200, "GET /public")
    status = shop.fetch(shop.node, "GET /admin")[0]
    shop.publish_pod(shop.server, "api")
    assert status == 403


def test_proxy_of_a_deleted_pod_follows_its_clients_and_its_policy(shop):
    with contextlib.ExitStack() as cleanup:
        cleanup.callback(shop.publish_pod, shop.server, "api")
        cleanup.callback(shop.publish_pod, shop.other, "other")
        shop.api.objects.remove("pods", "server", "shop")
        for app, status in (("front", 200), ("other", 403)):
            shop.publish_pod(shop.other, app)
            shop.await_status(status, "GET /public", shop.other)
        shop.replace_agent()
        assert shop.fetch(shop.client, "GET /public")[0] == 200
        shop.api.objects.remove("httppolicies", "api", "shop")
        shop.await_status(200, "GET /public", shop.other)


def test_pod_over_a_limit_is_closed(shop):
    shop.put_policy({"ports": PORTS, "rules": [{"matches": [{"method": "GET"}] * 250}] * 5})
    await_fault(shop, shop.server, "1250 matches, but at most 1024")
    shop.await_status(TimeoutError, "GET /public")


@pytest.mark.parametrize("has_hook", [True, False])
def test_turning_the_feature_off_leaves_nothing(shop, has_hook):
    if has_hook:
        shop.agent.kill()
        shop.agent = shop.start_agent("--off")
    else:
        restart_npc(shop, "--http-policy=false")
    shop.agent.terminate()
    assert shop.agent.wait(120) == 0
    assert list_traces(shop.server) == [] and shop.fetch(shop.client, "GET /admin")[0] == 200
    if not has_hook:
        restart_npc(shop)
    shop.agent = shop.start_agent()


def test_rollback_after_the_hook_enforces_the_policies_again(shop):
    """As in the DaemonSet's rollout, each process ends only when its successor is ready."""
    for flags, status in ((["--off"], 200), ([], 403)):
        previous, shop.agent = shop.agent, shop.start_agent(*flags)
        previous.terminate()
        assert previous.wait(120) == 0
        shop.await_status(status, "GET /admin")


def test_restart_of_the_previous_pod_does_not_undo_the_hook(shop):
    shop.agent.kill()
    hook = shop.start_agent("--off", "--generation=2")
    shop.agent = shop.start_agent("--generation=1")
    status = shop.fetch(shop.client, "GET /admin")[0]
    for agent in (hook, shop.agent):
        agent.kill()
    shop.agent = shop.start_agent("--generation=")
    assert status == 200
