"""weave-npc with its learner, real DNS packets, and connections right after each lookup."""

import contextlib
import itertools
import json
import os
import signal
import socket
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from lab.net import run
from lab.router import wait_until
from linux.nft.nfqueue import PacketQueue
from tests.clusters import cluster as mesh
from tests.clusters import mesh_links
from tests.namespaces import within
from tests.weave_py.policy.daemons import Daemon, nft
from tests.weave_py.policy.names.resolvers import (
    BACKEND,
    CLIENT,
    NEIGHBOUR,
    NODES,
    NUMBERS,
    OTHER_SERVICE,
    PATTERNS,
    PORT,
    SERVICE,
    Node,
    Resolver,
    add_resolver,
    connects,
    get_outside,
    look_up,
    make_policy,
    make_record,
    make_site,
    open_client,
    query_name,
    run_node,
)
from tests.weave_py.policy.site import Site
from weave_py.policy.flows.gathering import FlowQuery
from weave_py.policy.names.patterns import make_set_name
from weave_py.policy.names.queue_table import NODE_LOCAL_DNS, QUEUE, TABLE

pytestmark = pytest.mark.release

_TIMEOUT_S = 30
# weave-npc that checks lifetimes five times a second.
_HASTY = """
from weave_py.policy import timing
timing.TIMING = timing.TIMING._replace(name_expiry_interval=0.2)
from weave_py.programs.npc import main
main()
"""


@pytest.fixture(scope="module")
def shared_node() -> Iterator[Node]:
    with make_site() as made, run_node(*made) as node:
        yield node


@pytest.fixture
def node(shared_node: Node) -> Node:
    shared_node.await_learning()
    return shared_node


def look_up_and_connect(client: socket.socket, version: int) -> bool:
    number = next(NUMBERS)
    query_name(client, f"n{number}.example.com", version)
    return connects(get_outside(number, version))


@pytest.mark.parametrize("tcp", [False, True], ids=["UDP", "TCP"])
@pytest.mark.parametrize("server", SERVICE)
def test_first_packet_after_a_lookup_is_allowed(node: Node, server: str, tcp: bool) -> None:
    with node.in_client(lambda: open_client(server, tcp=tcp)) as client:
        assert node.in_client(lambda: all(look_up_and_connect(client, version) for version in (4, 6) * 25))


def test_only_the_listed_port_of_a_learned_address_is_allowed(node: Node) -> None:
    address = node.learn_address()
    assert [node.reaches(address), node.reaches(address, 80), node.reaches(get_outside(1))] == [True, False, False]
    assert node.describe_names()["addresses"] > 0
    assert node.daemon.ask({"ask": "check"})["answer"] == [] and node.daemon.status()["repairs"] == 0


def test_flow_has_each_name_of_its_destination(node: Node) -> None:
    def is_named() -> bool:
        return "shown.example.com" in json.dumps(node.daemon.ask({"ask": "flows", **FlowQuery(3600)._asdict()}))

    for name in ("earlier.example.com", "shown.example.com"):
        node.resolver.records[name] = [make_record(name, get_outside(6))]
        assert node.in_client(partial(look_up, name))
    assert node.reaches(get_outside(6))
    wait_until("the flow has the name", is_named, _TIMEOUT_S)


def test_other_names_servers_and_pods_teach_nothing(node: Node) -> None:
    node.in_client(lambda: look_up("n2.example.net"))
    within(node.place.pods[NEIGHBOUR[0]], lambda: look_up("n3.example.com"))
    untrusted = [node.learn_address(server=server) for server in (*OTHER_SERVICE, *BACKEND)]
    assert not any(map(node.is_learned, [get_outside(2), get_outside(3), *untrusted]))
    assert node.is_learned(node.learn_address())


def test_alias_of_another_zone_allows_nothing_for_a_listed_name(node: Node) -> None:
    addresses = {
        question: get_outside(next(NUMBERS))
        for question in ("own.example.net", "to.example.com.example.net", "to.example.com.shop.svc.cluster.local")
    }
    for question, address in addresses.items():
        records = [make_record(question, "to.example.com"), make_record("to.example.com", address)]
        node.resolver.records[question] = records
        assert node.in_client(partial(look_up, question))
    assert [node.reaches(address) for address in addresses.values()] == [False, False, True]


def test_client_that_follows_an_alias_itself_reaches_new_addresses_of_the_target(node: Node) -> None:
    node.resolver.records["cached.example.com"] = [make_record("cached.example.com", "lb.cloud.test")]
    node.in_client(lambda: look_up("cached.example.com"))
    for version in (4, 6, 4):
        address = get_outside(next(NUMBERS), version)
        node.resolver.records["lb.cloud.test"] = [make_record("lb.cloud.test", address)]
        node.in_client(partial(look_up, "lb.cloud.test", version))
        assert node.reaches(address)


@pytest.mark.parametrize("server", SERVICE)
@pytest.mark.parametrize("transport", ["fragments", "TCP after truncation"])
def test_all_addresses_of_a_large_response_behind_aliases_are_allowed(node: Node, server: str, transport: str) -> None:
    addresses = [get_outside(next(NUMBERS)) for _ in range(200)]
    aliases = [make_record("api.example.org", "a.cdn.net"), make_record("a.cdn.net", "b.cdn.net")]
    node.resolver.records["api.example.org"] = aliases + [make_record("b.cdn.net", each) for each in addresses]
    node.resolver.truncates = transport != "fragments"
    try:
        response = node.in_client(lambda: look_up("api.example.org", server=server))
    finally:
        node.resolver.truncates = False
    if transport != "fragments":
        assert len(response) <= 512
        response = node.in_client(lambda: look_up("api.example.org", server=server, tcp=True))
    assert len(response) > 3 * node.place.mtu
    assert node.in_client(lambda: all(map(connects, addresses)))


def test_errors_do_not_wait_and_malformed_responses_pass(node: Node) -> None:
    before = node.describe_names()
    node.resolver.records["bad.example.com"] = [b"\xc0\xff"]
    node.in_client(lambda: [look_up("missing.example.com"), look_up("bad.example.com")])
    after = node.describe_names()
    assert [after[key] - before[key] for key in ("responses", "malformed", "restarts")] == [1, 1, 0]
    metrics = node.daemon.fetch("/metrics")[1]
    assert "weavenpc_names_learning 1.0" in metrics and 'weavenpc_names_events_total{event="malformed"} 1.0' in metrics


@pytest.mark.parametrize("is_local", [True, False], ids=["on this node", "elsewhere"])
def test_node_local_dns_is_trusted_only_on_this_node(node: Node, is_local: bool) -> None:
    host = node.place.hosts["n1"] if is_local else node.place.outside
    untracked = "".join(
        f"chain {hook}_rules {{ type filter hook {hook} priority -300; ip {field} {NODE_LOCAL_DNS} notrack; }};"
        for hook, field in (("prerouting", "daddr"), ("output", "saddr"))
    )
    with contextlib.ExitStack() as stack:
        run("ip", "-n", host, "address", "add", NODE_LOCAL_DNS, "dev", "lo")
        stack.callback(run, "ip", "-n", host, "address", "del", f"{NODE_LOCAL_DNS}/32", "dev", "lo")
        if is_local:
            nft(node.place, f"table inet node_local {{ {untracked} }}")
            stack.callback(nft, node.place, "delete table inet node_local")
        stack.callback(within(host, lambda: Resolver([NODE_LOCAL_DNS])).close)
        for tcp in (False, True):
            assert node.is_learned(node.learn_address(server=NODE_LOCAL_DNS, tcp=tcp)) is is_local


@pytest.mark.parametrize("number", [signal.SIGSTOP, signal.SIGKILL], ids=["stalled", "killed"])
def test_lookup_is_answered_and_learning_resumes_after_the_learner_fails(node: Node, number: int) -> None:
    known, pid, restarts = node.learn_address(), node.await_learning(), node.describe_names()["restarts"]
    os.kill(pid, number)
    node.learn_address()
    node.await_learning(other_than=pid)
    assert node.reaches(known) and node.reaches(node.learn_address())
    assert node.describe_names()["restarts"] == restarts + 1 and "names" not in node.daemon.status()["warnings"]


def test_lookups_are_answered_while_weave_npc_and_its_learner_are_frozen(node: Node) -> None:
    def is_answered() -> bool:
        with contextlib.suppress(TimeoutError):
            return bool(node.learn_address(timeout=1))
        return False

    known, learner = node.learn_address(), node.await_learning()
    with contextlib.ExitStack() as thaw:
        for pid in node.daemon.pid, learner:
            os.kill(pid, signal.SIGSTOP)
            thaw.callback(os.kill, pid, signal.SIGCONT)
        wait_until("a lookup is answered", is_answered, _TIMEOUT_S)
        unseen = [node.learn_address(server=server, tcp=tcp) for server in SERVICE for tcp in (False, True)]
        assert node.reaches(known) and not any(map(node.is_learned, unseen))
    wait_until("learning resumes", lambda: node.is_learned(node.learn_address()), _TIMEOUT_S)
    assert "priority @lease" in nft(node.place, f"list table inet {TABLE}").replace("!= ", "")


@pytest.mark.parametrize(
    "command",
    [
        "delete table inet weave_npc",
        f"delete table inet {TABLE}",
        f"flush chain inet {TABLE} hold",
        f"flush chain inet {TABLE} renewals",
        f"flush set inet weave_npc {make_set_name(PATTERNS[0], 4)}",
        "flush chain inet weave_npc egress",
    ],
)
def test_learned_addresses_survive_changes_by_other_programs(node: Node, command: str) -> None:
    def is_restored() -> bool:
        # The removal of a base chain drops the responses that wait.
        with contextlib.suppress(TimeoutError):
            is_equal = not node.daemon.ask({"ask": "check"})["answer"]
            return is_equal and node.is_learned(known) and node.is_learned(node.learn_address(timeout=1))
        return False

    known = node.learn_address()
    nft(node.place, command)
    wait_until("learning works again", is_restored, _TIMEOUT_S)
    assert node.reaches(known)


def test_address_that_another_program_adds_is_removed(node: Node) -> None:
    nft(node.place, f"add element inet weave_npc {make_set_name(PATTERNS[0], 4)} {{ {get_outside(4)} }}")
    wait_until("the address is removed", lambda: not node.is_learned(get_outside(4)), _TIMEOUT_S)


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGKILL], ids=["stopped", "killed"])
def test_dns_and_known_addresses_work_while_weave_npc_is_away(node: Node, number: int) -> None:
    known, pid = node.learn_address(), node.await_learning()
    node.daemon.stop(number)
    descriptors = Path(f"/proc/{pid}/fd")
    wait_until("the learner has ended", lambda: not descriptors.exists() or not os.listdir(descriptors), _TIMEOUT_S)
    assert node.reaches(known) and not node.is_learned(node.learn_address())
    # With other names, the next process replaces the table.
    node.api.objects.put("networkpolicies", make_policy(*PATTERNS, f"signal{number:d}.example.net"))
    node.daemon.start()
    node.await_learning()
    assert node.reaches(known) and node.reaches(node.learn_address())


@pytest.mark.parametrize("damage", ["", "{", '[["set", "00", "05", 1]]'])
def test_aliases_outlast_a_restart_unless_their_file_is_damaged(node: Node, damage: str) -> None:
    target = f"n{(number := next(NUMBERS))}.cloud.test"
    node.resolver.records["kept.example.com"] = [make_record("kept.example.com", target)]
    node.in_client(lambda: look_up("kept.example.com"))
    # A service manager signals all processes of a service.
    os.kill(node.await_learning(), signal.SIGTERM)
    node.daemon.stop()
    if damage:
        Path(node.daemon.socket).with_suffix(".aliases.json").write_text(damage)
    node.daemon.start()
    node.await_learning()
    node.in_client(lambda: look_up(target))
    assert node.is_learned(get_outside(number)) != bool(damage) and node.reaches(node.learn_address())


def test_learning_resumes_before_the_cluster_is_listed(node: Node, tmp_path: Path) -> None:
    node.daemon.stop()
    cut_off = Daemon(node.place, "n1", "http://127.0.0.1:9", tmp_path).start(wait=False)
    try:
        wait_until("an address is learned", lambda: node.is_learned(node.learn_address()), _TIMEOUT_S)
        assert not cut_off.ready()
    finally:
        cut_off.stop()
        node.daemon.start()


def test_queue_of_another_program_is_reported_and_gets_no_response(node: Node) -> None:
    node.daemon.stop()
    nft(node.place, f"delete table inet {TABLE}")
    with contextlib.closing(node.place.on_host("n1", lambda: PacketQueue.bind(QUEUE))) as foreign:
        foreign.set_length(10)
        node.daemon.start()
        wait_until("it is reported", lambda: "NFQUEUE" in node.daemon.status()["warnings"].get("names", ""), _TIMEOUT_S)
        assert node.daemon.ready() and not node.is_learned(node.learn_address())
    node.await_learning()
    assert node.reaches(node.learn_address())


def test_audited_policy_learns_the_addresses_that_it_later_allows(node: Node) -> None:
    audited = make_policy("*.example.info")
    audited["metadata"] |= {"name": "audited"}
    audited["metadata"]["annotations"]["weave.works/audit"] = "true"
    node.api.objects.put("networkpolicies", audited)
    wait_until(
        "the address is learned",
        lambda: node.in_client(lambda: look_up("n5.example.info")) and node.is_learned(get_outside(5)),
        _TIMEOUT_S,
    )
    assert not node.reaches(get_outside(5))
    del audited["metadata"]["annotations"]["weave.works/audit"]
    node.api.objects.put("networkpolicies", audited)
    wait_until("the address is allowed", lambda: node.reaches(get_outside(5)), _TIMEOUT_S)
    node.api.objects.remove("networkpolicies", "audited", "shop")


@pytest.mark.parametrize("reason", ["no names", "cleared"])
def test_node_without_names_has_no_learner_and_no_table(node: Node, reason: str) -> None:
    pid = node.await_learning()
    if reason == "cleared":
        node.daemon.ask({"ask": "clear"})
    else:
        node.api.objects.remove("networkpolicies", "names", "shop")
    wait_until("the table is gone", lambda: TABLE not in nft(node.place, "list tables"), _TIMEOUT_S)
    assert not Path(f"/proc/{pid}").exists() and not node.describe_names()["learning"]
    node.daemon.stop()
    node.api.objects.put("networkpolicies", make_policy(*PATTERNS))
    node.daemon.start()


def test_address_expires_unless_a_pod_that_lists_its_name_uses_it(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Daemon, "program", ("-c", _HASTY))
    flags = ("--dns-min-ttl=2", f"--dns-servers={OTHER_SERVICE[0]}")
    with make_site() as made, run_node(*made, *flags) as node:

        def connect() -> socket.socket | None:
            with contextlib.suppress(TimeoutError):
                return socket.create_connection((node.learn_address(server=OTHER_SERVICE[0]), PORT), 1)
            return None

        def is_allowed(address: str) -> bool:
            """The counters of flows have the addresses of connections too."""
            return f"{address} " in nft(node.place, f"list set inet weave_npc {make_set_name(PATTERNS[0], 4)}")

        with within(node.place.outside, lambda: socket.create_server(("", PORT))):
            connection = next(filter(None, (node.in_client(connect) for _ in range(_TIMEOUT_S))))
            with connection:
                unused = node.learn_address(server=OTHER_SERVICE[0])
                with within(node.place.pods[NEIGHBOUR[0]], lambda: socket.create_connection((unused, PORT), 30)):
                    wait_until("the other pod's address expires", lambda: not is_allowed(unused), _TIMEOUT_S)
                assert is_allowed(connection.getpeername()[0])
        assert not node.is_learned(node.learn_address(server=SERVICE[0]))


def test_flow_cache_hides_no_response_and_survives_learning() -> None:
    def read_cache() -> Any:
        return testbed.routers[1].report()["FlowCache"]

    with mesh(fastdp=True) as testbed:
        # The site routes a Service's packets over the underlay.
        testbed.start_all(2, "--flow-cache=on", "--route-from=10.32.1.0/24,fd00:32:1::/48")
        testbed.await_links(mesh_links(2))
        testbed.await_routes()
        place = Site(testbed.underlay, NODES, mtu=1376)
        place.make([])
        place.give_addresses()
        with add_resolver(place) as resolver, run_node(place, resolver) as node:
            wait_until("the port is cached", lambda: place.ports[CLIENT[0]] in read_cache()["Ports"], 60)
            for server, tcp in itertools.product(SERVICE, (False, True)):
                with node.in_client(lambda: open_client(server, tcp=tcp)) as client:  # noqa: B023
                    # A response that does not wait would teach the cache.
                    node.in_client(lambda: [query_name(client, "missing.example.com") for _ in range(5)])
                    assert node.in_client(lambda: all(look_up_and_connect(client, 4) for _ in range(20)))
            with node.in_client(lambda: open_client(OTHER_SERVICE[0])) as client:

                def is_cached() -> bool:
                    hits = read_cache()["Counts"]["hits"]
                    for _ in range(20):
                        node.learn_address()
                        query_name(client, "missing.example.com")
                    return bool(read_cache()["Counts"]["hits"] >= hits + 15)

                wait_until("another flow stays cached while addresses are learned", is_cached, 60)


def test_learning_continues_after_a_saved_ruleset_is_loaded() -> None:
    """The rules that queue are left out, since nft cannot load them into a kernel without nft_queue."""
    with make_site() as made, run_node(*made) as node:
        address = node.learn_address()
        saved = "\n".join(line for line in nft(node.place, "list ruleset").split("\n") if f"{QUEUE} bypass" not in line)
        run("ip", "netns", "exec", node.place.hosts["n1"], "nft", "-f", "-", stdin=f"flush ruleset\n{saved}")
        wait_until("addresses are learned", lambda: node.reaches(node.learn_address()), _TIMEOUT_S)
        assert node.reaches(address)
