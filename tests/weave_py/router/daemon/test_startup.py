"""A start with another address range backs up the state and discards the ring."""

import logging
from ipaddress import IPv4Interface
from pathlib import Path

import pytest

from mesh.base.names import PeerName
from tests.namespaces import namespace, within
from tests.weave_py.router.bridge.views import addresses
from tests.weave_py.shared.store.changes import store_exposure
from weave_py.router.bridge.device import ensure_bridge
from weave_py.router.bridge.expose import add_address
from weave_py.router.daemon.range_change import discard_previous_range
from weave_py.shared.config.settings import Settings
from weave_py.shared.ipam import wire
from weave_py.shared.ipam.ranges import Subnet
from weave_py.shared.ipam.ring import Ring
from weave_py.shared.store.schema import OwnedCidrs
from weave_py.shared.store.store import Store

US = PeerName(1)
LOG = logging.getLogger("begin")


def start_with_range(store: Store, universe: str) -> None:
    discard_previous_range(Settings(["--ipalloc-range", universe], {}), store, LOG)


def test_changed_range_leaves_a_backup_of_the_state(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    store = Store(f"{tmp_path}/weave")
    ring = wire.encode_ring(Ring(Subnet.parse("10.32.0.0/12")).seeded([US]), US)
    store.set_peer_name(US)
    store.commit_addresses(ring, {"c": OwnedCidrs(True, ("10.32.0.1/12",))})
    store.set_direct_peers(["10.0.0.2"])

    start_with_range(store, "10.32.0.0/12")
    assert (store.ring(), list(store.owned()), caplog.messages) == (ring, ["c"], [])

    start_with_range(store, "10.64.0.0/16")
    copy = f"{tmp_path}/weavedata.sqlite.10.32.0.0-12"
    assert caplog.messages == [
        f"Deleting persisted data for IPAM range 10.32.0.0/12; our range is 10.64.0.0/16; a copy of the state is {copy}"
    ]
    assert (store.peer_name(), store.ring(), store.owned(), store.direct_peers()) == (US, None, {}, ["10.0.0.2"])

    start_with_range(store, "10.128.0.0/16")
    assert len(caplog.messages) == 1, "there is nothing to discard"
    store.close()
    Path(copy).rename(tmp_path / "againdata.sqlite")
    store = Store(f"{tmp_path}/again")
    assert (store.ring(), list(store.owned())) == (ring, ["c"])
    store.close()


def test_changed_range_removes_old_addresses_from_the_bridge(tmp_path: Path) -> None:
    with namespace() as host:
        within(host, lambda: ensure_bridge("weave", "02:00:00:00:00:01", 1400))
        for address in ("10.32.0.1/12", "192.168.200.1/24"):
            within(host, lambda address=address: add_address("weave", IPv4Interface(address)))  # type: ignore[misc]
        store = Store(f"{tmp_path}/weave")
        store.commit_addresses(wire.encode_ring(Ring(Subnet.parse("10.32.0.0/12")).seeded([US]), US), {})
        store_exposure(store, "10.32.0.1/12", True)
        store_exposure(store, "192.168.200.1/24", True)
        within(host, lambda: start_with_range(store, "10.64.0.0/16"))
        assert [row.cidr for row in store.exposed()] == ["192.168.200.1/24"]
        assert addresses(host, "weave") == {"192.168.200.1/24"}
        store.close()


def test_a_ring_that_cannot_be_read_is_not_discarded(tmp_path: Path) -> None:
    store = Store(f"{tmp_path}/weave")
    store.commit_addresses(b"ring", {})
    start_with_range(store, "10.64.0.0/16")
    assert store.ring() == b"ring"
    store.close()
