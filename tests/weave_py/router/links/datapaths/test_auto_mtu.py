"""The MTU that `--mtu auto` and a new mesh choose."""

import pytest

from weave_py.router.bridge.ports.mtu import UnderlayLink
from weave_py.router.links.datapaths.setup import choose_mtu, choose_new_mesh_mtu


@pytest.mark.parametrize(
    ("underlay", "v6", "esp", "chosen"),
    [
        (1500, False, False, 1376),
        (1500, True, True, 1376),
        (1420, False, False, 1370),
        (1420, True, False, 1350),
        (1420, False, True, 1333),
        (1280, False, False, 1280),
        (9000, False, False, 8950),
        (9000, True, True, 8893),
    ],
)
def test_auto_mtu_fits_the_underlay_and_keeps_ipv6(underlay: int, v6: bool, esp: bool, chosen: int) -> None:
    assert choose_mtu([UnderlayLink(underlay, v6)], esp=esp) == chosen
    assert choose_mtu([UnderlayLink(9500, False), UnderlayLink(underlay, v6)], esp=esp) == chosen


def test_auto_mtu_without_an_underlay_is_the_default() -> None:
    assert choose_mtu([], esp=False) == 1376


@pytest.mark.parametrize(
    ("underlay", "plain", "encrypted"),
    [(1500, 1376, 1376), (1450, 1376, 1348), (1420, 1370, 1318), (1280, 1280, 1280), (9000, 8898, 8898)],
)
def test_new_mesh_leaves_room_for_esp_in_udp(underlay: int, plain: int, encrypted: int) -> None:
    chosen = [choose_new_mesh_mtu([UnderlayLink(underlay, False)], esp=esp) for esp in (False, True)]
    assert chosen == [plain, encrypted]
