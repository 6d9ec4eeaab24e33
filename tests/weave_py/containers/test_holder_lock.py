"""The router changes a container's leases only while no command does."""

import asyncio
import os
from unittest.mock import Mock

import pytest

from linux.errors import HostError
from tests.weave_py.docker.driver import LOG, plugin
from tests.weave_py.docker.engine import FakeFlags
from tests.weave_py.docker.stand_in import stand_in, until
from weave_py.cni.errors import CniError
from weave_py.cni.locks import ContainerLocks
from weave_py.containers import holder_lock
from weave_py.containers.holder_lock import lock_holder
from weave_py.docker.attacher import Attacher
from weave_py.docker.engine import Engine
from weave_py.docker.errors import AddressUnavailableError
from weave_py.ipam.interfaces import Cidr


@pytest.fixture(autouse=True)
def private_locks(tmp_path, monkeypatch):
    monkeypatch.setattr(holder_lock, "_LOCK_DIRECTORY", tmp_path)
    monkeypatch.setattr(holder_lock, "_ROUTER_TIMEOUT_S", 0.04)


async def test_cni_call_and_command_exclude_each_other(tmp_path):
    locks = ContainerLocks()
    with lock_holder("web"), pytest.raises(CniError, match="still running"):
        async with locks.hold("web"):
            pass
    async with locks.hold("web"):
        with pytest.raises(BlockingIOError), lock_holder("web", wait=False):
            pass
    assert not os.listdir(tmp_path)


async def test_router_does_not_attach_a_container_during_a_command(tmp_path):
    async with plugin() as (_, ipam):
        attacher = Attacher(ipam, FakeFlags(), "weave", LOG, attach_all=True, connect=(connect := Mock()))
        with lock_holder("web"), pytest.raises(AddressUnavailableError, match="still running"):
            await attacher.attach_container(Engine(str(tmp_path / "none")), {"Id": "web", "State": {"Pid": 1 << 30}})
        connect.assert_not_called()


async def test_command_runs_while_the_router_waits_for_an_address_and_keeps_its_leases(tmp_path):
    config = {"Env": ["WEAVE_CIDR=10.32.0.8/12 net:10.40.0.0/30"]}
    container = {"Id": "web", "Image": "plain", "State": {"Pid": 1 << 30}, "Config": config}
    attached, connect = ["10.32.0.8/12", "10.32.0.9/12"], Mock(side_effect=HostError("refused"))
    async with stand_in(tmp_path) as engine, plugin() as (_, ipam):
        for holder in ("one", "two"):
            await ipam.allocate(holder, ipam.parse_subnet("10.40.0.0/30"))
        attacher = Attacher(ipam, FakeFlags(), "weave", LOG, connect=connect, read_addresses=lambda pid: attached)
        attaching = asyncio.ensure_future(attacher.attach_container(Engine(engine.path), container))
        await until(lambda: ipam.has_pending_allocations)
        with lock_holder("web", wait=False):
            for cidr in attached:
                await ipam.claim("web", Cidr.parse(cidr), is_container=True)
        await ipam.delete("one")
        assert await attaching == ()
        assert list(map(str, ipam.owned()["web"].cidrs)) == attached
