"""Ports without a record, and the state of Weave Net."""

import pytest

from lab.net import run_ip
from tests.namespaces import namespace, within
from tests.weave_py.router.containers.simulated_host import UNIVERSE
from weave_py import __version__
from weave_py.router.bridge.ports import identity
from weave_py.router.bridge.ports.pod_port import PodPort
from weave_py.router.containers import component
from weave_py.router.containers.host_reader import HostReader
from weave_py.shared.ipam.interfaces import Cidr
from weave_py.shared.store.endpoint import Endpoint, Kind

SANDBOX, OTHER = "a" * 64, "b" * 64
ONE, TWO = Cidr.parse("10.32.0.1/12"), Cidr.parse("10.32.0.2/12")


@pytest.mark.parametrize("leased_by", ["ADD", "an ended pod", "the start", "a periodic run"])
async def test_imported_pod_keeps_its_lease_without_a_port_until_del(node, leased_by):
    if leased_by in ("ADD", "an ended pod"):
        await node.ipam.claim("ended" if "ended" in leased_by else "pod", ONE)
    port = node.kernel.add_port(None, ONE, alias=PodPort("weave", "pod", "eth0", str(ONE)).alias())
    await (node.tick() if leased_by == "a periodic run" else node.restart())
    node.kernel.delete_port(port)
    await node.restart()
    assert await node.tick(5) == {"pod": [ONE]} and not node.ipam.owned()["pod"].is_container
    await node.delete_pod("pod", port)
    assert not node.ipam.owned()


@pytest.mark.parametrize("interface", ["eth0", "ethwe"])
@pytest.mark.parametrize("is_lost", [False, True])
async def test_pod_of_weave_net_keeps_a_lease_that_a_router_has_claimed(node, is_lost, interface):
    """No DEL follows for `ethwe`, which `weave attach` has made."""
    if not is_lost:
        await node.ipam.claim(SANDBOX, ONE, is_container=True)
    node.kernel.add_port(node.kernel.create_namespace(SANDBOX), ONE, name="vethweplaaaaaaa", interface=interface)
    await node.restart()
    node.kernel.ports.clear()
    assert await node.tick(5) == ({SANDBOX: [ONE]} if interface == "eth0" else {})


@pytest.mark.parametrize("is_container", [False, True])
async def test_pod_of_weave_net_is_recognised_without_its_processes(node, is_container):
    """It keeps its own lease, and does not gain the lease of a pod that awaits DEL by taking its address."""
    await node.ipam.claim(SANDBOX, ONE, is_container=is_container)
    await node.ipam.claim(OTHER, TWO)
    node.kernel.add_port(None, TWO, name="vethweplaaaaaaa", interface="eth0")
    await node.restart()
    await node.tick(3)
    node.kernel.ports.clear()
    assert await node.tick(5) == {SANDBOX: [ONE], OTHER: [TWO]}


async def test_port_with_the_same_index_after_a_reboot_is_another_container(host, monkeypatch):
    port, _ = await host.attach("web")
    host.kernel.ports[port] = host.kernel.ports[port]._replace(identity=host.kernel.create_namespace("db"))
    monkeypatch.setattr(component, "read_own_cookie", lambda: "next boot")
    await host.restart()
    assert (await host.tick(), host.list_named()) == ({"db": [ONE]}, [])


async def test_start_stores_its_release(host):
    assert host.store.file.rows("SELECT value FROM facts WHERE name = 'release'") == [(__version__,)]


async def test_changed_row_counts_as_damage(host):
    await host.attach("web")
    host.store.file.rows("UPDATE endpoints SET port = port + 1")
    await host.restart()
    assert "a row of endpoints" in host.store.lost


def test_reader_finds_addresses_without_processes_once_a_port_has_a_record(monkeypatch):
    reader = HostReader("weave", "/proc", UNIVERSE)
    with namespace() as outer, namespace() as inner:
        run_ip(outer, "link add weave type bridge", f"link add port master weave type veth peer ethwe netns {inner}")
        run_ip(inner, "link add br0 type bridge", "link set ethwe master br0", f"address add {ONE} dev br0")
        (port,) = within(outer, lambda: reader.read_all([], at_start=False)).unknown
        assert port.identity.holder == inner
        run_ip(outer, "link set port nomaster")
        monkeypatch.delattr(identity, "_iter_namespaces")
        records = [Endpoint(1, Kind.FOREIGN, inner, port.link.index)]
        assert within(outer, lambda: reader.read_all(records, at_start=True)).ports[port.link.index].cidrs == (ONE,)


@pytest.mark.parametrize(("is_node", "expected"), [(False, (ONE, TWO)), (True, (ONE,))])
def test_pod_on_any_bridge_counts_in_our_range_and_on_kubernetes_only_with_its_alias(is_node, expected):
    with namespace() as outer, namespace() as inner:
        for name, cidr in (("eth0", ONE), ("eth1", "192.0.2.1/24")):
            alias = PodPort("second", "pod", name, str(cidr)).alias()
            run_ip(outer, f"link add p{name} type veth peer {name} netns {inner}", f'link set p{name} alias "{alias}"')
        run_ip(inner, f"address add {TWO} dev eth0")
        reading = within(
            outer, lambda: HostReader("weave", "/proc", UNIVERSE, is_node=is_node).read_all([], at_start=True)
        )
    assert [port.cidrs for port in reading.ports.values()] == [expected]


@pytest.mark.parametrize(("cookie", "expected"), [("same", {"0 1": "8 2"}), ("other", {})])
def test_container_that_runs_again_in_its_namespace_continues_its_record(monkeypatch, cookie, expected):
    monkeypatch.setattr(identity, "search_by_identifier", lambda ident, proc: identity.Identity(ident, cookie, "8 2"))
    # The loopback interface stands in for the port, and no process has the PID 0.
    record = Endpoint(1, Kind.ATTACH, SANDBOX, port=1, namespace="same", process="0 1")
    assert HostReader("weave", "/proc", UNIVERSE).read_records([record]).restarted == expected
