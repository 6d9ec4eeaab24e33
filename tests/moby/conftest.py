"""Tests with a real Docker engine need its programs."""

import pytest

from tests.moby.docker_host import missing


@pytest.fixture
def real_engine():
    """Downloads missing programs, if that can be done."""
    if missing():
        pytest.skip(missing())
