"""A node's new router takes over before its startup probe passes, and the old one resumes if it fails."""

import os
import sys
import time
from contextlib import ExitStack, suppress
from functools import partial

import pytest

from lab.net import inside, load_factor, run
from lab.request_load import Endpoint, RequestLoad
from lab.router import RANGE, wait_until
from tests.clusters import cluster
from tests.e2e.handover import identify_objects
from tests.kube_nodes import await_ready, kubernetes
from tests.weave_py.kubernetes.node.test_succession import a_pod
from weave_py.router.daemon.handover import query_health
from weave_py.shared.config.settings import EXIT_USAGE
from weave_py.shared.runtime.timing import TIMING

SOON = 60
# A router fails to bind this late in its start, when its predecessor has stopped.
NO_ADDRESS = "192.0.2.1:6782"
HANGING_ROUTER = """
import threading
from weave_py.programs.kube import main
from weave_py.router.daemon import process
process.run_router = lambda *arguments, **options: threading.Event().wait()
main()
"""
# Its start may take longer on a busy machine.
PATIENT_ROUTER = """
from weave_py.programs.kube import main
from weave_py.shared.runtime import waiting
waiting._START_S = 60
main()
"""


class Node:
    """The only node of a cluster. Its first router runs, and all routers write to one log."""

    def __init__(self, kube, directory):
        self.kube, self.started = kube, directory / "started"
        kube.add(1)
        self.old = kube.start(1)
        await_ready(self.old)
        self.identify = partial(identify_objects, partial(run, *inside(self.old.host.namespace)))

    def start_successor(self, **variables):
        return self.kube.start(1, wait=False, WEAVE_STARTED_FILE=str(self.started), **variables)

    def await_line(self, text, count=1):
        wait_until(f"the log has {text!r}", lambda: self.old.log.count(text) == count, SOON)


@pytest.fixture
def node(tmp_path):
    with cluster(ipam=RANGE) as testbed, kubernetes(testbed, testbed.directory) as kube:
        node = Node(kube, tmp_path)
        try:
            yield node
        finally:
            node.old.stop(kill=True)


def test_old_router_stands_by_with_only_the_kept_descriptors_until_its_pod_is_deleted(node):
    objects, new = node.identify(), node.start_successor()
    wait_until("the startup probe passes", node.started.exists, SOON)
    assert (new.directory / "weavedata.lock").read_text() == f"{new.pid}\n"
    await_ready(new)
    node.await_line("Standing by")
    descriptors = f"/proc/{node.old.pid}/fd"
    # Beside the objects, it has the standard streams and the listener of the HTTP API.
    wait_until("it has only those", lambda: len(os.listdir(descriptors)) == 4 + len(objects), SOON)
    assert node.old.stop() == 0
    assert node.identify() == objects and new.request("GET", "/status?ready").text == "ready\n"


def test_old_router_resumes_whenever_a_new_one_fails(node):
    objects = node.identify()
    for attempt in (1, 2):
        assert node.start_successor(WEAVE_METRICS_ADDR=NO_ADDRESS).process.wait(SOON) == 1
        node.await_line("this one resumes", attempt)
        wait_until("it answers", node.old.is_responding, SOON)
        await_ready(node.old)
        assert node.identify() == objects and not node.started.exists()


def test_mistyped_flag_does_not_stop_the_old_router(node):
    assert node.start_successor(EXTRA_ARGS="--con-limit=5").process.wait(SOON) == EXIT_USAGE
    assert "Handing over" not in node.old.log and node.old.is_responding()


def test_router_that_stands_by_does_not_occupy_a_changed_address(node):
    new = node.start_successor(EXTRA_ARGS="--name 0a:00:00:00:00:01 --host 10.99.0.1")
    wait_until("the startup probe passes", lambda: node.started.exists() or new.has_exited(), SOON)
    assert "tcp 10.99.0.1:6783" in node.identify()


def test_router_that_stands_by_does_not_occupy_a_changed_http_address(node):
    new = node.start_successor(WEAVE_HTTP_ADDR="0.0.0.0:6784")
    wait_until("the startup probe passes", lambda: node.started.exists() or new.has_exited(), SOON)
    assert not new.has_exited()


def test_readiness_probes_pass_throughout_a_takeover(tmp_path):
    started = tmp_path / "started"
    with cluster(ipam=RANGE) as testbed, kubernetes(testbed, testbed.directory) as kube, ExitStack() as stack:
        for number in (1, 2):
            kube.add(number)
        _, old = (kube.start(number) for number in (1, 2))
        stack.callback(old.stop, kill=True)
        await_ready(old)
        kube.start(2, wait=False, program=(sys.executable, "-c", PATIENT_ROUTER), WEAVE_STARTED_FILE=str(started))

        def probe():
            # The old router closes a connection whose request has not arrived yet.
            with suppress(ConnectionResetError):
                assert old.request("GET", "/status?ready", timeout=SOON).text == "ready\n"
            return started.exists()

        wait_until("the startup probe passes", probe, SOON, interval=0.02)


def test_cluster_is_read_while_the_old_router_runs(node):
    """Afterwards there would be only one short attempt, for which frames wait."""
    node.kube.api.delay(TIMING.kube_api_timeout_with_ring + 1, method="GET", path=r"/nodes\?", times=100)
    node.start_successor()
    wait_until("the startup probe passes", node.started.exists, SOON)
    assert "The API server cannot be used" not in node.old.log


def test_update_waits_for_a_node_that_it_has_broken_unless_that_is_down(node):
    node.kube.add(2)
    node.kube.api.objects.put("pods", a_pod("node-1", "new", "unready"))
    node.kube.api.objects.put("pods", a_pod("node-2", "new", "failed"))
    node.start_successor()
    node.await_line("The update waits for the new pod of node-2")
    time.sleep(3)
    assert "Handing over" not in node.old.log
    node.kube.set_kubelet_alive(2, False)
    wait_until("the startup probe passes", node.started.exists, SOON)


def test_changed_range_leaves_the_ring_to_the_old_router(node):
    address = node.old.allocate("pod")
    assert node.start_successor(IPALLOC_RANGE="10.64.0.0/12").process.wait(SOON) == 1
    node.await_line(f"is 10.64.0.0/12, but the pods have addresses of {RANGE}")
    wait_until("the old router resumes", node.old.is_responding, SOON)
    assert "Deleting persisted data" not in node.old.log and node.old.allocate("pod") == address


def test_successor_that_hangs_is_ended(node):
    new = node.start_successor(program=(sys.executable, "-c", HANGING_ROUTER))
    assert new.process.wait(SOON) == 1 and not node.started.exists()
    wait_until("the old router resumes", node.old.is_responding, SOON)


def test_unready_successor_gives_way_with_the_old_passwords_unless_the_old_router_is_cut_off_too(tmp_path):
    variables = {"WEAVE_PASSWORD_SECRET": "weave-passwd", "WEAVE_PASSWORD": "secret", "WEAVE_READY_PATIENCE": "3s"}
    started = tmp_path / "started"
    deaf = {"EXTRA_ARGS": "--name 0a:00:00:00:00:02 --host 127.0.0.1", "WEAVE_STARTED_FILE": str(started)}
    with cluster(ipam=RANGE) as testbed, kubernetes(testbed, testbed.directory) as kube, ExitStack() as stack:
        for number in (1, 2):
            kube.add(number)
        other, old = (kube.start(number, **variables) for number in (1, 2))
        stack.callback(old.stop, kill=True)
        await_ready(old)
        passwords = old.directory / "weavedata.sqlite.passwords"
        wait_until("the password is stored", passwords.exists, SOON)
        before = passwords.read_bytes()
        new = kube.start(2, wait=False, **variables | deaf | {"WEAVE_PASSWORD": "typo"})
        wait_until("it has stored its password", lambda: passwords.read_bytes() != before, SOON)
        assert new.process.wait(SOON) == 1 and not started.exists()
        assert "the previous router resumes, because this one is not ready: none of 1 known peers" in new.log
        wait_until("the old router resumes", old.is_responding, SOON)
        await_ready(old)
        assert passwords.read_bytes() == before

        other.stop()
        wait_until("it is cut off", lambda: query_health(str(old.directory / "weave")) is False, SOON)
        kube.api.objects.put("pods", a_pod("node-2", "new", "unready"))
        kube.api.objects.put("pods", a_pod("node-1", "new", "failed"))
        kube.start(2, wait=False, **variables | deaf)
        wait_until("the startup probe passes", started.exists, SOON)


def attach_named_container(testbed, number):
    """Attach a container whose queries reach its node's server, as they would through the Service."""
    container, name = testbed.attach(number), f"c{number}.weave.local"
    testbed.routers[number].add_name(name, "weave:extern", container.address)
    rules = "table ip t { chain c { type nat hook output priority 0; udp dport 53 dnat to :6785; }; }"
    run(*inside(container.namespace, "nft", rules))
    (exposed,) = testbed.routers[number].report()["Exposure"]["Addresses"]
    run("ip", "-n", container.namespace, "route", "add", "default", "via", exposed["Address"].partition("/")[0])
    return Endpoint(inside(container.namespace), name, testbed.address(number))


def is_query_answered(testbed, number):
    query = "dig", "+tries=1", "+time=1", "-p6785", f"@{testbed.address(1)}", "none.weave.local"
    return "status:" in run(*inside(testbed.underlay.host(number).namespace, *query), check=False)


def test_router_that_has_stored_no_nodes_answers_one_to_which_it_has_no_link_yet():
    with cluster(ipam=RANGE) as testbed, kubernetes(testbed, testbed.directory) as kube:
        for number in (1, 2):
            kube.add(number)
        # The nodes are stored only together with the API servers.
        kube.api.hang(path="endpointslices", times=100)
        kube.start(1, WEAVE_KUBE_DNS_NAMES="1")
        assert is_query_answered(testbed, 2) and not is_query_answered(testbed, 3)


def test_restarted_router_answers_a_node_to_which_it_has_no_link_yet():
    with cluster(ipam=RANGE) as testbed, kubernetes(testbed, testbed.directory) as kube:
        for number in (1, 2):
            kube.add(number)
        is_answered = partial(is_query_answered, testbed)
        old = kube.start(1, WEAVE_KUBE_DNS_NAMES="1")
        wait_until("it knows the nodes", partial(is_answered, 2), SOON)
        old.stop()
        new = kube.start(1, WEAVE_KUBE_DNS_NAMES="1")
        assert is_answered(2) and not is_answered(3)
        assert new.report()["DNS"]["RefusedClients"] == [testbed.address(3)]


def test_failed_successor_loses_no_frame_and_a_working_one_no_request():
    variables = {"WEAVE_KUBE_DNS_NAMES": "1", "WEAVE_PASSWORD": "secret"}
    with cluster(ipam=RANGE) as testbed, kubernetes(testbed, testbed.directory) as kube, ExitStack() as stack:
        for number in (1, 2):
            kube.add(number)
        first = {number: kube.start(number, **variables) for number in (1, 2)}
        for number, router in first.items():
            stack.callback(router.stop, kill=True)
            wait_until("it has its address", lambda number=number: "WeaveIsUp" in kube.condition(number), SOON)
        endpoints, timeout = [attach_named_container(testbed, number) for number in first], 5 * load_factor()
        with RequestLoad(endpoints, timeout=timeout) as load:
            assert kube.start(2, wait=False, **variables, WEAVE_METRICS_ADDR=NO_ADDRESS).process.wait(SOON) == 1
            wait_until("the old router resumes", first[2].is_responding, SOON)
        # The queries that a router has read end with it.
        assert load.sent > 100 and all("look-up" in failure for failure in load.failures), load.failures
        with RequestLoad(endpoints, timeout=timeout) as load:
            for number, old in first.items():
                await_ready(old)
                started = testbed.directory / f"started{number}"
                new = kube.start(number, wait=False, **variables, WEAVE_STARTED_FILE=str(started))
                wait_until("the startup probe passes", started.exists, SOON)
                await_ready(new)
                assert old.stop() == 0
        assert load.sent > 100 and not load.failures
