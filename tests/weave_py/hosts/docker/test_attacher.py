"""Attaching marked containers, with stand-ins for the engine and the kernel."""

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor
from ipaddress import IPv4Address
from unittest.mock import Mock

from tests.weave_py.hosts.docker.driver import LOG, plugin
from tests.weave_py.hosts.docker.stand_in import identifier, stand_in, until
from tests.weave_py.router.containers.simulated_host import create_table
from weave_py.hosts.docker.attacher import Attacher
from weave_py.hosts.docker.engine import Engine
from weave_py.hosts.docker.requested_cidrs import LABEL
from weave_py.hosts.docker.static_addresses import StaticAddresses
from weave_py.router.bridge.ports.attach import Attachment

ATTACHED = Attachment("port", "ethwe", "", 1376, (), (), True)


def marked(number, value="", image="plain"):
    return {"Id": identifier(number), "Image": image, "State": {"Pid": number}, "Config": {"Labels": {LABEL: value}}}


async def test_refused_mark_gets_no_address_and_one_line(tmp_path, caplog):
    many = " ".join(f"10.32.{number // 250}.{1 + number % 250}/12" for number in range(1000))
    async with stand_in(tmp_path) as engine, plugin() as (_, ipam):
        engine.images["marking"] = {"Config": {"Labels": {LABEL: "10.32.0.77/12"}}}
        attacher = Attacher(ipam, create_table(ipam), "weave", LOG, connect=lambda *arguments, bridge: ATTACHED)
        for container in (marked(1, "10.32.0.77/12", "marking"), marked(2, many), marked(3, "", "removed")) * 2:
            assert await attacher.attach_container(Engine(engine.path), container) == ()
        assert not ipam.owned()
    assert [caplog.text.count(text) for text in ("the same value", "at most 32", "no such object")] == [1, 1, 1]


async def test_marked_container_does_not_get_the_static_address_of_a_stopped_one(tmp_path):
    async with stand_in(tmp_path) as engine, plugin() as (_, ipam):
        engine.images["plain"] = {"Config": {}}
        first, static = IPv4Address("10.32.0.1"), StaticAddresses(None, LOG)
        await static.add(first)
        attacher = Attacher(
            ipam, create_table(ipam), "weave", LOG, connect=lambda *_, bridge: ATTACHED, list_avoided=static.list_ranges
        )
        assert await attacher.attach_container(Engine(engine.path), marked(1)) == (str(first + 1),)


async def test_blocked_attach_delays_neither_other_attaches_nor_the_plugin(tmp_path):
    blocked, released = threading.Event(), threading.Event()

    def connect(pid, addresses, bridge):
        if pid == "1":
            blocked.set()
            released.wait()
        return ATTACHED

    asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(1))
    async with stand_in(tmp_path) as engine, plugin() as (made, ipam):
        attacher = Attacher(ipam, create_table(ipam), "weave", LOG, connect=connect)
        first = asyncio.ensure_future(attacher.attach_container(Engine(engine.path), marked(1)))
        try:
            await until(blocked.is_set)
            async with asyncio.timeout(30):
                assert await attacher.attach_container(Engine(engine.path), marked(2)) == ("10.32.0.2",)
                assert (await made.handle_call("NetworkDriver.DeleteEndpoint", b"{}"))[0] == 200
        finally:
            released.set()
        assert await first == ("10.32.0.1",)


async def test_request_is_served_once_for_each_start_of_the_container(tmp_path):
    interface = set()

    def connect(pid, addresses, bridge):
        interface.update(map(str, addresses))
        return ATTACHED

    async with stand_in(tmp_path) as engine, plugin() as (_, ipam):
        table = create_table(ipam)

        async def attach(container):
            attacher = Attacher(ipam, table, "weave", LOG, connect=connect, read_addresses=lambda pid: list(interface))
            return await attacher.attach_container(Engine(engine.path), container)

        # No process has this number.
        container = marked(1 << 30, "net:default 10.32.0.9/12")
        assert await attach(container) == ("10.32.0.1", "10.32.0.9")
        interface.remove("10.32.0.1/12")
        assert await attach(container) == ("10.32.0.9",)
        interface.clear()
        interface.add("10.32.0.9/24")
        assert (await attach(container), interface) == (("10.32.0.9",), {"10.32.0.9/24"})
        interface.clear()
        assert (await attach(container), interface) == ((), set())
        container["State"]["StartedAt"] = "later"
        assert await attach(container) == ("10.32.0.1", "10.32.0.9")


async def test_detach_during_a_repeated_request_is_not_undone(tmp_path):
    readings, connect = [["10.32.0.1/12"], []], Mock(return_value=ATTACHED)
    async with stand_in(tmp_path) as engine, plugin() as (_, ipam):
        attacher = Attacher(
            ipam, create_table(ipam), "weave", LOG, connect=connect, read_addresses=lambda pid: readings.pop(0)
        )
        assert [await attacher.attach_container(Engine(engine.path), marked(1)) for _ in range(2)] == [
            ("10.32.0.1",),
            (),
        ]
        assert (connect.call_count, ipam.owned()) == (1, {})
