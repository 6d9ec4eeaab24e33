"""Which addresses can be the candidates of a peer."""

import pytest

from mesh.base.config import LIMITS
from mesh.nat.destinations import UnverifiedDestinations
from tests.mesh.sim import Network


@pytest.mark.parametrize(
    ("host", "eligible"),
    [("64:ff9b::c633:6402", True), ("240.0.0.1", True), ("255.255.255.255", False), ("127.0.0.1", False)],
)
def test_nat64_and_class_e_addresses_are_candidates_unlike_broadcast_and_loopback(host, eligible):
    router = Network(1).add(1).router
    assert UnverifiedDestinations(router.config, router.underlay, LIMITS).is_eligible((host, 6783)) is eligible
