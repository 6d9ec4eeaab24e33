"""For whose address an ADD waits."""

import asyncio
from ipaddress import IPv4Address
from unittest.mock import AsyncMock, Mock

import pytest

from weave_py.cni.addressing import _await_release

CONTAINER = "a" * 64


@pytest.mark.parametrize(("holder", "expires"), [(CONTAINER, True), (f"ipam:{CONTAINER}", False), ("reserved", False)])
def test_add_waits_only_for_a_lease_that_can_expire(holder: str, expires: bool) -> None:
    is_vacant = AsyncMock(return_value=False)
    asyncio.run(_await_release(Mock(find_holder=lambda address: holder), "new", IPv4Address("10.32.0.9"), is_vacant))
    assert is_vacant.called == expires
