"""Names follow Docker's containers, whatever other containers, images and the engine do."""

import asyncio
import contextlib
import logging

import pytest
from dnslib import DNSRecord

from mesh.base.timers import Backoff
from tests.dns.messages import make_query, send_query
from tests.dns.names import Rows, serving
from tests.weave_py.hosts.docker.driver import LOG, plugin
from tests.weave_py.hosts.docker.stand_in import identifier, running, stand_in, until
from tests.weave_py.router.containers.simulated_host import create_table
from weave_py.hosts.docker import watcher
from weave_py.hosts.docker.attacher import Attacher
from weave_py.hosts.docker.engine import EngineError, EngineStoppedError
from weave_py.hosts.docker.running import RunningContainers
from weave_py.router.bridge.ports.attach import Attachment

WEB = "web.weave.local."
IDENT = identifier(1)


@pytest.fixture(autouse=True)
def on_the_bridge(monkeypatch):
    monkeypatch.setattr(watcher, "is_on_bridge", lambda endpoint: True)
    quick = Backoff(0.01, 0.01)
    monkeypatch.setattr(watcher, "TIMING", watcher.TIMING._replace(reconnect=quick, job_retry=quick))


@pytest.fixture
async def engine(tmp_path):
    async with stand_in(tmp_path) as made:
        yield made


@contextlib.asynccontextmanager
async def watching(engine, journal=None, leases=None, stored_names=(), **hooks):
    async with serving(journal=journal or Rows()) as node:
        table = create_table(leases, node.service)
        if stored_names:
            await RunningContainers(table).set_names(IDENT, 0, stored_names)
        made = watcher.ContainerWatcher(engine.path, table, logging.getLogger("test"), **hooks)
        async with running(made.run()):
            await until(lambda: engine.requests["/containers/json"])
            yield node


def addresses(node):
    return {address for _, address in node.names()}


async def test_names_that_were_removed_while_the_engine_was_away_return(engine):
    engine.start(1, "10.32.0.1", name="web")
    async with watching(engine) as node:
        for _ in range(2):
            await until(lambda: node.names() == [(WEB, "10.32.0.1")])
            node.service.container_died(IDENT)
            engine.disconnect()


@pytest.mark.parametrize(
    ("stored", "kept"),
    [
        # The host lost power, and the container was back before the router had noticed its absence.
        ([(WEB, "10.32.0.3"), ("www.weave.local.", "10.32.0.3")], []),
        # Only the router restarted: what was added by hand stays.
        ([(WEB, "10.32.0.1"), (WEB, "192.0.2.1")], [(WEB, "192.0.2.1")]),
        ([("www.weave.local.", "192.0.2.1")], [("www.weave.local.", "192.0.2.1")]),
    ],
)
async def test_a_container_that_returns_with_another_address_loses_the_stored_one(engine, stored, kept):
    rows, updated = Rows(), asyncio.Event()
    rows.rows = [(hostname, IDENT, address) for hostname, address in stored]
    engine.start(1, "10.32.0.1", name="web")

    async def started(engine, container):
        updated.set()
        return ()

    async with watching(engine, rows, started=started) as node:
        await updated.wait()
        assert node.names() == [(WEB, "10.32.0.1"), *kept]


async def test_container_that_was_renamed_while_no_router_ran_loses_only_its_former_name(engine):
    rows = Rows()
    engine.start(1, "10.32.0.1", name="old")
    renamed, added_by_hand = ("old.weave.local.", "10.32.0.1"), ("www.weave.local.", "10.32.0.1")
    rows.rows = [(hostname, IDENT, "10.32.0.1") for hostname in (WEB, added_by_hand[0])]
    async with watching(engine, rows, stored_names=(WEB,)) as node:
        await until(lambda: renamed in node.names())
        assert node.names() == [renamed, added_by_hand]


async def test_container_that_starts_during_the_resync_gets_and_keeps_its_name(engine):
    engine.start(1, "10.32.0.1")
    engine.held["/containers/json"] = listed = asyncio.Event()
    async with watching(engine) as node:
        engine.start(2, "10.32.0.2")
        await until(lambda: addresses(node) == {"10.32.0.2"})
        listed.set()
        await until(lambda: addresses(node) == {"10.32.0.1", "10.32.0.2"})


async def test_slow_attach_and_slow_inspection_delay_no_other_container(engine):
    attaching = []

    async def started(engine, container):
        if container["Id"] == IDENT:
            attaching.append(asyncio.current_task())
            await asyncio.Event().wait()
        return ()

    engine.held[f"/containers/{identifier(2)}/json"] = asyncio.Event()
    async with watching(engine, started=started) as node:
        for number in (1, 2, 3):
            engine.start(number, f"10.32.0.{number}")
        await until(lambda: attaching and addresses(node) == {"10.32.0.3"})
        engine.emit("container", "die", IDENT)
        await until(attaching[0].cancelled)


async def test_failing_preparation_stops_no_names_and_is_logged_once(engine, caplog):
    attempts = []

    async def prepare(engine):
        attempts.append(engine)
        raise EngineError("refused")

    engine.start(1, "10.32.0.1")
    engine.vanished.append(identifier(9))
    async with watching(engine, connected=[prepare]) as node:
        await until(lambda: len(attempts) > 3 and node.names())
    assert caplog.text.count("refused") == 1
    assert engine.requests["/events"] == 1


async def test_failed_inspection_is_retried_without_a_new_connection(engine):
    path = f"/containers/{IDENT}/json"
    engine.refused[path] = "busy"
    async with watching(engine) as node:
        engine.start(1, "10.32.0.1")
        await until(lambda: engine.requests[path])
        engine.refused.clear()
        await until(node.names)
    assert engine.requests["/events"] == 1


async def test_huge_labels_affect_only_their_container(engine, caplog):
    engine.start(1, "10.32.0.1", labels={"notes": "x" * (9 << 20)})
    engine.start(2, "10.32.0.2")
    async with watching(engine) as node:
        engine.start(3, "10.32.0.3", labels={"notes": "x" * (2 << 20)})
        await until(lambda: addresses(node) == {"10.32.0.2", "10.32.0.3"} and "larger than 8 MiB" in caplog.text)
    assert engine.requests["/events"] == 1


async def test_unexpected_error_affects_only_its_container(engine, caplog):
    engine.start(1, "10.32.0.1")
    engine.containers[IDENT]["State"] = ["unexpected"]
    engine.start(2, "10.32.0.2", labels={"\ud800": "\udcff"})
    async with watching(engine) as node:
        await until(lambda: addresses(node) == {"10.32.0.2"} and "unexpected error" in caplog.text)


async def test_unreadable_event_causes_a_resync(engine):
    engine.start(1, "10.32.0.1")
    async with watching(engine) as node:
        await until(node.names)
        engine.containers.clear()
        engine.send(b'{"Type": "\xff\n')
        await until(lambda: not node.names())


async def test_gateway_priority_is_logged(engine, caplog):
    engine.start(1, "10.32.0.1")
    engine.containers[IDENT]["NetworkSettings"]["Networks"]["weave"]["GwPriority"] = 1
    async with watching(engine) as node:
        await until(node.names)
    assert "--gw-priority has no effect" in caplog.text


async def test_names_that_are_left_out_are_logged(engine, caplog):
    engine.start(1, "10.32.0.1", name="shop.web")
    container = engine.containers[IDENT]
    container["Config"]["Hostname"] = "mq.shop"
    container["NetworkSettings"]["Networks"]["weave"]["Aliases"] = ["shop.web", IDENT[:12], "db", "pg.internal", "a\nb"]
    async with watching(engine) as node:
        await until(node.names)
    assert "cannot resolve 'mq.shop, pg.internal, a\\nb':" in caplog.text


async def test_container_is_attached_once_its_address_is_free(engine, caplog):
    attachment = Attachment("port", "ethwe", "", 1376, (), (), True)
    engine.start(1, "10.40.0.1", labels={"works.weave.cidr": "10.32.0.77/12"})
    async with plugin() as (_, ipam):
        await ipam.claim("predecessor", ipam.parse_cidr("10.32.0.77/12"))
        attacher = Attacher(
            ipam,
            create_table(ipam),
            "weave",
            LOG,
            connect=lambda *arguments, bridge: attachment,
            read_addresses=lambda pid: ["10.32.0.77/12"],
        )
        async with watching(engine, started=attacher.attach_container) as node:
            await until(lambda: engine.requests[f"/containers/{IDENT}/json"] > 2)
            assert addresses(node) == {"10.40.0.1"}
            await ipam.delete("predecessor")
            await until(lambda: addresses(node) == {"10.40.0.1", "10.32.0.77"})
    assert caplog.text.count("already owned") == 1


async def test_container_that_was_removed_while_no_router_ran_loses_names_and_lease(engine):
    rows = Rows()
    rows.rows = [(WEB, IDENT, "10.32.0.1")]
    async with plugin() as (_, ipam):
        await ipam.claim(IDENT, ipam.parse_cidr("10.32.0.1/12"), is_container=True)
        async with watching(engine, rows, ipam, stored_names=(WEB,)) as node:
            await until(lambda: not node.names() and not ipam.owned())


async def test_container_that_awaits_its_restart_has_no_names(engine):
    engine.start(1, "10.32.0.1")
    async with watching(engine) as node:
        await until(node.names)
        engine.containers[IDENT]["State"]["Restarting"] = True
        engine.disconnect()
        await until(lambda: not node.names())


@pytest.mark.parametrize("is_stored", [False, True])
async def test_reverse_lookup_on_any_host_gives_the_host_name(engine, is_stored):
    engine.start(1, "10.32.0.1", name="app")
    engine.containers[IDENT]["Config"]["Hostname"] = "web"
    rows = Rows()
    rows.rows = [(WEB, IDENT, "10.32.0.1")] * is_stored
    async with watching(engine, rows) as node, serving(number=2) as peer:
        await until(lambda: len(node.names()) == 2)
        peer.service.on_gossip(node.service.gossip())
        for server in (node, peer):
            response = DNSRecord.parse(await send_query(server, make_query("1.0.32.10.in-addr.arpa", "PTR")))
            assert [str(record.rdata) for record in response.rr] == [WEB]


@pytest.mark.parametrize(("error", "warnings"), [(EngineError, 1), (EngineStoppedError, 0)])
async def test_failed_job_is_repeated_and_warns_unless_the_engine_was_stopped(engine, caplog, error, warnings):
    attempts = []

    async def fail(engine):
        attempts.append(engine)
        raise error("no answer")

    async with watching(engine, connected=[fail]):
        await until(lambda: len(attempts) > 1)
    assert caplog.messages.count("no answer; trying again") == warnings
