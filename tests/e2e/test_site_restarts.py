"""Planned restarts and reboots in a mesh of several sites give no finding, and wait for no failover."""

import contextlib
import time
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import pytest

from lab.wan.gateway import Nat
from lab.wan.testbed import create_wan
from mesh.base.timing import TIMING
from tests.e2e.route_sites import LAN, has_state
from tests.e2e.test_first_mesh import await_output, shell
from tests.e2e.test_one_finding import watch_findings
from tests.matrix.machine import find_missing_prerequisite, machine
from tests.matrix.package import install_package

pytestmark = pytest.mark.timeout(900)


def test_restart_beside_hosts_behind_nat_gives_no_finding():
    with create_wan() as wan, ThreadPoolExecutor() as pool:
        hub, cloud = wan.add_host("hub"), wan.add_host("cloud")
        office = wan.add_host("office", Nat.PORT_PRESERVING, lan_prefix="192.168.7")
        neighbour, laptop = wan.add_lan_host("office2", office), wan.add_host("laptop", Nat.PORT_CHANGING)
        wan.start_star([hub])
        for other in office, neighbour:
            wan.await_way(laptop, other, "direct")
        time.sleep(TIMING.restart_grace)

        def restart(host):
            wan.routers[host].stop()
            router = wan.start(host, [hub])
            return watch_findings([router], lambda: True, 8)

        found = {}
        for host in laptop, neighbour, cloud:
            own = pool.submit(restart, host)
            others = [router for other, router in wan.routers.items() if other != host]
            found[host.name] = watch_findings(others, own.done, 0) | own.result()
        assert found == {name: set() for name in found}


def test_gateway_gives_up_its_routes_at_a_shutdown_but_not_at_a_restart():
    if missing := find_missing_prerequisite():
        pytest.skip(missing)
    with create_wan() as wan, contextlib.ExitStack() as stack:
        sites = wan.add_host("hub"), wan.add_host("office")
        hub, office = (stack.enter_context(machine(site.name, partial(wan.renew_host, site))) for site in sites)
        for host in hub, office:
            host.boot()
            install_package(host)
        hub.weave("init")
        shell(office, hub.weave("invite", "office", "--route", LAN))
        is_in_use = f"{has_state(LAN, 'office', 'in use')} | wc -l"
        await_output(hub, is_in_use, "1")
        shell(office, "systemctl stop weave")
        assert "shut down" not in hub.weave("route")
        shell(office, "systemctl start weave")
        await_output(hub, is_in_use, "1")
        office.shut_down()
        assert "down: the gateway has been shut down" in hub.weave("route")
        office.boot()
        await_output(hub, is_in_use, "1")
