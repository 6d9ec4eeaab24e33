"""Which MTU a host without `--mtu` has at its start, and after its first contacts."""

import asyncio
import contextlib
from unittest.mock import Mock

import pytest

from mesh.base.errors import RenegotiationError
from weave_py.router.bridge.ports.mtu import UnderlayLink
from weave_py.router.links import mesh_mtu
from weave_py.router.links.mesh_mtu import ALONE, SINCE_FEATURE, MeshMtu, choose_default_mtu, is_jumbo_by_default
from weave_py.shared.config.settings import Settings
from weave_py.shared.store.store import Store, StoredMtu

JUMBO = 8898
WEAVE_NET = {"Overlays": "fastdp sleeve"}


def announce(mtu, since=None):
    return WEAVE_NET | {"BridgeMTU": str(mtu)} | ({SINCE_FEATURE: str(since)} if since else {})


@pytest.fixture
def store(tmp_path, monkeypatch):
    monkeypatch.setattr(mesh_mtu, "get_link", lambda name: None)
    monkeypatch.setattr(mesh_mtu, "find_underlays", lambda peers: [UnderlayLink(9000, False)])
    monkeypatch.setattr(mesh_mtu, "find_peer_underlays", lambda peers: mesh_mtu.find_underlays(peers))
    monkeypatch.setattr(mesh_mtu, "set_bridge_mtu", Mock())
    with contextlib.closing(Store(f"{tmp_path}/")) as opened:
        yield opened


def meet(store, *contacts, previous_mtu=None):
    """Return the stored MTU after these handshakes, or heartbeats of these sizes."""
    host = Mock(mtu=choose_default_mtu(Settings([]), store, Mock()), previous_mtu=previous_mtu)
    component = MeshMtu(Mock(all_connections=list), Mock(), Mock(), Settings([]), host, store, Mock())
    for contact in contacts:
        with contextlib.suppress(RenegotiationError):
            if isinstance(contact, int):
                component.on_unannounced_mtu(contact)
            else:
                component.check_peer(contact, "192.0.2.1")
    asyncio.run(component.stop())
    return store.mesh_mtu().mtu


@pytest.mark.parametrize(
    ("contacts", "mtu"),
    [
        ([announce(1370, ALONE)], 1370),
        ([announce(9500, ALONE)], JUMBO),
        ([announce(JUMBO, ALONE), announce(1370, ALONE)], JUMBO),
        ([announce(JUMBO, ALONE), announce(1376)], 1376),
        ([announce(9500, 5000), announce(1376, 6000)], 9500),
        ([announce(9500), announce(1376)], 9500),
        ([announce(1400, "-1"), announce(1376)], 1400),
        ([announce(65521)], JUMBO),
        ([WEAVE_NET], 1376),
        ([WEAVE_NET, 8916, WEAVE_NET], 8916),
    ],
)
def test_oldest_mesh_wins_and_founders_take_the_smaller_mtu(store, contacts, mtu):
    assert meet(store, *contacts) == mtu


def test_settled_mesh_ignores_an_earlier_release(store, monkeypatch):
    monkeypatch.setattr(mesh_mtu, "SETTLING_S", 0.0)
    assert meet(store, announce(JUMBO, ALONE), announce(1376), 1376) == JUMBO


@pytest.mark.parametrize(("peers", "stored"), [(["10.0.0.2"], StoredMtu(1376, False)), ([], StoredMtu(JUMBO, True))])
def test_state_of_an_earlier_release_keeps_1376_unlike_that_of_a_failed_start(store, peers, stored):
    store.is_new = False
    store.set_direct_peers(peers)
    assert choose_default_mtu(Settings([]), store, Mock()) == stored.mtu and store.mesh_mtu() == stored


@pytest.mark.parametrize("value", ["auto", "1400"])
def test_removing_the_flag_restores_the_stored_mtu(store, value):
    chosen = [choose_default_mtu(Settings(flags), store, Mock()) for flags in ([], ["--mtu", value], [])]
    assert chosen[::2] == [JUMBO, JUMBO]


@pytest.mark.parametrize(("bridge", "mtu"), [(8000, 8000), (1350, 1350), (1500, 1376), (65521, 1376)])
def test_host_that_has_lost_its_state_starts_from_its_bridge(store, monkeypatch, bridge, mtu):
    monkeypatch.setattr(mesh_mtu, "get_link", lambda name: Mock(mtu=bridge))
    assert choose_default_mtu(Settings([]), store, Mock()) == mtu and store.mesh_mtu().is_alone


@pytest.mark.parametrize(
    ("underlay", "bridge", "mtu"), [(1420, None, 1370), (1420, 1376, 1370), (9000, None, JUMBO), (9000, 1376, 1376)]
)
def test_founder_measures_the_interface_towards_its_first_peer(store, monkeypatch, underlay, bridge, mtu):
    monkeypatch.setattr(mesh_mtu, "find_underlays", lambda peers: [UnderlayLink(underlay if peers else 1500, False)])
    assert meet(store, announce(1376, ALONE), announce(JUMBO, ALONE), previous_mtu=bridge) == mtu


@pytest.mark.parametrize(
    ("flags", "mtu"), [([], 1376), ([], 65521), (["--mtu", "auto"], 8950), (["--mtu", "8000"], 8000)]
)
def test_mss_is_not_clamped_without_jumbo_frames_or_with_an_explicit_mtu(flags, mtu):
    assert not is_jumbo_by_default(Settings(flags), mtu)
