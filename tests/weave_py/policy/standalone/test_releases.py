"""The rounds in which the conntrack entries of released addresses are deleted."""

import asyncio
import itertools
import logging
from collections.abc import AsyncIterator, Callable
from socket import IPPROTO_TCP, IPPROTO_UDP
from unittest.mock import Mock

import pytest

from tests.weave_py.shared.kube_api.members import until
from weave_py.policy.kernel import flows
from weave_py.policy.model.cluster import Model
from weave_py.policy.model.objects import Pod
from weave_py.policy.standalone import releases

_ADDRESS, _FIRST, _OTHER = (bytes((10, 244, 1, number)) for number in (3, 4, 5))


class Table:
    """A conntrack table in which every address has one entry of TCP and one of UDP."""

    def __init__(self) -> None:
        self.model = Model()
        self.released = releases.ReleasedAddresses(self.model, Mock(), logging.getLogger(__name__))
        self.listings: list[set[bytes]] = []
        self.deletions: list[set[int]] = []
        self.during_listing: list[Callable[[], None]] = []
        self._loop = asyncio.get_running_loop()

    def list_flows(self, addresses: set[bytes]) -> list[flows.TrackedFlow]:
        self.listings.append(addresses)
        if self.during_listing:
            asyncio.run_coroutine_threadsafe(self._interrupt_listing(), self._loop).result()
        found = (flows.Flow(bytes(4), one, number, 80) for one in addresses for number in (IPPROTO_TCP, IPPROTO_UDP))
        return [flows.TrackedFlow(flow, Mock()) for flow in found]

    async def _interrupt_listing(self) -> None:
        self.during_listing.pop()()

    def delete_entries(self, stale: list[flows.TrackedFlow]) -> None:
        self.deletions.append({one.flow.protocol for one in stale})

    def start_pod(self) -> None:
        self.model.put_pod(Pod(("shop", "new"), "1", "", {}, (_ADDRESS,), "n2", False, False, ()))
        self.released.track_pods([("shop", "new")])


@pytest.fixture
async def table(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Table]:
    made = Table()
    monkeypatch.setattr(flows, "list_tracked_flows", made.list_flows)
    monkeypatch.setattr(flows, "delete_entries", made.delete_entries)
    monkeypatch.setattr(releases, "_MIN_INTERVAL_S", 3600)
    task = asyncio.create_task(made.released.run())
    yield made
    task.cancel()


async def test_pod_that_is_closed_again_during_its_listing_waits_for_another(table: Table) -> None:
    table.start_pod()
    table.during_listing.append(lambda: table.released.purge([_ADDRESS]))
    table.released.purge([_ADDRESS])
    await until(lambda: not table.released.pending)
    assert table.deletions == [{IPPROTO_TCP, IPPROTO_UDP}] * 2


async def test_address_that_is_released_during_a_costly_round_gets_the_next_without_delay(
    table: Table, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(releases, "_MIN_INTERVAL_S", 0)
    # The clock stands still, so any pause would last for ever.
    monkeypatch.setattr(releases, "time", Mock(monotonic=lambda: 0.0, process_time=itertools.count().__next__))
    table.during_listing.append(lambda: table.released.add([_ADDRESS]))
    table.released.add([_ADDRESS])
    await until(lambda: table.deletions == [{IPPROTO_TCP, IPPROTO_UDP}] * 2)


@pytest.mark.parametrize("is_closed", [False, True])
async def test_new_pod_has_only_its_own_address_listed_during_a_pause(table: Table, is_closed: bool) -> None:
    table.released.add([_FIRST])
    await until(lambda: bool(table.deletions))
    table.released.add([_ADDRESS, _OTHER])
    table.released.purge([_ADDRESS]) if is_closed else table.start_pod()
    await until(lambda: len(table.deletions) == 2)
    assert table.listings == [{_FIRST}, {_ADDRESS}]


async def test_pod_that_starts_during_a_slow_round_keeps_its_connections(table: Table) -> None:
    table.during_listing.append(table.start_pod)
    table.released.add([_ADDRESS])
    await until(lambda: bool(table.deletions))
    assert table.deletions == [{IPPROTO_UDP}]
