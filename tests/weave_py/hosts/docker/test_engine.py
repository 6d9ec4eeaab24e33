"""A real Docker engine and a router: containers join the mesh by `--network weave`."""

import pytest

from lab.net import LabError
from lab.router import wait_until
from tests.weave_py.hosts.docker.docker_host import docker_hosts
from tests.weave_py.hosts.docker.scenarios import (
    EXAMPLE,
    MESH,
    derive_ipv6,
    list_leftovers,
    pings,
    resolve_name,
    snapshot_resources,
    start,
)

pytestmark = [pytest.mark.release, pytest.mark.timeout(500), pytest.mark.usefixtures("real_engine")]


@pytest.mark.usefixtures("real_compose")
def test_containers_on_two_hosts_keep_connectivity_and_names_across_restarts():
    with docker_hosts(2, "wd") as (one, two):
        start(one, 2, two.host.address)
        start(two, 2, one.host.address)
        web, store = one.container("web"), two.container("store", "--network-alias", "data")
        assert web and store and web != store
        wait_until("a way to the other host", lambda: pings(one, "web", store), 30)
        assert pings(two, "store", web)
        wait_until(
            "names on both hosts", lambda: (resolve_name(one, "data"), resolve_name(two, "web")) == (store, web), 30
        )
        # The same address twice on a host is refused; Weave Net gives it to both.
        with pytest.raises(LabError, match="in use on this host"):
            one.container("again", "--ip", web)
        one.docker("rm", "-f", "again")

        # A running container keeps its address and name, whichever program restarts.
        one.kill_router()
        one.launch("--ipalloc-init=consensus=2", two.host.address)
        wait_until("its name again", lambda: resolve_name(two, "web") == web, 30)
        wait_until("its way again", lambda: pings(two, "store", web), 30)
        one.docker("rename", "web", "shop")
        wait_until("its new name", lambda: (resolve_name(two, "shop"), resolve_name(two, "web")) == (web, ""), 30)
        one.docker("rm", "-f", "shop")
        wait_until("no name", lambda: not resolve_name(two, "shop"), 30)
        assert list_leftovers(one) == []

        # The unchanged Compose example, queried from the other host.
        one.compose(EXAMPLE, "up", "-d")
        ask = ("wget", "-qO-", "http://db:8080/hostname")
        name = one.compose(EXAMPLE, "exec", "-T", "web", *ask)
        assert name.strip()
        wait_until("the service's name", lambda: resolve_name(two, "db"), 30)
        words = two.weave("dns-args").split()
        far = (*words, "busybox", "wget", "-qO-", "http://db.weave.local:8080/hostname")
        assert two.docker("run", "--rm", "--pull", "never", "--network", "weave", *far) == name.strip()
        one.compose(EXAMPLE, "down", "-t", "0")
        wait_until("nothing left", lambda: list_leftovers(one) == [], 60)


def test_mac_internal_and_ipv6_options_take_effect():
    with docker_hosts(1, "wn") as (host,):
        start(host, 1, "--ipalloc-range6", "fd12::/64")
        mac = "02:42:ac:11:00:77"
        host.container("chosen", "--mac-address", mac)
        assert mac in host.docker("exec", "chosen", "ip", "link")
        host.docker("network", "create", *MESH, "--internal", "--subnet", "10.40.0.0/24", "inner")
        assert host.container("alone", network="inner").startswith("10.40.0.")
        assert "eth0" not in host.docker("exec", "alone", "ip", "-o", "link")
        with pytest.raises(LabError, match="--ipam-driver weavemesh"):
            host.docker("network", "create", "-d", "weavemesh", "same-everywhere")

        host.docker("network", "create", *MESH, "--ipv6", "--subnet", "10.41.0.0/24", "--subnet", "fd12::/64", "both")
        one, two = (host.container(name, network="both") for name in ("six", "seven"))
        assert one != two
        wait_until("a way over IPv6", lambda: pings(host, "six", str(derive_ipv6(two))), 30)

        # Beside Docker's own networks: by a variable or a label, known by name to our commands.
        label = "works.weave.cidr=net:10.32.0.0/16"
        for name, *flags in (("marked", "-e", "WEAVE_CIDR="), ("labelled", "-l", label)):
            host.container(name, *flags, network="bridge")
            wait_until(f"the address of {name}", lambda n=name: resolve_name(host, n), 30)
            shown = host.weave("ps", name)
            assert all(f" {address}/" in shown for address in resolve_name(host, name).split())
        # The router started before the engine made its bridge, and serves names there all the same.
        ask = ("exec", "marked", "nslookup", "alone.weave.local", "172.17.0.1")
        wait_until("names at Docker's bridge", lambda: "10.40.0." in host.docker(*ask, check=False), 60)

        # Started and removed in a row, they leave nothing.
        names = [f"c{number}" for number in range(10)]
        for name in names:
            host.container(name)
        host.docker("rm", "-f", *names, "chosen", "alone", "six", "seven", "marked", "labelled")
        wait_until("nothing left", lambda: list_leftovers(host) == [] and not resolve_name(host, "c1"), 60)


@pytest.mark.timeout(1200)
def test_many_short_lived_containers_leak_nothing():
    """They leave no interface, address or name behind."""
    with docker_hosts(1, "wm") as (host,):
        start(host)
        stays = host.container("stays")
        wait_until("its name", lambda: resolve_name(host, "stays") == stays, 30)
        before = snapshot_resources(host)
        assert before[1] == 1, "the DNS server listens on Docker's bridge, so only the container has an address"
        for number in range(200):
            host.container(f"c{number}")
            if number % 50 == 0:
                wait_until("its name", lambda n=number: resolve_name(host, f"c{n}"), 30)
                assert snapshot_resources(host) != before
            host.docker("rm", "-f", f"c{number}")
        wait_until("nothing left", lambda: snapshot_resources(host) == before, 60)


def test_swarm_services_connect_through_the_managed_plugin():
    """Services on two hosts, by the managed plugin; virtual addresses need IPVS in the kernel."""
    with docker_hosts(2, "ws") as (one, two):
        start(one, 2, two.host.address)
        start(two, 2, one.host.address)
        one.docker("swarm", "init", "--advertise-addr", one.host.address)
        token = one.docker("swarm", "join-token", "-q", "worker")
        two.docker("swarm", "join", "--token", token, f"{one.host.address}:2377")
        for host in (one, two):
            host.weave("setup-swarm")
            host.weave("setup-swarm")
        one.docker("network", "create", "-d", "weave-swarm:latest", "--attachable", "--subnet", "10.50.0.0/16", "all")
        spread = ("--endpoint-mode", "dnsrr", "--mode", "global", "--network", "all", "--no-resolve-image")
        one.docker("service", "create", "--detach", "--name", "svc", *spread, "busybox")

        def members(host) -> list[str]:
            return host.docker("ps", "-q", "--filter", "name=svc").split()

        wait_until("the service on both hosts", lambda: bool(members(one) and members(two)), 90)
        (there,) = members(two)
        template = '{{(index .NetworkSettings.Networks "all").IPAddress}}'
        address = two.docker("inspect", "-f", template, there)
        wait_until("the way between them", lambda: pings(one, members(one)[0], address), 60)
        one.docker("service", "rm", "svc")
        wait_until("no interface left", lambda: not any("vethwl" in line for line in list_leftovers(two)), 60)


@pytest.mark.parametrize("first", ["engine", "router", "socket unit"])
def test_containers_with_a_restart_policy_return_after_a_power_failure(first):
    """Containers with a restart policy return, also where the engine gave up on them because no router ran."""
    with docker_hosts(1, "wd") as (host,):
        start(host)
        host.container("web", "--restart", "always")
        wait_until("its name", lambda: resolve_name(host, "web"), 30)
        host.container("db")
        host.docker("restart", "-t", "0", "db")
        wait_until("its name after a restart", lambda: resolve_name(host, "db") == host.address("db") != "", 30)
        host.stop_engine(kill=True)
        host.start_engine()
        wait_until("its name with a new engine", lambda: resolve_name(host, "web") == host.address("web") != "", 60)
        host.lose_power()
        if first == "engine":
            host.start_engine()
            assert not host.address("web")
        if first == "socket unit":
            # Nobody accepts for a while: the engine waits, and gives nothing up.
            host.start_by_socket_unit(5.0)
            host.start_engine()
            assert host.address("web")
        else:
            host.launch("--ipalloc-init=consensus=1")
        if first == "router":
            host.start_engine()
        wait_until("the container", lambda: host.address("web"), 60)
        wait_until("its name", lambda: resolve_name(host, "web") == host.address("web"), 30)
