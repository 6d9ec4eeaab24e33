"""The limits of a network's MTU and of a container's name, and the IDs of other drivers' pools."""

import pytest

from weave_py.docker.errors import PluginError
from weave_py.docker.names import _is_valid
from weave_py.docker.options import MTU, parse_options
from weave_py.docker.pools import parse_pool


@pytest.mark.parametrize(
    ("mtu", "bridge_mtu", "accepted"),
    [(0, 1376, True), (67, 1376, False), (68, 1376, True), (1376, 1376, True), (1377, 1376, False), (9000, 0, True)],
)
def test_mtu_is_the_default_or_between_the_minimum_and_that_of_the_mesh(mtu, bridge_mtu, accepted: bool) -> None:
    _, problems = parse_options({MTU: str(mtu)}, bridge_mtu)
    assert (not problems) == accepted


def test_name_of_254_bytes_with_labels_of_63_is_the_longest_valid_one() -> None:
    longest = ("a" * 63 + ".") * 3 + "b" * 61 + "."
    assert [_is_valid(name) for name in (longest, f"{longest[:-1]}b.", "a" * 64 + ".")] == [True, False, False]


def test_pool_id_of_another_driver_is_refused() -> None:
    with pytest.raises(PluginError, match="Unrecognized pool ID"):
        parse_pool("other-10.32.0.0/12-10.32.0.0/12", "10.32.0.0/12")
