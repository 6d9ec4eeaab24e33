"""State files are exchanged with Weave Net in both directions."""

import json
import os
from pathlib import Path

import pytest

from lab.router import RANGE, peer_name, wait_until
from mesh.base.names import format_peer_name
from tests.clusters import chain_links, cluster, mesh_links
from tests.interop.state import owned, prefix, ring
from weave_py.shared.ipam.interfaces import Cidr, JournalChange, Lease
from weave_py.shared.store import weave_net
from weave_py.shared.store.ipam import IpamJournal
from weave_py.shared.store.store import Store

REAL = os.environ.get("WEAVE_NET_ROUTER", "")
pytestmark = [
    pytest.mark.skipif(not REAL, reason="no Weave Net 2.8 router: WEAVE_NET_ROUTER=/path/to/weaver"),
    pytest.mark.timeout(300),
]


def test_state_file_survives_import_and_export() -> None:
    """Name, ring and addresses are preserved, and the other peer logs no conflict."""
    with cluster([1, 2], REAL, ipam=RANGE) as testbed:
        testbed.start(1, [2])
        testbed.start(2, [1])
        testbed.await_links(mesh_links(2))
        for container in ("c1", "c2", "c3"):
            testbed.routers[2].post(f"/ip/{container}")
        testbed.routers[1].post("/ip/other")
        testbed.routers[2].request("DELETE", "/ip/c2")
        wait_until("the rings have converged", lambda: ring(testbed.routers[1]) == ring(testbed.routers[2]) != [], 30)
        held, ranges = owned(testbed.routers[2]), ring(testbed.routers[2])
        assert set(held) == {"c1", "c3"}
        assert testbed.routers[2].stop() == 0
        written = Path(f"{prefix(testbed.routers[2])}data.db").read_bytes()

        store = Store(prefix(testbed.routers[2]))
        assert store.imported == f"{prefix(testbed.routers[2])}data.db"
        assert store.lost is None
        name = store.peer_name()
        assert name is not None and format_peer_name(name) == peer_name(2)
        assert store.direct_peers() == [testbed.address(1)]
        journal = IpamJournal(store)
        saved = journal.load()
        assert saved is not None and saved.ring
        assert {ident: [str(cidr) for cidr in held.cidrs] for ident, held in saved.owned.items()} == held
        assert Path(f"{prefix(testbed.routers[2])}data.db").read_bytes() == written

        # Change the leases before the export.
        more = Cidr.parse(held["c3"][0])
        journal.commit(JournalChange(owned={"c1": None, "c3": None, "ours": Lease(False, (more,))}))
        store.hand_back()
        store.close()

        testbed.start(2, [])
        testbed.await_links(mesh_links(2))
        assert owned(testbed.routers[2]) == {"ours": held["c3"]}
        assert ring(testbed.routers[2]) == ranges
        assert testbed.routers[2].report()["Router"]["Name"] == peer_name(2)
        assert "Initialising with persisted data" in testbed.routers[2].log
        # Weave Net continues to allocate from its own ranges.
        got = testbed.routers[2].post("/ip/new")
        assert got.partition("/")[2] == RANGE.partition("/")[2]
        assert (
            "conflict" not in testbed.routers[1].log
            and "Received update for IP range I own" not in testbed.routers[1].log
        )
        assert testbed.routers[2].stop() == 0
        # Weave Net's file is now the newer one, so it is imported again.
        store = Store(prefix(testbed.routers[2]))
        assert store.imported is not None
        assert {ident: list(held.cidrs) for ident, held in store.owned().items()} == {"ours": held["c3"], "new": [got]}
        store.close()


def test_leases_survive_migration_and_rollback() -> None:
    """One host runs Weave Net, our router, and Weave Net again. Its neighbour runs Weave Net throughout."""
    with cluster([1, 2], REAL, ipam=RANGE) as testbed:
        # If both dialled, each duplicate connection would count as a termination.
        testbed.start(1, [])
        testbed.start(2, [1])
        testbed.await_links(mesh_links(2))
        given = {ident: testbed.routers[2].allocate(ident) for ident in ("a", "b")}
        testbed.routers[1].allocate("other")
        wait_until("the rings have converged", lambda: ring(testbed.routers[1]) == ring(testbed.routers[2]) != [], 30)
        ranges = ring(testbed.routers[1])
        assert testbed.routers[2].stop() == 0

        testbed.foreign = frozenset({1})
        ours = testbed.start(2, [1])
        testbed.await_links(mesh_links(2))
        assert f"Took over the state of Weave Net from {prefix(ours)}data.db" in ours.log
        assert owned(ours) == {ident: [cidr] for ident, cidr in given.items()}
        assert ring(ours) == ranges
        given["c"] = ours.allocate("c")
        ours.request("DELETE", "/ip/a")
        del given["a"]
        assert ours.stop() == 0
        assert ours.weave("hand-back", "--db-prefix", prefix(ours)).strip() == f"{prefix(ours)}data.db"

        testbed.foreign = frozenset({1, 2})
        real = testbed.start(2, [1])
        testbed.await_links(mesh_links(2))
        assert owned(real) == {ident: [cidr] for ident, cidr in given.items()}
        assert ring(real) == ranges
        given["d"] = real.allocate("d")
        assert len(set(given.values())) == len(given)
        first = testbed.routers[1]
        assert first.allocate("more") not in given.values()
        assert first.report()["Router"]["TerminationCount"] == 2, "only the two stops cost a connection"
        assert real.stop() == 0

        # And once more: the real router's file is the newer one.
        testbed.foreign = frozenset({1})
        ours = testbed.start(2, [1])
        testbed.await_links(mesh_links(2))
        assert owned(ours) == {ident: [cidr] for ident, cidr in given.items()}


def test_multi_page_state_file_is_readable_by_both_routers() -> None:
    """A thousand leases make a value that spans several database pages."""
    with cluster([1], REAL, ipam=RANGE) as testbed:
        router = testbed.start(1, [], "--ipalloc-init", "consensus=1")
        for number in range(40):
            router.post(f"/ip/container-{number}")
        held, ranges = owned(router), ring(router)
        assert router.stop() == 0
        store = Store(prefix(router))
        assert {ident: list(lease.cidrs) for ident, lease in store.owned().items()} == held
        many = {
            f"{'0' * 60}{number:04d}": Lease(False, (Cidr.parse(f"10.33.{number // 250}.{number % 250 + 1}/12"),))
            for number in range(1000)
        }
        IpamJournal(store).commit(JournalChange(owned=many))
        path = store.hand_back()
        store.close()
        assert os.path.getsize(path) > 20 * 4096
        router = testbed.start(1, [])
        assert ring(router) == ranges
        assert owned(router) == {
            **held,
            **{ident: [str(cidr) for cidr in lease.cidrs] for ident, lease in many.items()},
        }
        # It rewrites the file by its own means, and that is read again.
        router.post("/ip/one-more")
        assert router.stop() == 0
        assert len(weave_net.read(path).owned) == 1041


def test_agreement_with_weave_net_is_derived_from_its_gossip() -> None:
    """Topology and ring of a real router are seen in its gossip, also after addresses were given out on both."""
    with cluster([2], REAL, ipam=RANGE) as testbed:
        testbed.start_all(3)
        testbed.await_links(mesh_links(3))
        for number in (1, 2, 3):
            for container in range(5):
                testbed.routers[number].post(f"/ip/c{number}{container}")

        def compared_subjects(number: int) -> dict[str, tuple[list[str], list[str]]]:
            agreement = json.loads(testbed.routers[number].get("/status/agree", "application/json"))
            return {
                peer["NickName"]: (peer["Says"], [difference["Subject"] for difference in peer["Differs"]])
                for peer in agreement["Peers"]
            }

        both = ["topology", "ring"]
        ours = [*both, "prefix", "bindings", "view"]
        expected: dict[str, tuple[list[str], list[str]]] = {"host2": (both, []), "host3": (ours, [])}
        wait_until("host 1 finds all agreed", lambda: compared_subjects(1) == expected, 100)


def test_digests_are_relayed_by_weave_net() -> None:
    """Weave Net relays the unknown channel, and is itself compared by its gossip."""
    with cluster([2], REAL) as testbed:
        testbed.start_all(3, chain=True)
        testbed.await_links(chain_links(3))

        def compared_subjects(number: int) -> dict[str, list[str]]:
            agreement = json.loads(testbed.routers[number].get("/status/agree", "application/json"))
            return {peer["NickName"]: peer["Says"] for peer in agreement["Peers"] if not peer["Differs"]}

        # Weave Net's state is visible in its gossip, which it sends every 30 s.
        expected = {"host2": ["topology"], "host3": ["topology", "bindings", "view"]}
        wait_until("host 1 agrees with hosts 2 and 3", lambda: compared_subjects(1) == expected, 90)
        expected_too = {"host1": ["topology", "bindings", "view"], "host2": ["topology"]}
        wait_until("host 3 agrees with hosts 1 and 2", lambda: compared_subjects(3) == expected_too, 90)
        text = testbed.routers[1].get("/status/agree")
        assert "(host2) runs Weave Net 2.8: compared by its gossip (topology)\n" in text
        terminations = [router.report()["Router"]["TerminationCount"] for router in testbed.routers.values()]
        assert terminations == [0, 0, 0]
