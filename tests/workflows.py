"""Operational workflows on a mesh, shared by the end-to-end and the interoperability tests.

Each workflow takes a cluster, which determines the hosts that run a Weave Net router.
"""

import re
from concurrent.futures import ThreadPoolExecutor
from functools import partial

from lab.net import LabError
from lab.router import RANGE, Router, peer_name, wait_until
from lab.traffic import lookup, ping
from tests.clusters import Attached, Cluster, mesh_links
from tests.rings import (
    GOSSIP,
    assert_unique_addresses,
    await_each,
    await_gone,
    await_names,
    await_one_ring,
    await_ready,
    connection_rows,
    ipam_status,
    list_allocated_addresses,
    owners,
    ring,
    run_in_background,
)

SIZE = 1 << 20
assert RANGE.endswith("/12")


def attach_everywhere(testbed: Cluster) -> dict[int, Attached]:
    """Attach a container with an allocated address on every host, and assert that the addresses differ."""
    attached = {number: testbed.attach(number) for number in testbed.routers}
    addresses = [one.address for one in attached.values()]
    assert len(set(addresses)) == len(addresses)
    assert_unique_addresses(testbed)
    return attached


def await_full_connectivity(testbed: Cluster, attached: dict[int, Attached]) -> None:
    """Wait until every container can ping every other."""
    testbed.await_routes(GOSSIP)
    for one, source in attached.items():
        for other, target in attached.items():
            if one != other:
                reach = partial(ping, source.namespace, target.address, count=1)
                wait_until(f"container {one} reaches {other}", reach, 20)


def w01_interactive(testbed: Cluster, count: int) -> None:
    for number in range(1, count + 1):
        testbed.start(number, range(1, number))
        testbed.routers[number].await_ring()
        # The router may still be waiting for the address of its DNS server.
        await_each(testbed, "IPAM is ready", lambda router: ipam_status(router) == "ready", among=[number])
    testbed.await_links(mesh_links(count))
    await_one_ring(testbed)
    await_full_connectivity(testbed, attach_everywhere(testbed))
    await_one_ring(testbed)
    await_ready(testbed)


def w02_uniform_fixed(testbed: Cluster, count: int) -> None:
    everybody = range(1, count + 1)
    quorum = count // 2 + 1
    early = [number for number in everybody if number < quorum]
    for number in early:
        testbed.start(number, everybody)
    await_each(testbed, "the routers detect their own address", _has_dialled_itself, among=early)
    waiting = run_in_background(testbed.routers[1].await_ring)
    expected = f"awaiting consensus (quorum: {quorum}, known: {len(early)})"
    wait_until(f"host 1 is {expected}", lambda: ipam_status(testbed.routers[1]) == expected, GOSSIP)
    for number in everybody[quorum - 1 :]:
        testbed.start(number, everybody)
    waiting.result(GOSSIP)
    testbed.await_links(mesh_links(count))
    await_each(testbed, "the routers detect their own address", _has_dialled_itself)
    for number in everybody:
        testbed.routers[number].await_ring()
        text = testbed.routers[number].get("/status/connections")
        assert text.count("cannot connect to ourself") == 1
        assert len(testbed.routers[number].report()["Router"]["Peers"]) == count
    await_one_ring(testbed)
    # The hosts of the quorum each own a part of the range. Later hosts must request space.
    assert len(owners(testbed.routers[1])) >= quorum
    attach_everywhere(testbed)
    await_one_ring(testbed)


def _has_dialled_itself(router: Router) -> bool:
    line = rf"-> {re.escape(router.host.address)}:6783 +failed +cannot connect to ourself, retry: never *\n"
    return re.search(line, router.get("/status/connections")) is not None


def w03_uniform_dynamic(testbed: Cluster, count: int) -> None:
    """Hosts 1 to 3 are the seeds. Hosts 1 and 4 start in a partition of their own."""
    assert count >= 4
    everybody = list(range(1, count + 1))
    seeds = "seed=" + ",".join(f"a::{number}" for number in (3, 1, 2))
    near, far = everybody[:1] + everybody[3:4], everybody[1:3] + everybody[4:]
    testbed.underlay.partition(near, far)
    for number in everybody:
        testbed.start(number, everybody, "--ipalloc-init", seeds, wait=False)
    for number in everybody:
        wait_until(f"router {number} answers", testbed.routers[number].is_responding, 60)
    for group in (near, far):
        testbed.await_links({number: {other for other in group if other != number} for number in group})
    addresses = [testbed.routers[number].allocate(f"early{number}") for number in everybody]
    assert len(set(addresses)) == count
    for number in everybody:
        testbed.underlay.clear(number)
    testbed.await_links(mesh_links(count), timeout=180)
    await_one_ring(testbed)
    first = {owner: token for token, owner, _ in sorted(ring(testbed.routers[1]), key=_token_sort_key, reverse=True)}
    assert first[peer_name(1)] == "10.32.0.0"
    shares = owners(testbed.routers[1])
    assert sum(shares.values()) == SIZE
    assert shares[1] >= SIZE // 4 and {1, 2, 3} <= set(shares)
    assert_unique_addresses(testbed)


def _token_sort_key(row: tuple[str, str, int]) -> list[int]:
    return [int(part) for part in row[0].split(".")]


def w04_autoscaling(testbed: Cluster, count: int) -> None:
    """Hosts 1 and 2 are seeds, the others observers."""
    observers = range(3, count + 1)
    for number in observers:
        testbed.start(number, [1, 2], "--ipalloc-init", "observer")
        assert ipam_status(testbed.routers[number]) == "idle"
    asking = [
        run_in_background(partial(testbed.routers[number].allocate, "asks", timeout=GOSSIP)) for number in observers
    ]
    await_each(testbed, "the observers are priming", lambda router: ipam_status(router) == "priming")
    for number in (1, 2):
        testbed.start(number, [3 - number], "--ipalloc-init", "consensus=2")
    granted = [one.result(GOSSIP + 10) for one in asking]
    assert len(set(granted)) == len(granted)
    await_one_ring(testbed)
    assert set(owners(testbed.routers[1])) == set(range(1, count + 1))
    for number in observers:
        testbed.reset(number)
        await_each(
            testbed, f"host {number} has no addresses", lambda router: len(owners(router)) == len(testbed.routers)
        )
    assert sum(owners(testbed.routers[1]).values()) == SIZE
    await_one_ring(testbed)


def w05_remove_peer(testbed: Cluster, count: int, leaves: int) -> None:
    testbed.start_all(count)
    testbed.await_links(mesh_links(count))
    attach_everywhere(testbed)
    await_one_ring(testbed)
    others = [number for number in testbed.routers if number != leaves]
    before = owners(testbed.routers[others[0]])
    testbed.reset(leaves)
    for number in others:
        testbed.routers[number].weave("forget", testbed.address(leaves))
    await_gone(testbed, leaves)
    await_one_ring(testbed)
    after = owners(testbed.routers[others[0]])
    grown = [number for number in others if after[number] == before[number] + before[leaves]]
    assert len(grown) == 1, f"one peer must inherit the ranges: {before} became {after}"
    for number in others:
        assert "unreachable" not in testbed.routers[number].weave("status", "ipam")
        assert testbed.address(leaves) not in testbed.routers[number].weave("status", "targets")
    testbed.routers[grown[0]].allocate("more")


def w06_dead_peer(testbed: Cluster, count: int, dies: int, by_nickname: bool = True) -> None:
    testbed.start_all(count)
    testbed.await_links(mesh_links(count))
    attach_everywhere(testbed)
    await_one_ring(testbed)
    others = [number for number in testbed.routers if number != dies]
    share = owners(testbed.routers[others[0]])[dies]
    testbed.routers.pop(dies).stop(kill=True)
    await_gone(testbed, dies)
    for number in others:
        router = testbed.routers[number]
        line = next(line for line in router.weave("status", "ipam").splitlines() if peer_name(dies) in line)
        assert re.fullmatch(rf".*{share} IPs \(\d\d\.\d% of total\) - unreachable!", line)
        assert router.metric("weave_ipam_unreachable_count") == 1
    executor = testbed.routers[others[0]]
    known_as = f"host{dies}" if by_nickname else peer_name(dies)
    assert executor.weave("rmpeer", known_as) == f"{share} IPs taken over from {known_as}\n"
    await_one_ring(testbed)
    for number in others:
        assert dies not in owners(testbed.routers[number])
        assert "unreachable" not in testbed.routers[number].weave("status", "ipam")
        assert testbed.routers[number].metric("weave_ipam_unreachable_count") == 0
    assert executor.remove_peer(peer_name(77)) == f"0 IPs taken over from {peer_name(77)}\n"
    await_ready(testbed)


def w07_stop_and_launch(testbed: Cluster, stops: int) -> None:
    """Of three hosts, the one that stops has one peer from its command line and one from `weave connect`."""
    first, added = [number for number in (1, 2, 3) if number != stops]
    for number in (first, added):
        testbed.start(number, [other for other in (first, added) if other != number])
    router = testbed.start(stops, [first])
    router.weave("connect", testbed.address(added))
    testbed.await_links(mesh_links(3))
    attach_everywhere(testbed)
    await_one_ring(testbed)
    leases, share = router.list_allocations(), owners(router)[stops]
    router.stop()
    await_gone(testbed, stops)
    for peers, flags in (([first, added], []), ([], ["--resume"])):
        router = testbed.start(stops, peers, *flags)
        assert router.list_allocations() == leases
        targets = router.weave("status", "targets").split()
        assert sorted(targets) == sorted([testbed.address(first), testbed.address(added)])
        testbed.await_links(mesh_links(3))
        await_one_ring(testbed)
        assert owners(router)[stops] == share
        for ident, cidrs in leases.items():
            assert router.allocate(ident) in cidrs, "a repeated request returns the same address"
        router.stop()
        await_gone(testbed, stops)


def w08_crash_and_restart(testbed: Cluster, crashes: int) -> None:
    """Killed routers are restarted by their supervisor with the original flags and peers."""
    others = [number for number in (1, 2, 3) if number != crashes]
    for number in others:
        testbed.start(number, [other for other in others if other != number])
    router = testbed.start(crashes, others[:1])
    router.weave("connect", testbed.address(others[1]))
    router.weave("forget", testbed.address(others[0]))
    testbed.await_links(mesh_links(3))
    attach_everywhere(testbed)
    leases = router.list_allocations()
    for round_ in range(2):
        router.stop(kill=True)
        router = testbed.start(crashes, others[:1])
        assert router.weave("status", "targets") == f"{testbed.address(others[1])}\n"
        assert f"Restart/resume detected - using persisted peer list: [{testbed.address(others[1])}]" in router.log
        assert leases.items() <= router.list_allocations().items()
        for number in testbed.routers:
            testbed.routers[number].allocate(f"round{round_}")
        assert_unique_addresses(testbed)
    testbed.await_links(mesh_links(3))
    await_one_ring(testbed)


def w10_encryption(testbed: Cluster) -> None:
    """Hosts 1 and 2 trust the network between them."""
    for number in (1, 2, 3):
        trusted = ["--trusted-subnets", f"{testbed.address(1)}/32,{testbed.address(2)}/32"] if number < 3 else []
        testbed.start(number, range(1, number), *trusted, password="secret")
    testbed.await_links(mesh_links(3))
    for number, router in testbed.routers.items():
        for line in router.weave("status", "connections").splitlines():
            other = int(re.findall(r"\(host(\d)\)", line)[0])
            clear = {number, other} == {1, 2}
            shown = r"unencrypted sleeve +\S+ mtu=\d+" if clear else r"encrypted   sleeve +\S+ encrypted=truemtu=\d+"
            assert re.fullmatch(rf"(->|<-) \S+ +established {shown}", line), line
    await_full_connectivity(testbed, attach_everywhere(testbed))


WRONG_PASSWORD = "Unable to decrypt TCP msg|connection reset by peer|EOF|broken pipe"
UNEXPECTED_ENCRYPTION = "no password specificed, but peer requested an encrypted connection"
MISSING_ENCRYPTION = "password specified, but peer requested an unencrypted connection|connection reset by peer|EOF"


def w11_wrong_password(testbed: Cluster, wrong: int) -> None:
    """Two hosts have the right password. Host `wrong` tries none, then a different one, then the right one."""
    others = [number for number in (1, 2, 3) if number != wrong]
    for number in others:
        testbed.start(number, [other for other in others if other != number], password="secret")
    testbed.await_links({others[0]: {others[1]}, others[1]: {others[0]}})
    for password, pattern in ((None, f"{UNEXPECTED_ENCRYPTION}|{MISSING_ENCRYPTION}"), ("other", WRONG_PASSWORD)):
        router = testbed.start(wrong, others, password=password)
        await_each(
            testbed, "a connection fails", lambda peer: "failed" in peer.get("/status/connections"), among=[wrong]
        )
        failed = [row["Info"] for row in connection_rows(router) if row["State"] == "failed"]
        assert failed and all(re.search(pattern, info) for info in failed), failed
        assert testbed.neighbours(others[0]) == {others[1]}
        router.stop()
    testbed.start(wrong, others, password="secret")
    testbed.await_links(mesh_links(3))
    await_full_connectivity(testbed, attach_everywhere(testbed))


def w12_partition(testbed: Cluster, alone: int, seconds: float) -> None:
    """One of three hosts is partitioned until its reconnection attempts fail, at most `seconds`, and then returns."""
    testbed.start_all(3)
    testbed.await_links(mesh_links(3))
    attached = attach_everywhere(testbed)
    await_one_ring(testbed)
    others = [number for number in (1, 2, 3) if number != alone]
    for number, one in attached.items():
        testbed.routers[number].add_name(f"c{number}.weave.local", one.namespace, one.address)
    await_names(testbed, {"c1", "c2", "c3"})
    terminations = {n: router.report()["Router"]["TerminationCount"] for n, router in testbed.routers.items()}
    testbed.underlay.partition([alone], others)
    wait_until("the partition is detected", lambda: not testbed.neighbours(alone), 150, interval=1)
    testbed.await_links({others[0]: {others[1]}, others[1]: {others[0]}}, timeout=150)
    await_names(testbed, {f"c{alone}"}, among=[alone])
    await_names(testbed, {f"c{number}" for number in others}, among=others)
    assert "timed out waiting for UDP heartbeat" in testbed.routers[alone].log
    for number in testbed.routers:
        # During the partition, each router allocates from its own ranges.
        testbed.routers[number].allocate("meanwhile")
    wait_until(
        "reconnection attempts fail", lambda: _count_failed_connections(testbed, alone) == 2, seconds, interval=1
    )
    for number in testbed.routers:
        testbed.underlay.clear(number)
    for number in others:
        testbed.routers[alone].weave("connect", testbed.address(number))
    testbed.await_links(mesh_links(3), timeout=GOSSIP)
    await_names(testbed, {"c1", "c2", "c3"})
    await_one_ring(testbed)
    assert_unique_addresses(testbed)
    await_full_connectivity(testbed, attached)
    after = {n: router.report()["Router"]["TerminationCount"] for n, router in testbed.routers.items()}
    assert all(after[number] > terminations[number] for number in testbed.routers)


def _count_failed_connections(testbed: Cluster, number: int) -> int:
    return sum(row["State"] in ("failed", "retrying", "connecting") for row in connection_rows(testbed.routers[number]))


def resolve(attached: Attached, server: str, name: str, expected: list[str], *, kind: str = "A") -> None:
    """Wait until a name resolves to exactly these addresses in a container."""
    what = f"{attached.namespace} resolves {name} to {expected}"
    wait_until(what, lambda: lookup(attached.namespace, name, server, kind=kind) == sorted(expected), GOSSIP)


def exhaust(testbed: Cluster, at_most: int) -> list[str]:
    """Allocate concurrently on all hosts until the range is exhausted, and return the addresses."""
    given: list[str] = []

    def ask(number: int) -> None:
        for count in range(at_most + 1):
            try:
                given.append(testbed.routers[number].allocate(f"x{number}-{count}", timeout=10))
            except LabError:
                return

    with ThreadPoolExecutor(len(testbed.routers)) as pool:
        list(pool.map(ask, testbed.routers))
    assert len(given) <= at_most
    assert sorted(cidr.partition("/")[0] for cidr in given) == list_allocated_addresses(testbed)
    return given
