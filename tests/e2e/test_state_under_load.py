"""Address allocation over HTTP while routers are killed, the disk is full, or the state file is damaged.

Every answered request is durable. An unanswered request may or may not have taken effect.
"""

import contextlib
import http.client
import json
import random
import sqlite3
import subprocess
import sys
import threading
import time
from functools import partial
from pathlib import Path

import pytest

from lab.net import LabError
from lab.router import RANGE, Router, socket_in, wait_until
from tests.clusters import Cluster, cluster, mesh_links
from tests.disks import fill, small_disk
from weave_py.shared.store.store import Store

CLIENTS = 4


class Client(threading.Thread):
    """Allocates addresses and frees some until the router stops answering, and records the answers."""

    def __init__(self, router: Router, number: int, begun: int) -> None:
        super().__init__(daemon=True)
        self.router = router
        self.number = number
        self.count = begun
        # The router's answers by identifier; None means that the address was freed.
        self.acknowledged: dict[str, str | None] = {}
        # The identifier of the request in flight. If the router dies, either outcome is correct.
        self.open = ""

    def run(self) -> None:
        # Reuse one connection, because opening one costs more than an allocation.
        connection = http.client.HTTPConnection("127.0.0.1", 6784, timeout=20)
        connection.auto_open = 0
        try:
            connection.sock = socket_in(self.router.host.namespace)
            connection.sock.connect(("127.0.0.1", 6784))
            while True:
                self.count += 1
                self.open = f"c{self.number}-{self.count}"
                self.acknowledged[self.open] = self._send_request(connection, "POST")
                before = f"c{self.number}-{self.count - 1}"
                if self.count % 3 == 0 and before in self.acknowledged:
                    self.open = before
                    self._send_request(connection, "DELETE")
                    self.acknowledged[self.open] = None
        except OSError, http.client.HTTPException, LabError:
            return
        finally:
            connection.close()

    def _send_request(self, connection: http.client.HTTPConnection, method: str) -> str:
        connection.request(method, f"/ip/{self.open}")
        response = connection.getresponse()
        answer = response.read().decode()
        assert response.status < 300, answer
        return answer


def have_answers(clients: list[Client]) -> bool:
    return sum(len(client.acknowledged) for client in clients) > 10


def owned(router: Router) -> dict[str, list[str]]:
    rows = json.loads(router.get("/ip", "application/json"))["owned"] or ()
    return {row["containerid"]: row["addrs"] for row in rows}


def kill_repeatedly(testbed: Cluster, times: int) -> int:
    """Kill the router repeatedly under load, and return the number of answers that were checked against its state."""
    rng = random.Random(5)
    acknowledged: dict[str, str | None] = {}
    answers = 0
    for _ in range(times):
        router = testbed.routers.get(1) or testbed.start(1, [], "--ipalloc-init", "consensus=1")
        clients = [Client(router, number, answers) for number in range(CLIENTS)]
        for client in clients:
            client.start()
        wait_until("more than ten requests are answered", partial(have_answers, clients), 20, 0.01)
        time.sleep(rng.uniform(0, 0.4))
        router.stop(kill=True)
        for client in clients:
            client.join()
        acknowledged |= {ident: address for client in clients for ident, address in client.acknowledged.items()}
        undecided = {client.open for client in clients}
        answers += sum(len(client.acknowledged) for client in clients)
        router = testbed.start(1, [], "--ipalloc-init", "consensus=1")
        leases = owned(router)
        for ident, address in acknowledged.items():
            if ident not in undecided:
                assert leases.get(ident, []) == ([address] if address else []), f"{ident} was given {address}"
        assert set(leases) <= set(acknowledged) | undecided
        addresses = [address for held in leases.values() for address in held]
        assert len(addresses) == len(set(addresses)), "an address was given out twice"
        acknowledged = {ident: held[0] for ident, held in leases.items()}
    return answers


@pytest.mark.parametrize("times", [10, pytest.param(200, marks=[pytest.mark.timeout(1800)])])
def test_answered_allocations_survive_kills(times: int) -> None:
    with cluster(ipam=RANGE) as testbed:
        assert kill_repeatedly(testbed, times) > 10 * times


@pytest.mark.parametrize("launched", [False, True], ids=["weaver", "weave launch"])
@pytest.mark.parametrize("power_cut", [False, True], ids=["stopped", "power cut"])
def test_router_starts_on_a_full_disk(tmp_path, power_cut, launched):
    with small_disk(tmp_path / "small") as disk, cluster(ipam=RANGE, dns=True, launched=launched) as testbed:
        flags = "--ipalloc-init", "consensus=1", "--db-prefix", f"{disk}/weave"
        router = testbed.start(1, [], *flags, password="secret")
        container = testbed.attach(1)
        router.weave("expose")
        before = owned(router)
        router.stop(kill=power_cut)
        (disk / "weavedata.sqlite-shm").unlink(missing_ok=True)
        fill(disk / "ballast")
        router = testbed.start(1, [], *flags, password="secret")
        assert owned(router) == before and container.namespace in before
        wait_until("it is ready", lambda: router.request("GET", "/ready").status == 200, 20)
        (disk / "ballast").unlink()
        wait_until("allocation works", lambda: router.request("POST", "/ip/again").status == 200, 10)


def test_full_disk_fails_requests_until_space_is_freed(tmp_path: Path) -> None:
    """Clients get an error, while the router keeps running and keeps its leases."""
    with small_disk(tmp_path / "small") as disk, cluster(ipam=RANGE) as testbed:
        router = testbed.start(1, [], "--ipalloc-init", "consensus=1", "--db-prefix", f"{disk}/weave")
        first = router.request("POST", "/ip/first")
        assert first.status == 200
        ballast = disk / "ballast"
        fill(ballast)
        refused = None
        for number in range(3000):
            answer = router.request("POST", f"/ip/more-{number}")
            if answer.status != 200:
                refused = answer
                break
        assert refused is not None and 400 <= refused.status < 600
        assert "no space left on the disk" in refused.text and refused.text.count("\n") == 1
        before = owned(router)
        assert before["first"] == [first.text] and len(before) == number + 1
        assert router.request("DELETE", "/ip/first").status != 204, "what cannot be stored is not done"
        assert owned(router) == before
        ballast.unlink()
        wait_until("allocation works again", lambda: router.request("POST", "/ip/again").status == 200, 10)
        assert router.request("DELETE", "/ip/first").status == 204
        now = owned(router)
        router.stop(kill=True)
        router = testbed.start(1, [], "--db-prefix", f"{disk}/weave")
        assert owned(router) == now


def test_router_with_damaged_state_allocates_nothing_until_it_has_the_ring() -> None:
    """It also claims its containers' addresses first. Both hold across restarts."""
    with cluster(ipam=RANGE) as testbed:
        testbed.start_all(2)
        testbed.await_links(mesh_links(2))
        router = testbed.routers[2]
        container = testbed.underlay.container(2)
        address = router.weave("attach", container).strip()
        for number in range(5):
            router.post(f"/ip/c{number}")
        divided = router.report()["IPAM"]["Entries"]
        router.stop(kill=True)
        testbed.routers[1].stop()
        path = router.directory / "weavedata.sqlite"
        # If the write-ahead log has a copy of the first page, SQLite never reads the damaged one.
        with contextlib.closing(sqlite3.connect(path)) as connection:
            connection.execute("PRAGMA wal_checkpoint(TRUNCATE)")
        path.write_bytes(b"\0" * 100 + path.read_bytes()[100:])

        for _ in range(2):
            # Without a peer it waits, however often it restarts: it must not create a ring of its own.
            router = testbed.start(2, [1], "--ipalloc-init", "consensus=1")
            assert ".damaged-" in router.report()["State"]["Lost"]
            with pytest.raises(OSError, match="timed out"):
                router.request("POST", "/ip/new", timeout=3)
            router.stop()
        (aside,) = [found for found in router.directory.glob("*.damaged-*") if not found.name.endswith("-wal")]
        assert aside.read_bytes()[:100] == b"\0" * 100
        assert ".damaged-" in router.log and "ERRO" in router.log

        testbed.start(1, [2])
        router = testbed.start(2, [1], "--ipalloc-init", "consensus=1")
        testbed.await_links(mesh_links(2))
        wait_until("the state is recovered", lambda: router.report()["State"]["Lost"] is None, 30)
        tokens = {(entry["Token"], entry["Peer"]) for entry in divided}
        assert {(entry["Token"], entry["Peer"]) for entry in router.report()["IPAM"]["Entries"]} == tokens
        held = [cidr.partition("/")[0] for cidrs in owned(router).values() for cidr in cidrs]
        assert address in held, "a container on this host has it"
        given = {router.request("POST", f"/ip/new{number}").text.partition("/")[0] for number in range(10)}
        assert len(given) == 10 and address not in given


def test_newer_schema_version_stops_the_router(tmp_path: Path) -> None:
    Store(f"{tmp_path}/weave").close()
    with sqlite3.connect(f"{tmp_path}/weavedata.sqlite") as connection:
        connection.execute("PRAGMA user_version=7")
    connection.close()
    command = [sys.executable, "-m", "weave_py.programs.weaver", "--name", "::9", "--db-prefix", f"{tmp_path}/weave"]
    done = subprocess.run(command, capture_output=True, text=True, check=False, timeout=300)
    assert done.returncode == 1
    (line,) = [line for line in done.stderr.splitlines() if line.startswith("FATA")]
    assert "its schema is 7, the latest known here is 2" in line
