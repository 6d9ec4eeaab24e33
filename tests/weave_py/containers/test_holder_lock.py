"""The router changes a container's leases only while no command does."""

import os

import pytest

from tests.weave_py.docker.driver import LOG, plugin
from tests.weave_py.docker.engine import FakeFlags
from weave_py.cni.errors import CniError
from weave_py.cni.locks import ContainerLocks
from weave_py.containers import holder_lock
from weave_py.containers.holder_lock import lock_holder
from weave_py.docker.attacher import Attacher
from weave_py.docker.engine import Engine
from weave_py.docker.errors import AddressUnavailableError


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
        attacher = Attacher(ipam, FakeFlags(), "weave", LOG, attach_all=True)
        with lock_holder("web"), pytest.raises(AddressUnavailableError, match="still running"):
            await attacher.attach_container(Engine(str(tmp_path / "none")), {"Id": "web", "State": {"Pid": 1 << 30}})
        assert not ipam.owned()
