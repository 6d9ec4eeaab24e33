"""Host 3 starts with a copy of the state of host 2, which runs, is off, or returns later."""

import contextlib
import shutil

import pytest

from lab.net import run
from lab.releases import LATEST_RELEASE
from lab.router import RANGE, Router, peer_name, wait_until
from tests.clusters import cluster, mesh_links
from tests.e2e.fast_links import all_fast
from tests.releases import require_release
from tests.rings import await_one_ring
from tests.weave_py.router.daemon.injection import inject

FLAGS = ("--dns-listen-address", "127.0.0.1:5353")
ORIGINAL = peer_name(2)
# No report shows what a peer's kernel has answered, so the router is made to create a file.
SIGNAL_ROUTER_AWAY = """
from pathlib import Path
from fastdp.probes import KernelProbes

def on_reply(self, short_id, next_hop, name, router_away, original=KernelProbes.on_reply):
    original(self, short_id, next_hop, name, router_away)
    if router_away and self._table.retention.is_router_away(name):
        Path(__file__).with_name("away").touch()

KernelProbes.on_reply = on_reply
"""


@pytest.fixture
def testbed(monkeypatch):
    """Host 1 runs. Host 2 is stopped, and its state is copied to host 3. Later starts have no `--name`."""
    with cluster(ipam=RANGE, dns=True, fastdp=True) as made:
        for number in (2, 3):
            (etc := made.directory / f"h{number}/root/etc").mkdir(parents=True)
            (etc / "machine-id").write_text(f"{number:032}\n")
        made.start_all(2, *FLAGS)
        made.await_links(mesh_links(2))
        made.routers[2].weave("expose", "-h", "two.weave.local")
        await_one_ring(made)
        made.routers[2].stop()
        for path in made.routers[2].directory.glob("weavedata.sqlite*"):
            shutil.copy(path, made.directory / "h3")
        list_flags = Router.flags
        monkeypatch.setattr(Router, "flags", lambda router: list_flags(router)[2:])
        yield made


def set_uplink(router, state):
    run("ip", "-n", router.host.namespace, "link", "set", "eth0", state)


def list_ranges(router):
    return [(entry["Token"], entry["Size"], entry["Peer"]) for entry in router.report()["IPAM"]["Entries"] or ()]


def list_bridge_addresses(router):
    return run("ip", "-n", router.host.namespace, "-4", "-br", "address", "show", "weave").split()[2:]


def await_neighbours(router, count):
    wait_until(f"there are {count} neighbours", lambda: len(router.list_established_peers()) == count, 30)


def has_ranges(router, ranges):
    with contextlib.suppress(OSError):
        return list_ranges(router) == ranges
    return False


@pytest.mark.parametrize("order", [(2, 3), (3, 2)], ids=["original first", "copy first"])
def test_copy_takes_a_new_name_and_none_of_the_addresses(testbed, order):
    one = testbed.routers[1]
    ranges, addresses = list_ranges(one), list_bridge_addresses(testbed.routers[2])
    set_uplink(testbed.routers[2], "down")
    for count, number in enumerate(order, 1):
        if number == 2:
            set_uplink(testbed.routers[2], "up")
        testbed.start(number, [1], *FLAGS, wait=False)
        await_neighbours(one, count)
    original, copy = testbed.routers[2], testbed.routers[3]
    wait_until("all have the same ring", lambda: all(has_ranges(each, ranges) for each in (one, original, copy)), 30)
    assert original.report()["Router"]["Name"] == ORIGINAL != copy.report()["Router"]["Name"]
    assert (list_bridge_addresses(original), list_bridge_addresses(copy)) == (addresses, [])
    assert "was restarted" not in one.log
    assert (copy.directory / f"weavedata.sqlite.{ORIGINAL.replace(':', '')}").exists()
    assert [entry["Origin"] for entry in one.report()["DNS"]["Entries"] if not entry["Tombstone"]] == [ORIGINAL]
    assert copy.allocate("web") not in addresses
    assert not any(each.report()["Router"].get("Namesakes") for each in (one, original, copy))


def test_copy_is_refused_while_the_kernel_of_its_original_answers(testbed, tmp_path):
    testbed.routers[1].stop()
    one = testbed.start(1, [], *FLAGS, build=inject(tmp_path, SIGNAL_ROUTER_AWAY))
    original = testbed.start(2, [1], *FLAGS)
    await_neighbours(one, 1)
    wait_until("fastdp works", lambda: all_fast(testbed), 60)
    address = original.weave("expose").strip()
    one.weave("expose")
    (tmp_path / "away").unlink(missing_ok=True)
    original.stop()
    wait_until("its kernel answers that the router is away", (tmp_path / "away").exists, 30)
    copy = testbed.start(3, [1], *FLAGS)
    wait_until("it is refused", lambda: "still forwards frames" in one.log, 30)
    run("ip", "netns", "exec", one.host.namespace, "ping", "-c1", "-w10", address)
    assert not one.list_established_peers() and copy.report()["Router"]["Name"] == ORIGINAL
    set_uplink(original, "down")
    await_neighbours(one, 1)


def test_moved_state_opens_whole_but_gives_nothing_away_until_it_is_confirmed(testbed):
    set_uplink(testbed.routers[2], "down")
    one, moved = testbed.routers[1], testbed.start(3, [1], *FLAGS)
    await_neighbours(one, 1)
    assert one.list_established_peers() == {ORIGINAL}
    assert list_bridge_addresses(moved) == list_bridge_addresses(testbed.routers[2]) != []
    assert "two " in moved.get("/status/dns") and "weave confirm-move" in moved.weave("doctor", check=False)
    token = next(token for token, size, peer in list_ranges(one) if peer == ORIGINAL and size > 256)
    claim = f"/ip/web/{token.rpartition('.')[0]}.200/12"
    for method, path in (("POST", "/ip/web"), ("PUT", claim), ("DELETE", f"/peer/{peer_name(1)}?force=true")):
        assert "weave confirm-move" in moved.request(method, path).text
    assert "owned by other peer" in one.request("PUT", claim).text
    moved.weave("confirm-move")
    one.request_ok("PUT", claim)
    moved.stop()
    moved = testbed.start(3, [1], *FLAGS)
    assert moved.allocate("web") and moved.weave("confirm-move") == ""


def test_reset_of_an_unconfirmed_copy_leaves_the_ranges_to_its_original(testbed):
    set_uplink(testbed.routers[2], "down")
    ranges, copy = list_ranges(testbed.routers[1]), testbed.start(3, [1], *FLAGS)
    await_neighbours(copy, 1)
    copy.request_ok("DELETE", "/peer")
    assert list_ranges(copy) == ranges


def test_state_rolls_back_to_the_latest_release_and_a_copy_yields_among_such_routers(testbed):
    build, ranges = require_release(LATEST_RELEASE), list_ranges(testbed.routers[1])
    testbed.routers[1].stop()
    one, original = testbed.start(1, [], *FLAGS, build=build), testbed.start(2, [1], *FLAGS, build=build)
    await_neighbours(one, 1)
    testbed.start(3, [1], *FLAGS, wait=False)
    await_neighbours(one, 2)
    assert (original.report()["Router"]["Name"], list_ranges(original)) == (ORIGINAL, ranges)
    wait_until("its name resolves", lambda: "two " in one.get("/status/dns"), 60)


@pytest.mark.parametrize("starter", ["launch", "systemd"])
def test_copy_returns_under_its_new_name_however_it_was_started(testbed, starter, monkeypatch):
    testbed.start(2, [1], *FLAGS)
    await_neighbours(testbed.routers[1], 1)
    if starter == "systemd":
        monkeypatch.setenv("NOTIFY_SOCKET", str(testbed.directory / "notify"))
        assert testbed.start(3, [1], *FLAGS, wait=False).process.wait(120) == 1, "systemd restarts it"
    testbed.launched = starter == "launch"
    testbed.start(3, [1], *FLAGS)
    await_neighbours(testbed.routers[1], 2)
