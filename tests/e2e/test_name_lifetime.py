"""A name never outlives its address, in both families; names of external addresses stay."""

import shutil
import socket
import sqlite3
import subprocess
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from lab.net import LabError, run
from lab.releases import LATEST_RELEASE
from lab.router import RANGE, Router, wait_until
from tests.clusters import cluster, mesh_links
from tests.disks import fill, small_disk
from tests.namespaces import within
from tests.releases import require_release
from weave_py.router.bridge.ports.identity import read_own_cookie
from weave_py.shared.store.store import Store

FLAGS = ("--ipalloc-range6", "fd12:3456:789a::/64", "--dns-listen-address", "127.0.0.1:5353")


def hostnames(router: Router) -> list[str]:
    """The first label of each existing name, once for each of its addresses."""
    entries = router.report()["DNS"]["Entries"] or ()
    return [entry["Hostname"].partition(".")[0] for entry in entries if not entry["Tombstone"]]


def test_freed_address_loses_its_names_on_all_hosts() -> None:
    with cluster(ipam=RANGE, dns=True) as testbed:
        testbed.start_all(2, *FLAGS)
        testbed.await_links(mesh_links(2))
        one, two = testbed.routers[1], testbed.routers[2]
        job = testbed.attach(1)
        one.weave("dns-add", job.namespace, "-h", "job.weave.local")
        one.add_name("label.weave.local", "label", job.address)
        one.weave("dns-add", "192.0.2.7", job.address, "-h", "static.weave.local")
        wait_until("the names arrive", lambda: hostnames(two) == ["job", "job", "label", "static", "static"], 60)
        one.request_ok("DELETE", f"/ip/{job.namespace}")
        assert hostnames(one) == ["static", "static"]
        wait_until("the names are removed", lambda: hostnames(two) == ["static", "static"], 60)


def test_name_of_a_lease_without_a_container_outlasts_a_restart_and_ends_with_the_lease() -> None:
    with cluster(ipam=RANGE, dns=True) as testbed:
        router = testbed.start(1, [], *FLAGS)
        router.add_name("vm.weave.local", "vm", router.allocate("vm").partition("/")[0])
        router.stop()
        router = testbed.start(1, [], *FLAGS)
        assert hostnames(router) == ["vm"]
        router.request_ok("DELETE", "/ip/vm")
        assert hostnames(router) == []


def test_stored_names_end_in_the_transaction_that_frees_the_address() -> None:
    """A router without the name service makes no second write, like one that crashes after the first."""
    with cluster(ipam=RANGE, dns=True) as testbed:
        router = testbed.start(1, [], *FLAGS)
        job = testbed.attach(1)
        router.weave("dns-add", job.namespace, "-h", "job.weave.local")
        router.weave("dns-add", job.address, "-h", "static.weave.local")
        router.stop()
        testbed.dns = False
        router = testbed.start(1, [], *FLAGS[:2])
        router.request_ok("DELETE", f"/ip/{job.namespace}")
        router.stop(kill=True)
        with closing(sqlite3.connect(router.directory / "weavedata.sqlite")) as state:
            assert state.execute("SELECT hostname FROM names").fetchall() == [("static.weave.local.",)]


def test_addresses_on_the_bridge_override_a_stale_state_file() -> None:
    with cluster(ipam=RANGE, dns=True) as testbed:
        router = testbed.start(1, [], *FLAGS)
        kept, job, ended = (testbed.attach(1, container=number) for number in (1, 2, 3))
        for name, container in (("kept", kept), ("job", job), ("ended", ended)):
            router.weave("dns-add", container.namespace, "-h", f"{name}.weave.local")
        router.stop()
        copy = shutil.copytree(router.directory, testbed.directory / "copy", symlinks=True)
        router = testbed.start(1, [], *FLAGS)
        for container in (job, ended):
            router.weave("detach", container.namespace)
        successor = testbed.attach(1, container=4)
        assert successor.addresses == job.addresses
        router.stop()
        shutil.rmtree(router.directory)
        copy.rename(router.directory)
        router = testbed.start(1, [], *FLAGS)
        assert hostnames(router) == ["kept", "kept"]
        owned = router.list_allocations()
        assert job.namespace not in owned
        assert owned[successor.namespace] == [f"{job.address}/12"]


def test_container_that_ends_between_two_scans_loses_its_names() -> None:
    """Without address allocation no lease ends. A running container keeps its name even if it is not attached."""
    with cluster(dns=True) as testbed:
        router = testbed.start(1, [], *FLAGS[2:])
        running, job = testbed.underlay.container(1), testbed.underlay.container(2)
        router.weave("dns-add", "192.0.2.1", running, "-h", "running.weave.local")
        router.weave("dns-add", "192.0.2.2", job, "-h", "job.weave.local")
        run("ip", "netns", "del", job)
        wait_until("the name is removed", lambda: "job" not in hostnames(router), 40)
        assert hostnames(router) == ["running"]


@pytest.fixture
def unnamed_namespace(tmp_path: Path) -> Iterator[str]:
    """The path of a network namespace that has neither a name nor a process."""
    path = tmp_path / "mount point"
    path.touch()
    run("unshare", f"--net={path}", "true")
    yield str(path)
    run("umount", "--lazy", str(path))


def test_namespace_that_only_a_mount_holds_does_not_keep_the_names_of_others(unnamed_namespace: str) -> None:
    with cluster(ipam=RANGE, dns=True) as testbed:
        router = testbed.start(1, [], *FLAGS[2:])
        assert f" {router.weave('attach', unnamed_namespace).strip()}/12" in router.weave("ps")
        job = testbed.attach(1)
        router.weave("dns-add", unnamed_namespace, "-h", "kept.weave.local")
        router.weave("dns-add", job.namespace, "-h", "job.weave.local")
        run("ip", "netns", "del", job.namespace)
        wait_until("the name is removed", lambda: hostnames(router) == ["kept"], 40)


def test_namespace_with_a_reused_inode_inherits_no_lease_or_name(unnamed_namespace: str) -> None:
    with cluster(ipam=RANGE, dns=True) as testbed:
        router = testbed.start(1, [], *FLAGS[2:])
        ident = f"netns:{Path(unnamed_namespace).stat().st_ino}"
        router.claim(ident, "10.32.0.9/12")
        router.add_name("ended.weave.local", ident, "10.32.0.9")
        router.add_name("unleased.weave.local", ident, "192.0.2.9")
        router.weave("attach", "net:10.33.0.0/24", unnamed_namespace)
        router.add_name("new.weave.local", ident, "10.33.0.1")
        router.add_name("floating.weave.local", ident, "192.0.2.10")
        router.weave("attach", "net:10.34.0.0/24", unnamed_namespace)
        assert router.list_allocations() == {ident: ["10.33.0.1/24", "10.34.0.1/24"]}
        assert hostnames(router) == ["floating", "new"]


def name_namespace(testbed, path: str) -> str:
    name = f"{testbed.underlay.prefix}-c1"
    run("nsenter", f"--net={path}", "sh", "-c", f"ip netns attach {name} $$")
    return name


def await_scan(router: Router) -> None:
    router.request_ok("PUT", "/name/ended/192.0.2.1?fqdn=ended.weave.local&check-alive=true")
    wait_until("a scan removes the name", lambda: "ended" not in hostnames(router), 40)


def test_container_keeps_its_names_when_it_gets_another_identifier(unnamed_namespace: str) -> None:
    with cluster(dns=True) as testbed:
        router = testbed.start(1, [], *FLAGS[2:])
        router.weave("attach", "10.32.0.1/12", unnamed_namespace)
        router.weave("dns-add", unnamed_namespace, "-h", "kept.weave.local")
        await_scan(router)
        name = name_namespace(testbed, unnamed_namespace)
        await_scan(router)
        assert hostnames(router) == ["kept"]
        router.weave("detach", name)
        wait_until("the name is removed", lambda: not hostnames(router), 40)


def test_container_that_returns_between_two_scans_has_no_name_for_its_former_address() -> None:
    with cluster(ipam=RANGE, dns=True) as testbed:
        router = testbed.start(1, [], *FLAGS)
        name = testbed.attach(1, "10.32.0.1/12").namespace
        router.weave("dns-add", name, "-h", "old.weave.local")
        run("ip", "-n", name, "link", "del", "ethwe")
        testbed.attach(1, "10.32.0.2/12")
        assert hostnames(router) == []


@pytest.mark.parametrize(("ipam", "address"), [(RANGE, "192.0.2.9"), ("", "10.32.0.9"), ("", "192.0.2.9")])
def test_name_that_precedes_the_attach_stays(unnamed_namespace: str, ipam: str, address: str) -> None:
    with cluster(ipam=ipam, dns=True) as testbed:
        router = testbed.start(1, [], *FLAGS[2:])
        router.add_name("early.weave.local", f"netns:{Path(unnamed_namespace).stat().st_ino}", address)
        router.weave("attach", "10.32.0.9/12", unnamed_namespace)
        assert hostnames(router) == ["early"]


def test_second_attach_that_creates_the_ring_adds_both_families(unnamed_namespace: str) -> None:
    with cluster(ipam=RANGE) as testbed:
        router = testbed.start(1, [], "--ipalloc-range6", "auto")
        router.weave("attach", "192.168.77.1/24", unnamed_namespace)
        assert len(router.weave("attach", unnamed_namespace).split()) == 2


def test_replaced_interface_loses_its_names_without_ipam() -> None:
    with cluster(dns=True) as testbed:
        router = testbed.start(1, [], *FLAGS[2:])
        name = testbed.attach(1, "10.32.0.1/12").namespace
        router.weave("dns-add", name, "-h", "old.weave.local")
        await_scan(router)
        run("ip", "-n", name, "link", "del", "ethwe")
        testbed.attach(1, "10.32.0.2/12")
        wait_until("the name is removed", lambda: not hostnames(router), 25)


def test_hide_on_an_ipv6_only_host_removes_earlier_a_records() -> None:
    with cluster(ipam=RANGE, dns=True) as testbed:
        router = testbed.start(1, [], *FLAGS[:2], "--ip-families", "6")
        router.weave("expose")
        router.await_dns_address()
        router.add_name("host.weave.local", "weave:expose", "10.32.0.1")
        router.weave("hide")
        assert hostnames(router) == []


def test_commands_find_what_a_namespace_got_before_its_name(unnamed_namespace: str) -> None:
    with cluster(ipam=RANGE, dns=True) as testbed:
        router = testbed.start(1, [], *FLAGS)
        addresses = router.weave("attach", "net:10.33.0.0/24", unnamed_namespace)
        router.weave("dns-add", unnamed_namespace, "-h", "web.weave.local")
        name = name_namespace(testbed, unnamed_namespace)
        for request in ("net:10.33.0.0/24", "10.33.0.1/24"):
            assert router.weave("attach", request, name) == addresses
        router.weave("dns-remove", name)
        assert (hostnames(router), router.weave("detach", "net:10.33.0.0/24", name)) == ([], addresses)
        assert router.list_allocations().keys() <= {"weave:expose"}


def test_address_of_a_deleted_name_stays_with_its_namespace(unnamed_namespace, tmp_path):
    with small_disk(tmp_path / "small") as disk, cluster(ipam=RANGE, dns=True) as testbed:
        flags = *FLAGS, "--db-prefix", f"{disk}/weave"
        router = testbed.start(1, [], *flags)
        name = name_namespace(testbed, unnamed_namespace)
        addresses = router.weave("attach", name)
        run("ip", "netns", "del", name)
        router.weave("dns-add", unnamed_namespace, "-h", "kept.weave.local")
        router.add_name("label.weave.local", "label", addresses.split()[0])
        router.weave("attach", "net:10.33.0.0/24", unnamed_namespace)
        run("ip", "netns", "add", name)
        router.stop()
        fill(disk / "ballast")
        router = testbed.start(1, [], *flags)
        assert router.request("POST", "/ip/refused").status != 200
        with pytest.raises(LabError, match="no space left"):
            router.weave("attach", name)
        (disk / "ballast").unlink()
        assert router.weave("attach", name) != addresses
        assert router.weave("attach", unnamed_namespace) == addresses
        assert hostnames(router) == ["kept", "kept", "label"]


@pytest.mark.parametrize(("ipam", "event"), [("", "scan"), (RANGE, "crash")])
def test_running_namespace_keeps_its_records_when_its_name_is_deleted(unnamed_namespace, ipam, event):
    with cluster(ipam=ipam, dns=True) as testbed:
        router = testbed.start(1, [], *FLAGS[2:])
        name = name_namespace(testbed, unnamed_namespace)
        router.weave("attach", "10.32.0.1/12", name)
        router.weave("dns-add", "10.32.0.1", "192.0.2.9", name, "-h", "kept.weave.local")
        run("ip", "netns", "del", name)
        if event == "crash":
            router.stop(kill=True)
            router = testbed.start(1, [], *FLAGS[2:])
            router.stop()
            router = testbed.start(1, [], *FLAGS[2:])
        await_scan(router)
        assert hostnames(router) == ["kept", "kept"]
        router.weave("dns-remove", unnamed_namespace)
        assert hostnames(router) == []


@pytest.mark.parametrize("is_named", [False, True])
def test_identifier_that_is_reused_while_no_router_runs_inherits_no_name(unnamed_namespace, is_named):
    with cluster(dns=True) as testbed:
        router = testbed.start(1, [], *FLAGS[2:])
        target = name_namespace(testbed, unnamed_namespace) if is_named else unnamed_namespace
        router.weave("attach", "10.32.0.2/12", target)
        router.weave("dns-add", "10.32.0.1", target, "-h", "ended.weave.local")
        router.stop(kill=True)
        # Parallel tests compete for a freed inode, so the state is made to describe an earlier namespace.
        with closing(Store(f"{router.directory}/weave")) as store:
            (record,) = store.endpoints.load(within(router.host.namespace, read_own_cookie))
            store.endpoints.stage(record.id, record._replace(port=record.port + 100, namespace=f"{record.namespace}0"))
            store.endpoints.commit()
        assert hostnames(testbed.start(1, [], *FLAGS[2:])) == []


def test_restart_keeps_the_name_of_an_unattached_container_unless_it_was_detached() -> None:
    with cluster(dns=True) as testbed:
        router = testbed.start(1, [], *FLAGS[2:])
        detached, running = testbed.attach(1, "10.32.0.1/12").namespace, testbed.underlay.container(2)
        router.weave("dns-add", detached, "-h", "detached.weave.local")
        router.weave("dns-add", "192.0.2.1", running, "-h", "running.weave.local")
        router.stop()
        run("ip", "-n", detached, "link", "del", "ethwe")
        assert hostnames(testbed.start(1, [], *FLAGS[2:])) == ["running"]


def test_dns_remove_spares_the_namespace_that_has_got_the_previous_name(unnamed_namespace: str) -> None:
    with cluster(dns=True) as testbed:
        router = testbed.start(1, [], *FLAGS[2:])
        name = name_namespace(testbed, unnamed_namespace)
        router.weave("attach", "10.32.0.1/12", name)
        router.weave("dns-add", "192.0.2.9", name, "-h", "old.weave.local")
        router.stop()
        router = testbed.start(1, [], *FLAGS[2:])
        run("ip", "netns", "del", name)
        await_scan(router)
        testbed.attach(1, "10.32.0.2/12")
        router.request_ok("PUT", f"/name/{name}/10.32.0.2?fqdn=new.weave.local&check-alive=true")
        router.request_ok("DELETE", f"/name/netns:{Path(unnamed_namespace).stat().st_ino}")
        assert hostnames(router) == ["new"]


def test_restart_keeps_what_a_namespace_got_before_its_name(unnamed_namespace: str) -> None:
    with cluster(dns=True) as testbed:
        router = testbed.start(1, [], *FLAGS[2:])
        router.weave("attach", "10.32.0.1/12", unnamed_namespace)
        ident = f"netns:{Path(unnamed_namespace).stat().st_ino}"
        router.add_name("web.weave.local", ident, "10.32.0.1")
        router.add_name("public.weave.local", ident, "192.0.2.1")
        router.stop()
        name = name_namespace(testbed, unnamed_namespace)
        router = testbed.start(1, [], *FLAGS[2:])
        assert sorted(hostnames(router)) == ["public", "web"]
        router.weave("detach", "10.32.0.1/12", name)
        assert "web" not in hostnames(router)


def test_namespace_that_only_a_socket_holds_does_not_delay_the_clean_up_of_others() -> None:
    with cluster(ipam=RANGE, dns=True) as testbed:
        router = testbed.start(1, [], *FLAGS[2:])
        lingering, web = testbed.attach(1, container=1), testbed.attach(1, container=2)
        router.weave("dns-add", web.namespace, "-h", "web.weave.local")
        with within(lingering.namespace, socket.socket):
            for container in (lingering, web):
                run("ip", "netns", "del", container.namespace)
            wait_until("the name is removed", lambda: not hostnames(router), 40)
            wait_until("the lease ends", lambda: web.namespace not in router.list_allocations(), 80)
            assert lingering.namespace in router.list_allocations()
            # Its successor gets the address, which no other port has then.
            run("ip", "netns", "add", lingering.namespace)
            assert router.weave("attach", lingering.namespace).strip() == lingering.address
            assert run("ip", "-n", router.host.namespace, "-brief", "link").count("vethwepl") == 1


def test_running_container_keeps_one_address_when_its_name_is_deleted_and_reused() -> None:
    with cluster(ipam=RANGE, dns=True) as testbed:
        router = testbed.start(1, [], *FLAGS[2:])
        web = testbed.attach(1)
        router.weave("dns-add", web.namespace, "-h", "web.weave.local")
        with within(web.namespace, lambda: subprocess.Popen(["cat"], stdin=subprocess.PIPE)) as process:
            run("ip", "netns", "del", web.namespace)
            assert router.weave("attach", str(process.pid)).strip() == web.address
            run("ip", "netns", "add", web.namespace)
            assert router.weave("attach", web.namespace).strip() != web.address
            assert (router.weave("attach", str(process.pid)).strip(), hostnames(router)) == (web.address, [])


def test_namespaces_that_swap_their_names_keep_addresses_and_records() -> None:
    with cluster(ipam=RANGE, dns=True) as testbed:
        router = testbed.start(1, [], *FLAGS[2:])
        one, two = testbed.attach(1, container=1), testbed.attach(1, container=2)
        for name, container in (("one", one), ("two", two)):
            router.weave("dns-add", container.namespace, "-h", name)
        spare = f"{testbed.underlay.prefix}-c3"
        for old, new in ((one.namespace, spare), (two.namespace, one.namespace), (spare, two.namespace)):
            run("nsenter", f"--net=/run/netns/{old}", "sh", "-c", f"ip netns attach {new} $$")
            run("ip", "netns", "del", old)
        router.stop()
        router = testbed.start(1, [], *FLAGS[2:])
        assert (router.weave("attach", one.namespace).strip(), hostnames(router)) == (two.address, ["one", "two"])
        assert (router.weave("detach", two.namespace).strip(), hostnames(router)) == (one.address, ["two"])


@pytest.mark.parametrize("crashes", [False, True])
def test_rollback_and_second_upgrade_keep_leases_and_names(unnamed_namespace: str, crashes: bool) -> None:
    with cluster(ipam=RANGE, dns=True) as testbed:
        router = testbed.start(1, [], *FLAGS[2:])
        name, web = name_namespace(testbed, unnamed_namespace), testbed.attach(1, container=2)
        router.weave("attach", name)
        router.weave("dns-add", name, "-h", "renamed")
        router.weave("dns-add", web.address, "192.0.2.2", web.namespace, "-h", "web")
        run("ip", "-n", web.namespace, "address", "add", "10.32.0.99/12", "dev", "ethwe")
        wait_until("the address is adopted", lambda: "10.32.0.99" in router.get("/ip"), 40)
        if not crashes:
            router.weave("dns-add", "192.0.2.3", testbed.underlay.container(3), "-h", "unattached")
            run("ip", "netns", "del", name)

        def read_state() -> tuple[list[str], list[str]]:
            return sorted(cidr for cidrs in router.list_allocations().values() for cidr in cidrs), hostnames(router)

        before = read_state()
        for build in (require_release(LATEST_RELEASE), None):
            router.stop(kill=crashes)
            router = testbed.start(1, [], *FLAGS[2:], build=build)
            await_scan(router)
            assert read_state() == before
        run("ip", "-n", web.namespace, "address", "del", "10.32.0.99/12", "dev", "ethwe")
        wait_until("the adopted address is released", lambda: "10.32.0.99" not in router.get("/ip"), 60)
        router.weave("detach", unnamed_namespace)
        assert list(router.list_allocations()) == [web.namespace] and "renamed" not in hostnames(router)
