"""The daemon's loops over its components, and a new feature as one class and one entry in the list."""

import asyncio
import logging
from pathlib import Path

import pytest

from lab.router import wait_until
from mesh.base.names import PeerName
from tests.clusters import cluster
from tests.weave_py.router.daemon.injection import inject
from weave_py.shared.http.messages import HttpRoutes
from weave_py.shared.runtime.component import Component, Detail
from weave_py.shared.runtime.daemon import SECTION_ORDER, Daemon
from weave_py.shared.runtime.errors import StartError
from weave_py.shared.runtime.report_types import Report
from weave_py.shared.runtime.supervisor import Supervisor
from weave_py.shared.runtime.timing import TIMING


class Recorder(Component):
    """Appends each call to a shared list, and raises StartError in the step `failing`."""

    def __init__(self, name, calls, failing=""):
        self.name, self._calls, self._failing = name, calls, failing

    def _record_call(self, step):
        self._calls.append(f"{step} {self.name}")
        if step == self._failing:
            raise StartError(step)

    def open_channels(self, open_channel):
        self._record_call("channels")

    async def load(self):
        await asyncio.sleep(0)
        self._record_call("load")

    async def start(self):
        self._record_call("start")

    async def run(self):
        self._record_call("run")
        try:
            await asyncio.Event().wait()
        finally:
            self._record_call("cancelled")

    async def stop(self):
        self._record_call("stop")

    def add_routes(self, routes):
        self._record_call("control")

    def add_status_routes(self, routes):
        self._record_call("status")

    def on_peer_gone(self, name):
        self._record_call("gone")


def make_daemon(*components):
    daemon = Daemon(lambda name, gossiper: None, Supervisor(lambda: None, logging.getLogger("test")))
    daemon.add(*components)
    return daemon


class Broken(Component):
    async def stop(self):
        await asyncio.Event().wait()

    def report(self, detail):
        raise KeyError("x")

    def metrics(self):
        raise KeyError("x")


async def test_broken_component_prevents_neither_the_report_nor_the_stop(monkeypatch, caplog):
    monkeypatch.setattr("weave_py.shared.runtime.daemon.TIMING", TIMING._replace(component_stop_timeout=0.01))
    calls = []
    daemon = make_daemon(Recorder("a", calls), Broken(), Supervisor(lambda: None, logging.getLogger("test")))
    async with daemon.running():
        assert daemon.report(Detail.OVERVIEW) == {"Problems": []}
        assert len(daemon.metrics()) == 1
    assert calls[-1] == "stop a"
    assert caplog.messages == [f"the {step} of component Broken failed" for step in ("report", "metrics", "stop")]


async def test_components_load_before_any_starts_and_stop_in_reverse():
    calls = []
    async with make_daemon(Recorder("a", calls), None, Component(), Recorder("b", calls)).running():
        while "run b" not in calls:
            await asyncio.sleep(0)
    in_order = [f"{step} {name}" for step in ("channels", "load", "start", "run", "cancelled") for name in "ab"]
    assert calls == [*in_order, "stop b", "stop a"]


async def test_failed_start_stops_all_components_and_runs_none():
    calls = []
    daemon = make_daemon(Recorder("a", calls), Recorder("b", calls, failing="start"), Recorder("c", calls))
    with pytest.raises(StartError):
        async with daemon.running():
            pytest.fail("the daemon has started")
    assert calls[6:] == ["start a", "start b", "stop c", "stop b", "stop a"]


async def test_components_load_concurrently():
    barrier = asyncio.Barrier(2)

    class Loader(Component):
        async def load(self):
            await barrier.wait()

    async with asyncio.timeout(60), make_daemon(Loader(), Loader()).running():
        assert barrier.n_waiting == 0


@pytest.mark.parametrize(("read_only", "expected"), [(True, ["status a"]), (False, ["status a", "control a"])])
def test_only_control_listeners_get_control_routes(read_only, expected):
    calls = []
    make_daemon(Recorder("a", calls)).add_routes(HttpRoutes(), read_only=read_only)
    assert calls == expected


async def test_removed_peer_is_passed_to_every_component_once_all_have_started():
    class Remover(Component):
        async def load(self):
            daemon.on_peer_gone(PeerName(1))

        start = load

    calls = []
    daemon = make_daemon(Recorder("a", calls), Remover(), Recorder("b", calls))
    async with daemon.running():
        daemon.on_peer_gone(PeerName(2))
        assert calls[4:] == ["start a", "start b", *["gone a", "gone b"] * 3]


def test_report_has_the_declared_order_and_new_sections_last():
    class Sections(Component):
        def report(self, detail):
            return dict.fromkeys(("New", *reversed(SECTION_ORDER)))

    assert list(make_daemon(Sections()).report(Detail.FULL)) == [*Report.__annotations__, "New"]


GREETINGS = """
from weave_py.shared.runtime.component import Component
from weave_py.shared.runtime.daemon import Daemon
from weave_py.shared.runtime.timing import TIMING
from weave_py.shared.http.messages import Response
from weave_py.shared.runtime.metrics import counter

class Greetings(Component):
    def __init__(self):
        self.received = []

    def open_channels(self, open_channel):
        self.channel = open_channel("greetings", self)

    def on_broadcast(self, source, message):
        self.received.append(message.decode())
        return message

    def gossip(self):
        return None

    def add_routes(self, routes):
        async def greet(request):
            self.channel.broadcast(request.body)
            return Response()

        routes.add("POST", "/greet", greet)

    def report(self, detail):
        return {"Greetings": self.received}

    def metrics(self):
        yield counter("weave_greetings", "Greetings received.", len(self.received))

import sys, types
from weave_py.shared import features
from weave_py.router.daemon.core import CREATE_COMPONENTS

def create_components(core):
    yield Greetings()

create_components.__module__ = "weave_py.greetings.component"
sys.modules[create_components.__module__] = types.SimpleNamespace()
features.FEATURES += (features.Feature("greetings", ("component",)),)
CREATE_COMPONENTS.register(create_components)
"""


@pytest.mark.release
def test_added_component_gets_a_channel_a_route_a_report_section_and_a_metric(tmp_path: Path) -> None:
    build = inject(tmp_path, GREETINGS)
    with cluster() as routers:
        sender, receiver = routers.start(1, [], build=build), routers.start(2, [1], build=build)
        routers.await_routes()
        sender.post("/greet", "hello")
        wait_until("the greeting arrives", lambda: receiver.report()["Greetings"] == ["hello"], 30)
        assert (sender.metric("weave_greetings_total"), receiver.metric("weave_greetings_total")) == (0, 1)


# The last feature starts slowly, and gets a greeting on every new connection.
SLOW_START = """
import asyncio

async def start(self):
    await asyncio.sleep(3)
    self.received.append("started")

Greetings.start = start
Greetings.gossip = lambda self: b"hello"
Greetings.on_gossip = lambda self, message: self.received.append(message.decode())
"""


@pytest.mark.release
def test_gossip_reaches_no_component_before_its_start(tmp_path: Path) -> None:
    build = inject(tmp_path, GREETINGS + SLOW_START)
    with cluster() as routers:
        routers.start(1, [], build=build)
        receiver = routers.start(2, [1], build=build)
        wait_until("the greeting arrives", lambda: "hello" in receiver.report()["Greetings"], 60)
        assert receiver.report()["Greetings"][0] == "started"
