"""The fixture that the tests of the eBPF programs share."""

import pytest

from tests.fastdp.hosts import open_lab


@pytest.fixture
def lab():
    with open_lab() as hosts:
        yield hosts
