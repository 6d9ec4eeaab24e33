"""Tests with a real Docker engine need its programs."""

import pytest

from tests.weave_py.hosts.docker.docker_host import COMPOSE, missing


@pytest.fixture
def real_engine():
    """Downloads missing programs, if that can be done."""
    if missing():
        pytest.skip(missing())


@pytest.fixture
def real_compose(real_engine):
    """`DockerHost.compose` needs Compose 2."""
    if not COMPOSE.exists():
        pytest.skip("Compose 2 is missing: script/bootstrap --all, with micromamba or on Debian 13 or Ubuntu")
