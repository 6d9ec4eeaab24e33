"""A reset that was interrupted can be repeated."""

import pytest

from linux.errors import HostError
from linux.netlink.links import list_links
from linux.netlink.rtnetlink import Rtnetlink
from tests.namespaces import namespace, run, within
from weave_py.router.bridge.device import ensure_bridge
from weave_py.router.bridge.vxlan.external import ensure_vxlan
from weave_py.router.daemon.reset import reset_host


def test_second_reset_removes_the_devices_that_an_interrupted_one_left(monkeypatch: pytest.MonkeyPatch) -> None:
    delete_link = Rtnetlink.delete_link

    def delete_and_fail(host: Rtnetlink, index: int) -> None:
        delete_link(host, index)
        raise OSError("interrupted")

    with namespace() as host:
        before = within(host, lambda: [link.name for link in list_links()])
        within(host, lambda: ensure_bridge("weave", "0a:00:00:00:00:01", 1376))
        within(host, lambda: ensure_vxlan("weave", 6784, 1376, floods=True))
        with monkeypatch.context() as patch:
            patch.setattr(Rtnetlink, "delete_link", delete_and_fail)
            with pytest.raises(HostError):
                within(host, lambda: reset_host("weave"))
        within(host, lambda: reset_host("weave"))
        assert within(host, lambda: [link.name for link in list_links()]) == before


@pytest.mark.parametrize("bridge", ["weave", "mesh"])
def test_reset_removes_the_ports_of_dockers_plugin_unless_another_bridge_has_them(bridge: str) -> None:
    removed = {"vethwl0123abcde": ("master", bridge), "vethwl0123a": ("master", bridge), "vethwl456789abc": ()}
    kept = {"vethwlfedcba987": ("master", "other"), "vethwlan0": ()}
    with namespace() as host, namespace() as container:
        run("ip", "-n", host, "link", "add", "other", "type", "bridge")
        before = within(host, lambda: {link.name for link in list_links()})
        within(host, lambda: ensure_bridge(bridge, "0a:00:00:00:00:01", 1376))
        for port, master in (removed | kept).items():
            run("ip", "-n", host, "link", "add", port, *master, "type", "veth", "peer", port, "netns", container)
        within(host, lambda: reset_host(bridge))
        assert within(host, lambda: {link.name for link in list_links()}) == before | kept.keys()
