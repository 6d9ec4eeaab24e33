"""Access rules on real routers: what passes, what `weave access` says, and which connections end."""

import contextlib
import json
import re
import select
import socket
import sys
import time
from random import Random

import pytest

from lab.net import inside, run, run_ip
from lab.releases import LATEST_RELEASE
from lab.router import socket_in, wait_until
from tests.e2e.access_mesh import Attempt, End, Stream, await_answered, list_answered, open_mesh, prepare_probes
from tests.e2e.host_keys import find_key
from tests.releases import require_release

pytestmark = pytest.mark.timeout(900)

RULES = """\
# The administrators reach everything.
allow admins -> *  tcp:22
allow container:app@servers -> container:db tcp:5432
test host3 -> host2 tcp:22 denied
"""


def populate(mesh):
    """Host 1 is an administrator's, and the two servers have containers."""
    for number, groups in (1, "admins"), (2, "servers"), (3, "servers,staff"):
        mesh.set_groups(number, groups)
    for number, name in (2, "db"), (2, "web"), (3, "app"):
        mesh.attach(number, name)
    for end in mesh.ends.values():
        prepare_probes(end.namespace)
    mesh.await_addresses()


def write_random_rules(rng):
    hosts = ["*", "admins", "servers", "staff", "host1", "host2", "host3"]
    ports = ["*", "tcp:22", "tcp:5000-6000", "udp:514", "tcp:22,5432 udp:*", "udp:22", "tcp:1-21,23-5431"]

    def choose_parties():
        containers = (f"container:{rng.choice(['db', 'web', 'app', '*'])}@{rng.choice(hosts)}" for _ in range(5))
        return ",".join(rng.sample([*hosts, *containers], rng.randint(1, 2)))

    lines = (f"allow {choose_parties()} -> {choose_parties()} {rng.choice(ports)}" for _ in range(rng.randint(0, 7)))
    return "\n".join(lines)


@pytest.mark.parametrize("fastdp", [True, False], ids=["fastdp", "sleeve"])
def test_packets_and_explain_agree_on_random_files(fastdp):
    """Hosts 1 and 3 reach each other through a relay."""
    with open_mesh(3, "--ipalloc-range6=auto", fastdp=fastdp, is_chain=True) as mesh:
        populate(mesh)
        attempts, rng, counts = mesh.list_attempts(), Random(fastdp), set()
        assert any(":" in attempt.address for attempt in attempts)
        await_answered(attempts, set(attempts))
        for _ in range(100):
            mesh.apply(text := write_random_rules(rng))
            chosen = rng.sample(attempts, 80)
            explained = mesh.list_explained(chosen, rng.randint(1, 3))
            assert list_answered(chosen, explained) == explained, text
            counts.add(len(explained))
        assert len(counts) > 20


def test_commands_audit_enforce_refuse_and_remove_rules():
    with open_mesh(3) as mesh:
        populate(mesh)
        allowed, denied = mesh.attempt("app", "db", "tcp:5432"), [mesh.attempt("host3", end) for end in ("host2", "db")]
        attempts = [allowed, *denied]
        assert "weave_npc" not in mesh.list_tables(2) and "weave-npc" not in mesh.testbed.routers[2].log
        assert mesh.weave(2, "access", "explain", "host3", "db:22") == (0, "allowed: the mesh has no rules\n")

        def apply(text, *flags, number=1, **variables):
            return mesh.weave(number, "access", "apply", "-", *flags, stdin=text.encode(), **variables)

        assert apply(RULES, "--audit") == (0, "Rules: 2, passed tests: 1. Audited on 3 of 3 hosts.\n")
        await_answered(attempts, set(attempts))
        drops = {tuple(row.values())[1:] for row in json.loads(mesh.weave(1, "access", "drops", "--json")[1])}
        assert drops == {("host3", "host2", "tcp:22", "host2"), ("host3", "container:db@host2", "tcp:22", "host2")}
        assert "only audited" in mesh.weave(3, "access", "explain", "host3", "db:22")[1]

        session = f"{mesh.ends['host3'].addresses[0]} 40000 {mesh.ends['host1'].addresses[0]} 22"
        status, output = apply(RULES, SSH_CONNECTION=session)
        assert status == 0 and "end this SSH session, since they lack 'allow host3 -> host1 tcp:22'" in output
        await_answered(attempts, {allowed})
        line = "allowed by line 3: allow container:app@servers -> container:db tcp:5432\n"
        assert mesh.weave(3, "access", "explain", "app", "db:5432") == (0, line)
        assert mesh.weave(3, "access", "explain", "host3", "db:5432") == (1, "denied: no line allows it\n")

        shown = mesh.weave(2, "access")[1]
        assert re.search(r"host3 +servers,staff +current", shown) and "2  allow admins -> * tcp:22" in shown
        for text, number, error in (
            (RULES + "allow amdins -> * *", 1, "line 5: no host or group is called amdins"),
            (RULES + "allow staff -> * tcp:22", 1, "line 4: the test fails, since host3 -> host2 is allowed by line 5"),
            ("\nallow admins -> *", 1, "line 2: unable to read"),
            ("allow * -> * *", 2, "lacks the mesh's authority"),
        ):
            status, output = apply(text, number=number)
            assert status == 1 and error in output and output.count("\n") == 1
        assert mesh.weave(2, "access")[1] == shown

        assert "allows nothing" in apply("")[1]
        await_answered(attempts, set())
        assert mesh.weave(1, "access", "group", "host3", "admins")[0] == 0 == apply("allow admins -> * tcp:22")[0]
        await_answered(attempts, set(denied))

        npc = mesh.find_npc(2)
        assert mesh.weave(1, "access", "off") == (0, "Everything is allowed on 3 of 3 hosts.\n")
        await_answered(attempts, set(attempts))
        assert "weave_npc" not in mesh.list_tables(2) and not run("ps", "--no-headers", str(npc), check=False)


def test_broadcast_and_multicast_reach_only_the_receivers_that_a_line_names():
    with open_mesh(3) as mesh, contextlib.ExitStack() as stack:
        populate(mesh)
        mesh.apply("allow container:app@host3 -> container:db,host1 udp:5353")
        app, receivers = mesh.ends["app"], {}
        for name in "db", "web", "host1", "host2":
            receivers[name] = sock = stack.enter_context(socket_in(mesh.ends[name].namespace, socket.SOCK_DGRAM))
            membership = b"".join(map(socket.inet_aton, ("239.1.1.1", mesh.ends[name].addresses[0])))
            sock.setsockopt(socket.IPPROTO_IP, socket.IP_ADD_MEMBERSHIP, membership)
            sock.bind(("", 5353))
        sender = stack.enter_context(socket_in(app.namespace, socket.SOCK_DGRAM))
        sender.setsockopt(socket.SOL_SOCKET, socket.SO_BROADCAST, 1)
        for group in "239.1.1.1", "10.47.255.255":
            received = set()

            def has_arrived(group=group, received=received):
                sender.sendto(group.encode(), (group, 5353))
                time.sleep(0.2)
                for name, sock in receivers.items():
                    while select.select([sock], [], [], 0)[0]:
                        received.update([name] * (sock.recv(99) == group.encode()))
                return received >= {"db", "host1"}

            for _ in range(3):
                wait_until(f"{group} arrives", has_arrived, 10)
            assert received == {"db", "host1"}, group


def publish_port(mesh):
    """Give host 2 a container as on Docker's default bridge, whose port 80 is published as 8080, and a LAN."""
    host, docker, printer = mesh.ends["host2"].namespace, mesh.create_namespace(), mesh.create_namespace()
    for namespace, device, subnet in (docker, "docker0", "172.17.0"), (printer, "lan", "192.168.7"):
        run_ip(host, f"link add {device} up type veth peer eth0 netns {namespace}")
        run_ip(host, f"address add {subnet}.1/24 dev {device}")
        run_ip(
            namespace, f"address add {subnet}.2/24 dev eth0", "link set eth0 up", f"route add default via {subnet}.1"
        )
    web = mesh.ends["web"].addresses[0]
    targets = f"tcp dport 8080 dnat to 172.17.0.2:80; tcp dport 8081 dnat to {web}:81; tcp dport 8082 dnat to {web}:82"
    chain = f"chain published {{ type nat hook prerouting priority -100; {targets}; }}"
    run(*inside(host, "nft", f"table ip docker {{ {chain}; }}"))
    run_ip(mesh.ends["web"].namespace, f"route replace default via {mesh.ends['host2'].addresses[0]}")
    run(*inside(host, "sysctl", "-w", "net.ipv4.ip_forward=1"))
    mesh.testbed.routers[2].weave("route", "offer", "192.168.7.0/24")
    mesh.testbed.routers[1].weave("route", "approve", "host2", "192.168.7.0/24")
    prepare_probes(printer)
    mesh.apply("allow * -> *,192.168.7.0/24 *")
    return End("docker", docker, ("172.17.0.2",)), End("printer", printer, ("192.168.7.2",))


def test_published_ports_lan_addresses_and_routed_networks_are_closed_unless_named():
    with open_mesh(3) as mesh:
        populate(mesh)
        _, printer = publish_port(mesh)
        client, server, app = (mesh.ends[name] for name in ("host3", "host2", "app"))
        run_ip(app.namespace, f"route replace default via {client.addresses[0]}")
        run(*inside(client.namespace, "sysctl", "-w", "net.ipv4.ip_forward=1"))
        published = {Attempt(client, server.addresses[0], port) for port in ("tcp:8080", "tcp:8081")}
        lan_address = Attempt(client, "192.168.7.1", "tcp:8080")
        routed = {Attempt(end, "192.168.7.2", port) for end in (client, app) for port in ("tcp:631", "ping")}
        unnamed = Attempt(client, "192.168.7.2", "tcp:22")
        # Neither what comes from outside the mesh is judged, nor what a host forwards for its own containers.
        outside = {Attempt(printer, "192.168.7.1", port) for port in ("tcp:22", "tcp:8080", "tcp:8081")}
        outside.add(Attempt(mesh.ends["web"], "192.168.7.2", "tcp:22"))
        attempts = [*published, lan_address, *routed, unnamed, *outside]
        await_answered(attempts, set(attempts))
        for text, expected in (
            ("allow * -> * tcp:80,81,631\nallow * -> exit *", set()),
            ("allow staff -> host2 tcp:8080-8081", {*published, lan_address}),
            ("allow staff -> 192.168.7.0/24 tcp:631", routed),
        ):
            mesh.apply(text)
            await_answered(attempts, expected | outside)
            explainable = {
                *published,
                lan_address,
                *routed,
                unnamed,
                *(one for one in outside if one.source != printer),
            }
            assert mesh.list_explained(explainable) == (expected | outside) & explainable
        assert "host3 masquerades" in mesh.weave(1, "access", "explain", "app", "192.168.7.2:631")[1]


@pytest.mark.parametrize("fastdp", [True, False], ids=["fastdp", "sleeve"])
def test_removed_line_or_group_ends_its_connections_and_no_others(fastdp):
    with open_mesh(3, fastdp=fastdp) as mesh, contextlib.ExitStack() as stack:
        populate(mesh)
        docker, printer = publish_port(mesh)
        ends, own = mesh.ends, mesh.ends["host2"].addresses[0]
        cases = {
            "staff -> host2 tcp:1001": (ends["host3"], ends["host2"], 1001),
            "staff -> container:db tcp:1002": (ends["host3"], ends["db"], 1002),
            "container:app@servers -> container:db tcp:1003": (ends["app"], ends["db"], 1003),
            "container:web@host2 -> container:db tcp:1004": (ends["web"], ends["db"], 1004),
            "container:web@host2 -> host2 tcp:1005": (ends["web"], ends["host2"], 1005),
            "admins -> host2 tcp:8080": (ends["host1"], docker, 80, f"{own}:8080"),
            "admins -> host2 tcp:8081": (ends["host1"], ends["web"], 81, f"{own}:8081"),
            "admins -> 192.168.7.2 tcp:1006": (ends["host1"], printer, 1006),
        }
        unjudged = [
            (printer, ends["host2"], 2001, "192.168.7.1:2001"),
            (printer, ends["web"], 82, "192.168.7.1:8082"),
            (ends["web"], printer, 2002),
            (ends["host2"], ends["db"], 2003),
            (ends["host2"], printer, 2004),
        ]
        await_answered([attempt := Attempt(ends["host1"], "192.168.7.2", "tcp:1")], {attempt})
        streams = {line: Stream(stack, *case) for line, case in cases.items()}
        others = [Stream(stack, *case) for case in unjudged]

        def apply_lines():
            mesh.apply("\n".join(f"allow {line}" for line in cases))

        def expect_end(*lines):
            for line in lines:
                print(line)
                streams.pop(line).await_end()
            assert [line for line, stream in streams.items() if not stream.works] == []
            assert [stream.works for stream in others] == [True] * len(others)

        apply_lines()
        expect_end()
        mesh.set_groups(3, "servers")
        expect_end(*list(streams)[:2])
        for line in list(streams):
            del cases[line]
            apply_lines()
            expect_end(line)


@pytest.mark.parametrize("fastdp", [True, False], ids=["fastdp", "sleeve"])
def test_first_rules_tell_client_from_server_in_untracked_connections(fastdp):
    with open_mesh(2, fastdp=fastdp) as mesh, contextlib.ExitStack() as stack:
        app, db = mesh.attach(1, "app"), mesh.attach(2, "db")
        allowed, denied = (Stream(stack, app, db, port) for port in (50051, 50052))
        for _ in range(20):
            assert allowed.works and denied.works
        mesh.await_addresses()
        mesh.apply("allow * -> * tcp:50051")
        denied.await_end()
        assert allowed.works
        if fastdp:
            report = mesh.testbed.routers[2].report
            wait_until("conntrack tolerates the flow cache", lambda: report()["FlowCache"]["PreviousSysctls"], 30)
            wait_until("TCP is cached", lambda: "tcp" in report()["FlowCache"]["Protocols"], 30)
            assert allowed.works


def test_apply_refuses_while_a_host_would_not_enforce():
    build = require_release(LATEST_RELEASE)
    with open_mesh(3) as mesh:
        testbed = mesh.testbed
        for number in 2, 3:
            testbed.routers[number].stop()
        testbed.start(2, [1], f"--key-file={find_key(testbed, 2)}", password="secret", build=build)
        mesh.start(3, "--keys-optional")
        wait_until("both have returned", lambda: testbed.neighbours(1) == {2, 3}, 60)
        status, output = mesh.weave(1, "access", "apply", "/dev/null")
        assert status == 1 and re.search(r"host2 \(it does not answer.*host3 \(it has --keys-optional.*--force", output)
        assert "weave_npc" not in mesh.list_tables(1)
        status, output = mesh.weave(1, "access", "apply", "/dev/null", "--force")
        assert status == 0 and "In force on 1 of 3 hosts" in output and "Not confirmed by host2" in output


def test_host_that_was_rolled_back_is_named_and_can_be_cleared():
    build = require_release(LATEST_RELEASE)
    with open_mesh(2) as mesh:
        testbed, attempt = mesh.testbed, mesh.attempt("host1", "host2")
        mesh.apply("")
        testbed.routers[2].stop()
        testbed.start(2, [1], f"--key-file={find_key(testbed, 2)}", password="secret", build=build)
        testbed.await_links({1: {2}, 2: {1}})
        testbed.routers[1].post("/access", "mode=off")
        assert (
            "keeps earlier ones until 'weave npc clear'" in mesh.weave(1, "access", "explain", "host1", "host2:22")[1]
        )
        await_answered([attempt], set())
        run(
            *inside(
                testbed.routers[2].host.namespace,
                "env",
                "-C",
                str(build),
                f"PYTHONPATH={build}",
                sys.executable,
                "-m",
                "weave_py.cli",
                "npc",
                "clear",
            )
        )
        await_answered([attempt], {attempt})
        assert "weave_npc" not in mesh.list_tables(2)
