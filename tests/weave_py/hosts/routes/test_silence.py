"""Which gateways a client finds silent, in simulated meshes with the product's choice of data paths."""

from unittest import mock

import pytest

from mesh.base.names import PeerName
from tests.mesh.hosts import mac_of
from tests.mesh.overlay.sites import Sites
from weave_py.hosts.routes.silence import GatewayWatch

GATEWAY, STANDBY, CLIENT = PeerName(1), PeerName(2), PeerName(3)
GATEWAYS = GATEWAY, STANDBY


class Client:
    """A host that has been idle for long. Without UDP, one link over TCP carries its frames to both gateways."""

    def __init__(self, has_udp):
        self.sites = Sites(3)
        self.sites.clock.run(5)
        if not has_udp:
            self.sites.block_udp([CLIENT], GATEWAYS)
        assert self.sites.await_frames(10)
        self.sites.clock.run(30)
        assert self.sites.list_tcp_links() == (set() if has_udp else {(GATEWAY, CLIENT)})
        self.host = self.sites.nodes[CLIENT]
        self.watch = GatewayWatch(self.host.router, self.sites.clock, (), 0.0, lambda: None)

    def run(self, seconds, *, sends):
        """Poll as the router does, and return the silent gateways at the end."""
        for _ in range(round(seconds * 2)):
            if sends:
                self.host.frames.on_mac_learned(mac_of(GATEWAY), GATEWAY)
                self.host.frames.on_captured(mac_of(GATEWAY) + mac_of(CLIENT) + bytes(48))
            self.sites.clock.run(0.5)
            silent = self.watch.list_silent(GATEWAYS, GATEWAYS)
        return silent


@pytest.mark.parametrize("has_udp", [True, False], ids=["UDP", "TCP"])
def test_gateway_in_use_that_loses_power_is_the_only_silent_one_within_three_seconds(has_udp):
    client = Client(has_udp)
    assert not client.run(15, sends=True)
    lost = {pair for other in (STANDBY, CLIENT) for pair in ((GATEWAY, other), (other, GATEWAY))}
    client.sites.udp_drops |= lost
    client.sites.tcp_drops |= lost
    assert client.run(3, sends=True) == {GATEWAY}


def test_standby_is_probed_only_while_frames_flow_over_tcp_and_shortly_after():
    client = Client(has_udp=False)
    failover = client.host.router.failover
    with mock.patch.object(failover, "request_echo", wraps=failover.request_echo) as request_echo:
        for seconds, sends, is_probed in (15, False, False), (2, True, True), (15, False, True), (15, False, False):
            request_echo.reset_mock()
            client.run(seconds, sends=sends)
            assert (mock.call(mock.ANY, STANDBY) in request_echo.call_args_list) == is_probed


def test_gateway_that_has_just_restarted_gets_time_to_answer():
    client = Client(has_udp=True)
    assert not client.run(15, sends=True)
    lost = {pair for other in (STANDBY, CLIENT) for pair in ((GATEWAY, other), (other, GATEWAY))}
    client.sites.udp_drops |= lost
    client.sites.tcp_drops |= lost
    with mock.patch.object(type(client.host.router.states), "is_restarting", return_value=True):
        assert not client.run(3, sends=True)
    assert not client.run(0.5, sends=True)
    assert client.run(1, sends=True) == {GATEWAY}
