"""A change inside a container ends caching at its notification, without the periodic review of all ports."""

from unittest.mock import create_autospec

import pytest

from fastdp.offload import Offload
from lab.differential.kernel import set_xdp
from linux.netlink.rtnetlink.events import watch_peer_interfaces
from tests.namespaces import namespace, run, within
from weave_py.flow_cache.port_programs import PortPrograms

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
