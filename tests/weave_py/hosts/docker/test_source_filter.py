"""A real Docker engine: only containers with CAP_NET_ADMIN can announce another's address."""

import pytest

from lab.net import run, run_ip
from lab.router import wait_until
from tests.weave_py.hosts.docker.docker_host import docker_hosts
from tests.weave_py.hosts.docker.scenarios import derive_ipv6, pings, start

pytestmark = [pytest.mark.release, pytest.mark.timeout(500), pytest.mark.usefixtures("real_engine")]

OTHER, OTHER_MAC = "10.47.0.9", "02:00:00:00:00:01"


def test_only_containers_with_net_admin_announce_other_addresses():
    def announce(interface, address=OTHER):
        return "sh", "-c", f"/bin/busybox arping -U -c 1 -w 1 -I {interface} -s {address} {address}; true"

    def takes_address(*command, address=OTHER):
        run_ip(namespace, f"neigh replace {address} lladdr {OTHER_MAC} dev weave nud stale")
        host.docker(*command)
        return OTHER_MAC not in run("ip", "-n", namespace, "neigh", "show", address)

    with docker_hosts(1, "wf") as (host,):
        start(host, 1, "--ipalloc-range6", "fd12::/64", "--password", "s3cret")
        namespace, gateway = host.host.namespace, host.weave("expose").split()[0]
        host.run("sysctl", "-qw", "net.ipv4.neigh.weave.locktime=0")
        # arping binds its source address.
        unbound = ("--sysctl", "net.ipv4.ip_nonlocal_bind=1")
        once = ("run", "--rm", "--pull", "never", "--network", "weave", *unbound, "busybox")
        assert not takes_address(*once, *announce("ethwe0"))
        # A container's own addresses pass from its first packet on.
        for address in (gateway, str(derive_ipv6(gateway))):
            assert "1 packets received" in host.docker(*once, "ping", "-c", "1", "-w", "30", address)

        for interface, flags in (("ethwe0", ()), ("ethwe", ("--env", "WEAVE_CIDR=net:default"))):
            plain, capable = f"plain-{interface}", f"capable-{interface}"
            for name, rights in ((plain, ()), (capable, ("--cap-add", "NET_ADMIN"))):
                host.container(name, *unbound, *flags, *rights, network="bridge" if flags else "weave")
                wait_until("the container is attached", lambda name=name: pings(host, name, gateway), 60)
            wait_until("it may announce", lambda: takes_address("exec", capable, *announce(interface)), 60)  # noqa: B023
            assert not takes_address("exec", plain, *announce(interface))

        host.kill_router()
        host.launch("--ipalloc-init=consensus=1", "--ipalloc-range6", "fd12::/64", "--password", "s3cret")
        assert pings(host, "plain-ethwe0", gateway)
        assert not takes_address("exec", "plain-ethwe0", *announce("ethwe0"))
        assert takes_address("exec", "capable-ethwe0", *announce("ethwe0"))

        # gVisor takes the address off the interface, and uses it in its own stack.
        own = host.container("own-stack", *unbound)
        ip = ("nsenter", "-n", "-t", host.docker("inspect", "-f", "{{.State.Pid}}", "own-stack"), "ip", "address")
        host.run(*ip, "del", f"{own}/12", "dev", "ethwe0")
        host.run(*ip, "add", f"{OTHER}/12", "dev", "ethwe0")
        wait_until("the filter has followed", lambda: takes_address("exec", "own-stack", *announce("ethwe0")), 60)
        assert takes_address("exec", "own-stack", *announce("ethwe0", own), address=own)
