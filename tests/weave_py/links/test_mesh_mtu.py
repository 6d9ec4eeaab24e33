"""Which MTU a host without `--mtu` has at its start, and after its first contacts."""

import contextlib
from unittest.mock import Mock

import pytest

from mesh.base.interfaces import OverlayError
from weave_py.bridge.ports.mtu import UnderlayLink
from weave_py.config.settings import Settings
from weave_py.links import mesh_mtu
from weave_py.links.mesh_mtu import ALONE, SINCE_FEATURE, MeshMtu, choose_default_mtu
from weave_py.store.store import Store, StoredMtu

JUMBO = 8905
WEAVE_NET = {"Overlays": "fastdp sleeve"}


def announce(mtu, since=None):
    return WEAVE_NET | {"BridgeMTU": str(mtu)} | ({SINCE_FEATURE: str(since)} if since else {})


@pytest.fixture
def store(tmp_path, monkeypatch):
    monkeypatch.setattr(mesh_mtu, "get_link", lambda name: None)
    monkeypatch.setattr(mesh_mtu, "find_underlays", lambda peers: [UnderlayLink(9000, False)])
    with contextlib.closing(Store(f"{tmp_path}/")) as opened:
        yield opened


def meet(store, *contacts):
    """Return the stored MTU after these handshakes, or heartbeats of these sizes."""
    host = Mock(mtu=choose_default_mtu(Settings([]), store, Mock()))
    component = MeshMtu(Mock(all_connections=list), Mock(), Settings([]), host, store, Mock())
    for contact in contacts:
        with contextlib.suppress(OverlayError):
            (component.on_unannounced_mtu if isinstance(contact, int) else component.check_peer)(contact)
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
def test_removing_the_flag_gives_1376(store, value):
    chosen = [choose_default_mtu(Settings(flags), store, Mock()) for flags in ([], ["--mtu", value], [])]
    assert chosen[::2] == [JUMBO, 1376]
