"""While a router is stopped or restarts, the kernel loses and duplicates no frame."""

import contextlib
import itertools
import select
import signal
import socket
import threading
import time
from collections import Counter

import pytest

from fastdp.timing import TIMING
from lab.net import inside, patience, run
from lab.router import RANGE, peer_name, socket_in, wait_until
from lab.traffic import ping
from tests.clusters import cluster, mesh_links
from tests.e2e.test_fastdp import all_fast, fastdp, started
from tests.rings import await_one_ring

PORT = 5012
BROADCAST = "10.47.255.255"


@contextlib.contextmanager
def numbered_datagrams(containers, *, broadcast=False):
    """Send from every container to every other meanwhile. Yields the number of copies by (from, to, number)."""
    copies, ended = Counter(), threading.Event()
    with contextlib.ExitStack() as stack:
        sockets = {host: stack.enter_context(socket_in(name, socket.SOCK_DGRAM)) for host, name in containers.items()}
        for sock in sockets.values():
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_BROADCAST, 1)
            sock.bind(("", PORT))

        def receive(wait):
            for host, sock in sockets.items():
                while select.select([sock], [], [], wait)[0]:
                    source, number = map(int, sock.recv(100).split())
                    if source != host:
                        copies[source, host, number] += 1

        def send():
            for number in itertools.count():
                for source, target in itertools.permutations(sockets, 2):
                    copies[source, target, number] += 0
                    if not broadcast:
                        sockets[source].sendto(b"%d %d" % (source, number), (f"10.32.0.{target}", PORT))
                for source, sock in sockets.items() if broadcast else ():
                    sock.sendto(b"%d %d" % (source, number), (BROADCAST, PORT))
                receive(0)
                if ended.wait(0.05):
                    break
            receive(0.3 * patience())

        thread = threading.Thread(target=send)
        thread.start()
        try:
            yield copies
        finally:
            ended.set()
            thread.join()


def retained(made, number):
    return {peer["Name"] for peer in fastdp(made, number)["Peers"] or () if peer["Retained"]}


def await_return(made):
    made.await_routes()
    wait_until("all links are fast", lambda: all_fast(made) and not any(retained(made, n) for n in made.routers), 60)


def introduce(containers):
    for one, other in itertools.permutations(containers, 2):
        assert ping(containers[one], f"10.32.0.{other}", count=1)


@pytest.mark.parametrize(
    ("how", "chain", "seconds"),
    [
        ("stop", False, 1),
        pytest.param("kill", False, TIMING.grace + 10, marks=pytest.mark.slow),
        pytest.param("stop", True, TIMING.grace + 10, marks=pytest.mark.slow),
        pytest.param("suspend", False, 130, marks=pytest.mark.long),
        pytest.param("stop", False, 600, marks=[pytest.mark.long, pytest.mark.timeout(1200)]),
    ],
)
def test_containers_keep_their_network_while_a_router_is_away(how, chain, seconds):
    with cluster(fastdp=True) as made:
        containers = started(made, 4, chain=chain, within=60)
        introduce(containers)
        with numbered_datagrams(containers) as copies:
            if how == "suspend":
                made.routers[2].process.send_signal(signal.SIGSTOP)
            else:
                made.routers[2].stop(kill=how == "kill")
            time.sleep(seconds)
            wait_until("all others retain it", lambda: all(peer_name(2) in retained(made, n) for n in (1, 3, 4)), 30)
            # New conversations need ARP requests in both directions.
            for container in containers.values():
                run("ip", "-n", container, "neigh", "flush", "dev", "ethwe")
            introduce(containers)
            if how == "suspend":
                made.routers[2].process.send_signal(signal.SIGCONT)
            else:
                made.start(2, [1, 3] if chain else [1, 3, 4], *["--no-discovery"] * chain)
            await_return(made)
        assert len(copies) > 12 and not {key: count for key, count in copies.items() if count != 1}


@pytest.mark.parametrize("broadcast", [True, False], ids=["broadcast", "unicast"])
@pytest.mark.parametrize("fast", [True, False], ids=["beside fastdp", "sleeve alone"])
def test_the_restart_of_a_sleeve_router_multiplies_no_frame(fast, broadcast):
    with cluster(fastdp=fast) as made:
        flags = ("--no-fastdp", "--mtu", "1376")
        for number in (1, 2, 3, 4):
            made.start(number, range(1, number), *flags * (number == 4))
        made.await_links(mesh_links(4))
        containers = {number: made.container(number) for number in made.routers}
        made.await_routes()
        # The limit ends a storm before it takes the machine down.
        for router in made.routers.values():
            made.underlay._filter(router.host.number, "input", "meta l4proto udp limit rate over 3000/second drop")
        with numbered_datagrams(containers, broadcast=broadcast) as copies:
            for _ in range(3):
                made.routers[4].stop()
                made.await_links({1: {2, 3}, 2: {1, 3}, 3: {1, 2}})
                made.start(4, [1, 2, 3], *flags)
                made.await_links(mesh_links(4))
                made.await_routes()
        assert max(copies.values()) == 1


def test_a_restart_without_fastdp_duplicates_no_flood():
    """Host 3 does not link to the new router, and retains the previous one's data path."""
    with cluster(fastdp=True) as made:
        for number, peers in {1: [], 2: [1], 3: [2]}.items():
            made.start(number, peers, "--no-discovery")
        made.routers[1].post("/connect", f"peer={made.address(3)}")
        made.await_links(mesh_links(3))
        containers = {number: made.container(number) for number in made.routers}
        await_return(made)
        with numbered_datagrams(containers, broadcast=True) as copies:
            made.routers[1].stop()
            router = made.start(1, [], "--no-discovery", "--no-fastdp", "--mtu", "1376")
            wait_until("the data path is removed", lambda: "Sleeve carries the frames" in router.log, 30)
            wait_until("host 3 uses the relay", lambda: not retained(made, 3), 30)
        assert max(copies.values()) == 1
        introduce(containers)


def test_a_removed_peer_is_dropped_although_its_kernel_answers():
    with cluster(fastdp=True, ipam=RANGE) as made:
        made.start_all(3)
        made.await_links(mesh_links(3))
        attached = {number: made.attach(number) for number in made.routers}
        await_one_ring(made)
        await_return(made)
        made.routers[3].stop()
        wait_until("it is retained", lambda: retained(made, 1) == retained(made, 2) == {peer_name(3)}, 30)
        assert ping(attached[2].namespace, attached[3].address, count=1)
        wait_until("it has left", lambda: len(made.routers[1].report()["Router"]["Peers"]) == 2, 30)
        made.routers[1].remove_peer(peer_name(3))
        wait_until("both drop it", lambda: not retained(made, 1) and not retained(made, 2), 10)
        answer = run(*inside(attached[2].namespace, "ping", "-c", "1", "-W", "1", attached[3].address), check=False)
        assert " 0 received" in answer


def test_a_withdrawn_password_ends_the_retention_of_an_absent_peer():
    with cluster(fastdp=True) as made:
        started(made, 2, "--trusted-subnets", "10.99.0.0/24", password="first", within=60)
        made.routers[2].stop()
        wait_until("it is retained", lambda: retained(made, 1) == {peer_name(2)}, 30)
        made.routers[1].weave("password", "rotate", "--finish")
        wait_until("it is dropped", lambda: not retained(made, 1), 10)
