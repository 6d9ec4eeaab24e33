"""The periodic scan of containers, and the leases that it keeps and ends."""

import asyncio
import contextlib
import logging
import queue
import threading
from types import SimpleNamespace

import pytest

from lab.net import run_ip
from mesh.base.names import PeerName
from tests.namespaces import namespace, within
from tests.weave_py.ipam.hub import hub
from weave_py.bridge.ports import discovery
from weave_py.bridge.ports.docker_port import DockerPort
from weave_py.bridge.ports.pod_port import PodPort
from weave_py.containers import component as containers
from weave_py.containers.vacancies import Vacancies
from weave_py.ipam.attempts import RELEASE_DELAY_S
from weave_py.ipam.inet6 import Families
from weave_py.store.store import Store


@pytest.mark.parametrize("found_as", ["starting", "another identifier"])
async def test_incomplete_scan_keeps_the_address_of_a_container_that_an_earlier_scan_missed(found_as, monkeypatch):
    attached, undiscovered = [], []
    monkeypatch.setattr(discovery, "scan_bridge", lambda bridge, proc: attached)
    monkeypatch.setattr(containers, "list_undiscovered_ports", lambda bridge, found: undiscovered)
    async with hub("consensus=1") as made:
        ipam, log = made.peers[1], logging.getLogger("test")
        component = containers.LocalContainers("weave", "/proc", None, SimpleNamespace(service=ipam), None, log)
        cidr = await ipam.allocate("starting", is_container=True)
        await ipam.allocate("ended", is_container=True)
        await component._scan_containers()

        attached.append(discovery.AttachedContainer(found_as, "port1", "", None, "ethwe", "", (str(cidr),)))
        await ipam.allocate("invisible", is_container=True)
        undiscovered.append("port2")
        await component._scan_containers()

        ipam._allocator.tick(asyncio.get_running_loop().time() + RELEASE_DELAY_S + 1)
        assert list(ipam.owned()) == ["starting", "invisible"]


@pytest.mark.parametrize("starts", [1, 2])
async def test_lease_claimed_at_the_start_ends_when_the_container_loses_the_address(starts, tmp_path, monkeypatch):
    cidrs = []

    def scan_bridge(bridge, proc):
        return [discovery.AttachedContainer("web", "port1", "", None, "ethwe", "", tuple(cidrs))]

    async def restore_ring():
        pass

    monkeypatch.setattr(discovery, "scan_bridge", scan_bridge)
    monkeypatch.setattr(containers, "list_undiscovered_ports", lambda bridge, found: [])
    async with hub("consensus=1") as made:
        ipam, log = made.peers[1], logging.getLogger("test")
        ipam_component = SimpleNamespace(service=ipam, restore_ring=restore_ring, remove_names=list)
        allocated = await ipam.allocate("web", is_container=True)
        floating = allocated._replace(addr=allocated.addr + 5)
        cidrs[:] = str(allocated), str(floating)
        with contextlib.closing(Store(f"{tmp_path}/weave")) as store:
            for _ in range(starts):
                component = containers.LocalContainers("weave", "/proc", store, ipam_component, None, log)
                await component.load()
            for _ in range(3):
                await component._scan_containers()
            cidrs.clear()
            await component._scan_containers()
            assert ipam.owned()["web"].cidrs == (allocated, floating)
            for _ in range(2):
                await component._scan_containers()
            assert ipam.owned()["web"].cidrs == (allocated,), "a requested lease stays"
            assert store.adopted_addresses() == {}


@contextlib.asynccontextmanager
async def scanned_host(tmp_path, monkeypatch):
    """A router's leases, and lists that stand for the containers and the ports of its host."""

    async def restore_ring():
        pass

    async def start(**options):
        if hasattr(host, "component"):
            await host.component.stop()
        ipam_component = SimpleNamespace(service=host.ipam, restore_ring=restore_ring, remove_names=list)
        log = logging.getLogger("test")
        host.component = containers.LocalContainers("weave", "/proc", store, ipam_component, None, log, **options)
        await host.component.load()

    async def scan(times=1):
        for _ in range(times):
            await host.component._scan_containers()
            host.ipam._allocator.tick(asyncio.get_running_loop().time() + RELEASE_DELAY_S + 1)
        return {ident: [str(cidr) for cidr in lease.cidrs] for ident, lease in host.ipam.owned().items()}

    monkeypatch.setattr(discovery, "scan_bridge", lambda bridge, proc: list(host.attached))
    monkeypatch.setattr(discovery, "list_endpoints", lambda: list(host.endpoints), raising=False)
    monkeypatch.setattr(containers, "list_undiscovered_ports", lambda bridge, found: [])
    async with hub("consensus=1") as made:
        host = SimpleNamespace(ipam=made.peers[1], attached=[], endpoints=[], start=start, scan=scan)
        with contextlib.closing(Store(f"{tmp_path}/weave")) as store:
            await start()
            yield host


def make_container(ident, *cidrs):
    return discovery.AttachedContainer(ident, "port1", "", None, "ethwe", "", tuple(map(str, cidrs)))


async def test_address_stays_leased_while_its_endpoint_is_in_no_container(tmp_path, monkeypatch):
    async with scanned_host(tmp_path, monkeypatch) as host:
        cidr = str(await host.ipam.allocate("docker:slow:1", is_container=True))
        host.endpoints += [DockerPort("network", "endpoint", cidr), DockerPort("network", "without-ipv4", "")]
        assert await host.scan(3) == {"docker:slow:1": [cidr]}
        host.endpoints.clear()
        assert await host.scan() == {}


async def test_every_scan_claims_addresses_of_the_range_that_are_in_use(tmp_path, monkeypatch):
    async with scanned_host(tmp_path, monkeypatch) as host:
        first = await host.ipam.allocate("reserved")
        cidrs = [str(first._replace(addr=first.addr + number)) for number in range(1, 40)]
        host.attached += [make_container("web", cidrs[0], "192.0.2.1/24"), make_container("greedy", *cidrs[2:])]
        host.endpoints.append(DockerPort("network", "endpoint", cidrs[1]))
        adopted = {"web": cidrs[:1], "docker::endpoint": cidrs[1:2], "greedy": cidrs[2:18]}
        assert await host.scan() == {"reserved": [str(first)], **adopted}
        host.attached[:], host.endpoints[:] = [make_container("web")], []
        assert await host.scan(2) == {"reserved": [str(first)]}


async def test_floating_address_stays_leased_while_it_has_a_name(tmp_path, monkeypatch):
    async with scanned_host(tmp_path, monkeypatch) as host:
        own = await host.ipam.allocate("web", is_container=True)
        floating = own._replace(addr=own.addr + 5)
        names = [("db.weave.local.", "web", str(floating.addr))]
        host.component._dns = SimpleNamespace(watched=set(), own_names=lambda: names, reconcile=lambda *found: 0)
        host.attached.append(make_container("web", own, floating))
        await host.scan()
        host.attached[:] = [make_container("web", own)]
        assert await host.scan(4) == {"web": [str(own), str(floating)]}
        names.clear()
        assert await host.scan(2) == {"web": [str(own)]}


async def test_names_end_only_with_the_last_interface_of_their_container(tmp_path, monkeypatch):
    async with scanned_host(tmp_path, monkeypatch) as host:
        ended = []
        dns = SimpleNamespace(watched=set(), own_names=list, container_died=ended.append, reconcile=lambda *found: 0)
        host.component._names = containers.NameOwners(dns, "/proc", None)
        host.attached += [make_container("web"), make_container("web@eth1")]
        await host.scan()
        del host.attached[0]
        await host.scan()
        assert ended == []
        host.attached.clear()
        await host.scan()
        assert "web" in ended


async def test_address_that_is_released_during_a_scan_is_not_claimed_again(tmp_path, monkeypatch):
    async with scanned_host(tmp_path, monkeypatch) as host:
        host.attached.append(make_container("web", await host.ipam.allocate("web", is_container=True)))
        scan = asyncio.create_task(host.scan())
        await asyncio.sleep(0)
        host.ipam.container_destroyed("web")
        assert await scan == {}


@pytest.mark.parametrize("is_node", [False, True])
async def test_cni_lease_ends_after_a_reboot_without_del_except_on_kubernetes(is_node, tmp_path, monkeypatch):
    async with scanned_host(tmp_path, monkeypatch) as host:
        for ident in ("gone", "running"):
            host.endpoints.append(PodPort("weave", ident, "eth0", str(await host.ipam.allocate(ident))))
        await host.ipam.allocate("reserved")
        await host.scan()
        del host.endpoints[0]
        await host.start(is_node=is_node)
        assert list(await host.scan(3)) == ["gone", "running", "reserved"]
        assert list(await host.scan()) == ["gone", "running", "reserved"][not is_node :]


async def test_address_that_was_added_to_the_bridge_is_leased_while_it_is_there(tmp_path, monkeypatch):
    async with scanned_host(tmp_path, monkeypatch) as host:
        exposed = await host.ipam.allocate("weave:expose")
        added = exposed._replace(addr=exposed.addr + 1)
        host.attached.append(make_container("weave:expose", exposed, added))
        assert await host.scan() == {"weave:expose": [str(exposed)], str(added.addr): [str(added)]}
        host.attached[-1] = make_container("weave:expose", exposed)
        assert await host.scan(2) == {"weave:expose": [str(exposed)]}


async def test_pod_of_kubernetes_gets_no_lease_for_an_address_that_it_added(tmp_path, monkeypatch):
    async with scanned_host(tmp_path, monkeypatch) as host:
        await host.start(is_node=True)
        cidr = await host.ipam.allocate("pod")
        host.endpoints.append(PodPort("weave", "pod", "eth0", str(cidr)))
        host.attached.append(make_container("pod", cidr, cidr._replace(addr=cidr.addr + 1)))
        assert await host.scan() == {"pod": [str(cidr)]}


async def test_pod_of_kubernetes_keeps_an_adopted_lease_without_the_address(tmp_path, monkeypatch):
    async with scanned_host(tmp_path, monkeypatch) as host:
        reserved = await host.ipam.allocate("reserved")
        cidr = str(reserved._replace(addr=reserved.addr + 1))
        host.endpoints.append(PodPort("weave", "pod", "eth0", cidr))
        host.attached.append(make_container("pod", cidr))
        await host.start(is_node=True)
        host.attached[:] = [make_container("pod")]
        for _ in range(3):
            assert (await host.scan()).get("pod") == [cidr]


async def test_address_that_has_moved_to_another_host_keeps_its_connections():
    async with hub("consensus=1") as made:
        ipam, published = made.peers[1], []
        moved, ended = [(await ipam.allocate(ident)).addr for ident in ("moved", "ended")]
        bindings = SimpleNamespace(claims=lambda address: (PeerName(2 if address == moved.packed else 1),))
        vacancies = Vacancies(PeerName(1), ipam, Families, bindings, logging.getLogger("test"))
        vacancies._replica = SimpleNamespace(publish=published.append)
        await ipam.delete("moved")
        assert published == []
        await ipam.delete("ended")
        assert list(vacancies._table.own()) == [ended.packed]


async def test_address_on_a_bridge_in_the_container_is_in_use(tmp_path, monkeypatch):
    async with scanned_host(tmp_path, monkeypatch) as host:
        first = await host.ipam.allocate("reserved")
        cidr = str(first._replace(addr=first.addr + 1))
        with namespace() as outer, namespace() as inner:
            run_ip(
                outer, "link add weave type bridge", f"link add port master weave type veth peer ethwe netns {inner}"
            )
            run_ip(inner, "link add br0 type bridge", "link set ethwe master br0", f"address add {cidr} dev br0")
            host.attached += within(outer, lambda: discovery.list_containers("weave"))
        assert (await host.scan(3))[inner] == [cidr]


async def test_cni_lease_ends_although_no_scan_has_seen_its_port(tmp_path, monkeypatch):
    async with scanned_host(tmp_path, monkeypatch) as host:
        await host.ipam.allocate("brief")
        host.component.watch_cni_port("brief")
        await host.start()
        assert await host.scan(4) == {}


async def test_cni_holder_is_stored_at_once_and_off_the_event_loop(tmp_path, monkeypatch):
    threads = queue.Queue()
    monkeypatch.setattr(Store, "set_cni_holders", lambda store, idents: threads.put(threading.current_thread()))
    async with scanned_host(tmp_path, monkeypatch) as host:
        task = asyncio.create_task(host.component.list_tasks()["cni-holders"]())
        host.component.watch_cni_port("brief")
        assert await asyncio.to_thread(threads.get, timeout=60) is not threading.current_thread()
        task.cancel()


@pytest.mark.parametrize("leased_by", ["ADD", "an earlier release", "the start", "a scan"])
async def test_pod_of_kubernetes_keeps_its_lease_without_a_port_until_del(leased_by, tmp_path, monkeypatch):
    async with scanned_host(tmp_path, monkeypatch) as host:
        await host.start(is_node=True)
        cidr = str(await host.ipam.allocate("pod", is_container=leased_by == "an earlier release"))
        if leased_by in ("the start", "a scan"):
            await host.ipam.delete("pod")
        host.endpoints.append(PodPort("weave", "pod", "eth0", cidr))
        host.attached.append(make_container("pod", cidr))
        await (host.scan() if leased_by == "a scan" else host.start(is_node=True))
        host.attached[:], host.endpoints[:] = [], []
        await host.start(is_node=True)
        assert await host.scan(5) == {"pod": [cidr]}


@pytest.mark.parametrize("is_node", [False, True])
async def test_pod_on_another_bridge_regains_a_lost_lease_of_our_range(is_node, tmp_path, monkeypatch):
    async with scanned_host(tmp_path, monkeypatch) as host:
        cidr = await host.ipam.allocate("pod")
        await host.ipam.delete("pod")
        host.endpoints += [PodPort("second", "pod", "eth0", str(cidr)), PodPort("x", "foreign", "eth0", "192.0.2.1/24")]
        await host.start(is_node=is_node)
        assert list(host.ipam.owned()) == ["pod"]
        assert await host.scan(5) == {"pod": [str(cidr)]}


async def test_pod_of_weave_net_keeps_its_lease_when_it_replaces_its_address(tmp_path, monkeypatch):
    sandbox = "a" * 64
    async with scanned_host(tmp_path, monkeypatch) as host:
        cidr = await host.ipam.allocate(sandbox)
        pod = make_container(sandbox, cidr._replace(addr=cidr.addr + 1))
        host.attached.append(pod._replace(port="vethweplaaaaaaa"))
        await host.start(is_node=True)
        assert str(cidr) in (await host.scan(3))[sandbox]
        host.attached.clear()
        assert str(cidr) in (await host.scan(3))[sandbox]


async def test_pod_that_comes_and_goes_during_a_scan_leaves_no_lease(tmp_path, monkeypatch):
    loop = asyncio.get_running_loop()

    def list_after_add():
        cidr = asyncio.run_coroutine_threadsafe(host.ipam.allocate("pod"), loop).result()
        return [PodPort("weave", "pod", "eth0", str(cidr))]

    def scan_after_del(bridge, proc):
        asyncio.run_coroutine_threadsafe(host.ipam.delete("pod"), loop).result()
        return []

    async with scanned_host(tmp_path, monkeypatch) as host:
        await host.start(is_node=True)
        with monkeypatch.context() as patch:
            patch.setattr(discovery, "list_endpoints", list_after_add)
            patch.setattr(discovery, "scan_bridge", scan_after_del)
            await host.scan()
        assert await host.scan(5) == {}


@pytest.mark.parametrize("interface", ["eth0", "ethwe"])
@pytest.mark.parametrize("is_lost", [False, True])
async def test_pod_of_weave_net_keeps_a_lease_that_a_router_has_claimed(is_lost, interface, tmp_path, monkeypatch):
    """No DEL follows for `ethwe`, which `weave attach` has made."""
    sandbox = "a" * 64
    async with scanned_host(tmp_path, monkeypatch) as host:
        cidr = await host.ipam.allocate(sandbox, is_container=True)
        if is_lost:
            await host.ipam.delete(sandbox)
        host.attached.append(make_container(sandbox, cidr)._replace(port="vethweplaaaaaaa", interface=interface))
        await host.start(is_node=True)
        host.attached.clear()
        assert await host.scan(5) == ({sandbox: [str(cidr)]} if interface == "eth0" else {})


async def test_pod_on_another_bridge_takes_its_address_from_an_outdated_lease(tmp_path, monkeypatch):
    async with scanned_host(tmp_path, monkeypatch) as host:
        cidr = str(await host.ipam.allocate("ended"))
        host.endpoints.append(PodPort("second", "pod", "eth0", cidr))
        await host.start(is_node=True)
        assert await host.scan(5) == {"pod": [cidr]}


@pytest.mark.parametrize("is_container", [False, True])
async def test_pod_of_weave_net_is_recognised_without_its_processes(is_container, tmp_path, monkeypatch):
    """It keeps its own lease, and does not gain that of a pod which awaits DEL by taking its address."""
    async with scanned_host(tmp_path, monkeypatch) as host:
        own = await host.ipam.allocate("a" * 64, is_container=is_container)
        taken = await host.ipam.allocate("b" * 64)
        host.attached.append(make_container("netns:1", taken)._replace(port="vethweplaaaaaaa", interface="eth0"))
        await host.start(is_node=True)
        await host.scan(3)
        host.attached.clear()
        assert await host.scan(5) == {"a" * 64: [str(own)], "b" * 64: [str(taken)]}


@pytest.mark.parametrize("count", [1, 20])
@pytest.mark.parametrize("fault", ["lost port", "unleased address"])
async def test_node_reads_no_port_while_its_bindings_match_its_leases(tmp_path, monkeypatch, count, fault):
    bound, scans = [], []
    async with scanned_host(tmp_path, monkeypatch) as host:
        await host.start(is_node=True, list_bound=lambda: bound)
        await host.scan()
        monkeypatch.setattr(discovery, "scan_bridge", lambda bridge, proc: scans.append(bridge) or [])
        bound += [(await host.ipam.allocate(f"pod{number}")).addr.packed for number in range(count)]
        await host.component._scan_if_needed()
        assert not scans
        bound.pop() if fault == "lost port" else bound.append(bytes((10, 32, 0, 99)))
        await host.component._scan_if_needed()
        assert scans
