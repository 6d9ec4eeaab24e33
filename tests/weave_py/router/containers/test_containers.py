"""The rules by which the table of endpoints keeps and ends leases and names, and what an event costs."""

import asyncio
import sys

import pytest

from weave_py.hosts.docker.running import RunningContainers
from weave_py.router.bridge.ports import identity as identities
from weave_py.router.bridge.ports.docker_port import DockerPort
from weave_py.router.bridge.ports.identity import Identity
from weave_py.router.containers.holders import Holders
from weave_py.shared.ipam.interfaces import Cidr, IpamError
from weave_py.shared.store.endpoint import Kind

FLOATING, OUTSIDE = Cidr.parse("10.32.0.99/12"), Cidr.parse("192.0.2.1/24")
ID = "a" * 64


async def test_ended_container_loses_its_names_at_once_and_its_address_after_30_s(host):
    port, cidr = await host.attach("web")
    host.kernel.delete_port(port)
    assert (await host.tick(), host.list_named()) == ({"web": [cidr]}, [])
    assert await host.tick(2) == {"web": [cidr]}
    assert host.ipam.report()["Orphans"] is None
    assert await host.tick() == {}


async def test_request_of_an_ended_container_begins_its_delay_anew(host):
    port, cidr = await host.attach("web")
    host.kernel.delete_port(port)
    for _ in range(2):
        await host.tick(2)
        await host.ipam.allocate("web", is_container=True)
    assert await host.tick(2) == {"web": [cidr]}


async def test_lease_without_check_alive_stays_and_is_reported_as_an_orphan(host):
    cidr = await host.ipam.allocate("reserved")
    host.kernel.delete_port((await host.attach("reserved"))[0])
    await host.ipam.allocate("never-attached", is_container=True)
    await host.tick()
    assert host.ipam.report()["Orphans"] is None
    assert (await host.tick(3), host.ipam.report()["Orphans"]) == ({"reserved": [cidr]}, ["reserved"])


@pytest.mark.parametrize("place", ["port", "endpoint in no container", "other driver"])
async def test_lease_of_the_api_lasts_while_its_address_is_in_use(host, place):
    cidr = await host.ipam.allocate("docker:web:1", is_container=True)
    if place == "port":
        host.kernel.add_port(host.kernel.create_namespace("other"), cidr)
    elif place == "other driver":
        host.table.set_addresses_of_other_drivers([cidr.addr])
    else:
        host.kernel.add_port(None, cidr, name="vethwl1", alias=DockerPort("network", "1", str(cidr)).alias())
    assert await host.tick(5) == {"docker:web:1": [cidr]}
    host.kernel.ports.clear()
    host.table.set_addresses_of_other_drivers([])
    assert await host.tick(4) == {}


async def test_killed_command_blocks_the_release_only_until_its_timeout(host):
    host.table.open_request(Kind.ATTACH, Identity("web"), timeout=30)
    cidr = await host.ipam.allocate("web", is_container=True)
    await host.table.release("web")
    assert (await host.tick(2), await host.tick()) == ({"web": [cidr]}, {})


@pytest.mark.parametrize("restarts", [0, 2])
async def test_adopted_address_ends_when_the_port_loses_it_and_a_granted_one_stays(host, restarts):
    port, cidr = await host.attach("web")
    host.kernel.set_addresses(port, cidr, FLOATING)
    for _ in range(restarts):
        await host.restart()
    await host.tick()
    host.kernel.set_addresses(port)
    assert (await host.tick(), await host.tick()) == ({"web": [cidr, FLOATING]}, {"web": [cidr]})


async def test_adoption_is_limited_to_16_addresses_of_the_range(host):
    cidrs = [FLOATING._replace(addr=FLOATING.addr + number) for number in range(40)]
    host.kernel.add_port(host.kernel.create_namespace("greedy"), *cidrs)
    host.kernel.add_port(host.kernel.create_namespace("outside"), OUTSIDE)
    assert await host.tick(2) == {"greedy": cidrs[:16]}


async def test_floating_address_stays_leased_while_it_has_a_name(host):
    port = host.kernel.add_port(host.kernel.create_namespace("web"), FLOATING)
    await host.tick()
    host.dns.add("db.weave.local.", "web", str(FLOATING.addr))
    host.kernel.set_addresses(port)
    assert await host.tick(4) == {"web": [FLOATING]}
    host.dns.container_died("web")
    assert await host.tick(2) == {}


async def test_address_that_was_added_to_the_bridge_is_leased_while_it_is_there_but_not_stored(host):
    host.kernel.bridge.append(str(FLOATING))
    assert (await host.tick(), host.store.owned()) == ({str(FLOATING.addr): [FLOATING]}, {})
    host.kernel.bridge.clear()
    assert await host.tick(2) == {}


async def test_lease_of_an_ended_container_moves_to_the_port_that_has_its_address(host):
    (ended, cidr), (port, own) = await host.attach("ended"), await host.attach("web")
    host.kernel.delete_port(ended)
    host.kernel.set_addresses(port, own, cidr)
    host.dns.add("vip.weave.local.", "web", str(cidr.addr))
    assert (await host.tick(), host.list_named()) == ({"web": [own, cidr]}, ["web", "web"])


async def test_address_outside_the_range_can_be_claimed_once_its_container_has_ended(host):
    await host.ipam.claim("first", OUTSIDE, is_container=True)
    with pytest.raises(IpamError, match="already in use by first"):
        await host.ipam.claim("second", OUTSIDE)
    await host.tick()
    await host.ipam.claim("second", OUTSIDE)
    assert await host.tick() == {"second": [OUTSIDE]}


@pytest.mark.parametrize("kind", [Kind.ATTACH, Kind.WEAVE_CIDR])
async def test_ended_process_ends_the_names_and_only_the_port_of_weave_cidr(host, kind):
    port, _ = await host.attach(host.kernel.create_namespace(ID, process="7 1"), kind)
    host.kernel.ended.add("7 1")
    assert bool(await host.tick(5)) == (port in host.kernel.ports) == (kind is Kind.ATTACH)
    assert host.list_named() == []


@pytest.mark.parametrize("kind", [Kind.ATTACH, Kind.WEAVE_CIDR])
@pytest.mark.parametrize("keeps_address", [False, True])
async def test_restarted_container_keeps_the_names_of_the_address_that_it_gets_again(host, kind, keeps_address):
    port, cidr = await host.attach(host.kernel.create_namespace(ID, process="7 1"), kind)
    host.kernel.ended.add("7 1")
    await RunningContainers(host.table).clean_up(ID, is_removed=False)
    host.kernel.ports.pop(port, None)
    await host.table.refresh(ID)
    number = host.table.open_request(kind, restarted := host.kernel.create_namespace(ID, process="8 2"))
    await host.ipam.claim(ID, cidr := cidr if keeps_address else FLOATING, is_container=True)
    host.table.close_request(ID, number, host.kernel.add_port(restarted, cidr))
    await host.tick()
    assert host.list_named() == [ID] * keeps_address


async def test_names_end_with_each_start_of_a_container_in_a_lasting_namespace(host, monkeypatch):
    _, cidr = await host.attach(container := host.kernel.create_namespace(ID, process="7 1"))
    monkeypatch.setattr(identities, "search_by_identifier", lambda *_: container._replace(process="8 2"))
    for process in ("7 1", "8 2"):
        await Holders(host.table).prepare_name(ID, True)
        host.dns.add("www.weave.local.", ID, str(cidr.addr))
        host.kernel.ended.add(process)
        await host.tick()
        assert host.list_named() == []


async def test_removed_container_frees_its_address_despite_closing_sockets_but_no_floating_one(host):
    (removed, cidr), (port, own) = await host.attach(ID), await host.attach("web")
    host.kernel.set_addresses(removed, cidr, FLOATING)
    await host.tick()
    host.kernel.set_addresses(removed, cidr)
    host.kernel.set_addresses(port, own, FLOATING)
    host.dns.add("vip.weave.local.", "web", str(FLOATING.addr))
    await RunningContainers(host.table).clean_up(ID, is_removed=True)
    assert host.ipam.find_holder(cidr.addr) is None
    assert (await host.tick(), host.list_named()) == ({"web": [own, FLOATING]}, ["web", "web"])


async def test_del_frees_adopted_addresses_unless_another_container_has_named_them(host):
    (pod, cidr), (port, own) = await host.add_pod("pod"), await host.attach("web")
    host.kernel.set_addresses(pod, cidr, FLOATING, "10.32.0.98/12")
    await host.tick()
    host.kernel.set_addresses(port, own, FLOATING)
    host.dns.add("vip.weave.local.", "web", str(FLOATING.addr))
    await host.delete_pod("pod", pod)
    assert (await host.tick(), host.list_named()) == ({"web": [own, FLOATING]}, ["web", "web"])


async def test_exit_of_an_unattached_container_leaves_its_record_to_the_periodic_run(host):
    host.table.records.put(record := host.table.records.draft(Kind.UNATTACHED, ID)._replace(process="7 1"))
    host.dns.add("www.weave.local.", ID, str(OUTSIDE.addr))
    host.kernel.ended.add("7 1")
    await RunningContainers(host.table).clean_up(ID, is_removed=False)
    assert host.table.records.of_holder(ID) == [record]
    await host.tick()
    assert host.list_named() == []


async def test_failed_attach_does_not_keep_the_names_of_an_ended_container(host):
    host.kernel.delete_port((await host.attach(host.kernel.create_namespace(ID, process="7 1")))[0])
    await host.table.refresh(ID)
    host.table.close_request(ID, host.table.open_request(Kind.ATTACH, Identity(ID)))
    await host.tick()
    assert host.list_named() == []


async def test_address_that_is_given_up_while_in_use_is_released_with_its_port(host):
    port, cidr = await host.attach("web")
    await host.table.release("web")
    assert await host.tick() == {"web": [cidr]}
    host.kernel.delete_port(port)
    assert await host.tick() == {}


async def test_attach_keeps_the_lease_of_a_port_that_awaits_its_import(host):
    container, cidr = host.kernel.create_namespace("netns:1"), await host.ipam.allocate("netns:1", is_container=True)
    await Holders(host.table).resolve(container, host.kernel.add_port(container, cidr), attaches=True)
    assert host.ipam.find_holder(cidr.addr) == "netns:1"


async def test_names_for_other_addresses_end_with_the_last_interface(host):
    ports = [(await host.add_pod("web", interface))[0] for interface in ("eth0", "eth1")]
    host.dns.add("public.weave.local.", "web", str(OUTSIDE.addr))
    for port, named in zip(ports, (["web"], []), strict=True):
        host.kernel.delete_port(port)
        await host.tick()
        assert host.list_named() == named


@pytest.mark.parametrize("is_container", [False, True])
async def test_name_of_an_unknown_container_lasts_while_its_lease_is_in_use(host, is_container):
    port = host.kernel.add_port(Identity("other"), await host.ipam.allocate("vm", is_container=is_container))
    await Holders(host.table).prepare_name("vm", True)
    host.dns.add("vm.weave.local.", "vm", str(OUTSIDE.addr))
    await host.tick(2)
    assert host.list_named() == ["vm"]
    host.kernel.delete_port(port)
    await host.tick()
    assert host.list_named() == []


@pytest.mark.parametrize("is_node", [False, True])
async def test_cni_lease_ends_without_del_even_after_a_crash_except_on_kubernetes(host, is_node):
    host.kernel.is_node = is_node
    port, cidr = await host.add_pod("pod")
    reserved = await host.ipam.allocate("ipam:other")
    assert not await host.table.is_expiring(cidr.addr)
    host.kernel.delete_port(port)
    await host.restart(await host.back_up())
    assert [await host.table.is_expiring(one.addr) for one in (cidr, reserved)] == [not is_node, False]
    assert ("pod" in await host.tick(4)) == is_node


async def test_refusal_of_an_ended_container_s_address_says_when_it_is_free(host):
    port, cidr = await host.add_pod("old")
    with pytest.raises(IpamError, match=r"already owned by old$"):
        await host.ipam.claim("new", cidr)
    host.kernel.delete_port(port)
    with pytest.raises(IpamError, match="already owned by old, which has ended: try again in 40 s"):
        await host.ipam.claim("new", cidr)
    await host.tick(4)
    await host.ipam.claim("new", cidr)


async def test_ended_container_s_address_outside_the_range_is_free_at_once(host):
    await host.ipam.claim("old", OUTSIDE, is_container=True)
    port = host.kernel.add_port(Identity("old"), OUTSIDE)
    await host.tick()
    with pytest.raises(IpamError, match="in use by old"):
        await host.ipam.claim("new", OUTSIDE)
    host.kernel.delete_port(port)
    await host.ipam.claim("new", OUTSIDE)


async def test_pods_that_come_and_go_during_a_reading_are_not_misjudged(node):
    loop, (port, _) = asyncio.get_running_loop(), await node.add_pod("ended")

    async def replace_pod():
        node.kernel.after_reading = lambda: None
        _, cidr = await node.add_pod("new")
        node.dns.add("new.weave.local.", "new", str(cidr.addr))
        await node.delete_pod("ended", port)

    node.kernel.after_reading = lambda: asyncio.run_coroutine_threadsafe(replace_pod(), loop).result()
    assert (list(await node.tick()), node.list_named()) == (["new"], ["new"])


@pytest.mark.parametrize("fault", ["lost port", "unleased address"])
async def test_node_reads_no_port_while_its_bindings_match_its_leases(node, fault):
    await node.tick()
    node.bound += [(await node.add_pod(f"pod{number}"))[1].addr.packed for number in range(3)]
    await node.component.reconcile_if_needed()
    assert not node.kernel.ports_read
    node.bound.pop() if fault == "lost port" else node.bound.append(FLOATING.addr.packed)
    await node.component.reconcile_if_needed()
    assert node.kernel.ports_read


async def test_add_and_del_each_make_one_commit(node):
    statements = []
    node.store.file._connection.set_trace_callback(statements.append)
    port, cidr = await node.add_pod("pod")
    assert [record.granted for record in node.store.endpoints.load("")] == [{cidr.addr}]
    await node.delete_pod("pod", port)
    assert statements.count("COMMIT") == 2


async def test_events_cost_the_same_beside_few_and_many_containers(host):
    """The cost is the number of lines that run in the table and in the registry of names."""
    costs = []

    def count_line(frame, event, argument):
        if not any(folder in frame.f_code.co_filename for folder in ("/weave_py/router/containers/", "/dns/")):
            return None
        # The speed of threads decides how often a coroutine is resumed, and how much the journal has written.
        costs[-1] += event == "line" and not frame.f_code.co_filename.endswith("/dns/journal.py")
        return count_line

    for others in (2, 40):
        for number in range(others):
            await host.attach(f"other-{others}-{number}")
        await host.dns.flush_journal()
        costs.append(0)
        previous, host.kernel.ports_read = sys.gettrace(), 0
        sys.settrace(count_line)
        try:
            await host.delete_pod("pod", (await host.add_pod("pod"))[0])
            port, _ = await host.attach("web")
            host.kernel.set_addresses(port)
            await host.table.release("web")
            host.kernel.delete_port(port)
            await host.table.refresh("web")
        finally:
            sys.settrace(previous)
        assert host.kernel.ports_read <= 3
    assert 0 < costs[1] < costs[0] + 38
