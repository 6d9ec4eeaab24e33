"""Which ports a notification or a periodic review examines."""

from unittest.mock import create_autospec

import pytest

from fastdp.offload import Offload
from lab.differential.kernel import set_xdp
from lab.net import run
from linux.netlink.rtnetlink.events import parse_ifindex, watch_peer_interfaces
from linux.netlink.traffic_control import TrafficControl
from tests.namespaces import namespace, within
from weave_py.router.bridge.host_model import subscribe_to_host
from weave_py.router.flow_cache.port_programs import PortPrograms

CHANGES = {
    "the container has an XDP program": lambda name: set_xdp(name, "generic", True),
    "its MTU 1300 is below the bridge's": lambda name: run("ip", "-n", name, "link", "set", "ethwe", "mtu", "1300"),
}


@pytest.mark.parametrize("obstacle", CHANGES, ids=["XDP", "MTU"])
def test_notification_from_a_container_excludes_its_port(obstacle):
    with namespace() as host, namespace() as container:
        run("ip", "-n", host, "link", "add", "weave", "up", "type", "bridge")
        run("ip", "-n", host, *f"link add port up master weave type veth peer ethwe netns {container}".split())
        run("ip", "-n", container, "link", "set", "ethwe", "up")
        programs = PortPrograms("weave", create_autospec(Offload, instance=True))
        with within(host, watch_peer_interfaces) as peers:
            within(host, programs.reconcile)
            assert list(programs.ports.values()) == [("port", "")]
            CHANGES[obstacle](container)
            assert programs.record_peer_changes(peers.read_notifications())
            within(host, programs.reconcile)
        assert list(programs.ports.values()) == [("port", obstacle)]


@pytest.mark.parametrize("size", [8, 40])
def test_new_port_and_review_cost_the_same_among_many_ports(size, monkeypatch):
    with namespace() as host, namespace() as container:

        def add_ports(numbers):
            lines = (f"link add port{n} up master weave type veth peer eth{n} netns {container}" for n in numbers)
            run("ip", "-n", host, "-batch", "-", stdin="\n".join(lines))

        run("ip", "-n", host, "link", "add", "weave", "address", "02:00:00:00:00:01", "type", "bridge")
        add_ports(range(size))
        offload = create_autospec(Offload, instance=True)
        programs = PortPrograms("weave", offload)
        within(host, programs.reconcile)
        offload.reset_mock()
        monkeypatch.delattr(TrafficControl, "list_qdiscs")
        for reviews in range(1, size // 4 + 1):
            within(host, lambda: programs.reconcile(review=True))
            assert offload.attach_port.call_count == 4 * reviews
        assert {call.args[0] for call in offload.attach_port.call_args_list} == programs.ports.keys()
        with within(host, subscribe_to_host) as events:
            add_ports([size])
            programs.record_changes(
                event for event in events.read_notifications() if parse_ifindex(event) not in programs.ports
            )
        within(host, programs.reconcile)
        assert offload.attach_port.call_count == size + 1 and not offload.invalidate_flows.called
        assert not any(call.args[0] for call in offload.revoke_flows.call_args_list)
