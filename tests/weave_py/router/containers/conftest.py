"""Simulated hosts, without and with Kubernetes."""

import pytest

from tests.weave_py.router.containers.simulated_host import simulated_host


@pytest.fixture
async def host(tmp_path):
    async with simulated_host(tmp_path) as made:
        yield made


@pytest.fixture
async def node(tmp_path):
    async with simulated_host(tmp_path, is_node=True) as made:
        yield made
