"""The rules against the IP sockets of a process with CAP_NET_RAW spare the router and the host's own addresses."""

import socket
import subprocess
import sys
from collections.abc import Iterator

import pytest

from lab.net import inside, run
from lab.router import socket_in, wait_until
from linux.nft.features import has_priority_for_net_raw
from mesh.base.config import ROUTER_PRIORITY
from tests.cgroups import create_cgroup, enter_cgroup
from tests.namespaces import namespace, within
from tests.weave_py.policy.frames import make_datagram
from weave_py.router.bridge.firewall.plan import FirewallPlan
from weave_py.router.bridge.firewall.rules import Firewall

PLAN = FirewallPlan("weave", mesh_port=6783, distrusts_net_raw=True)
_IPV6_FREEBIND = 78
# It checks its rules for each line of input.
_ROUTER = f"""
import sys
from weave_py.router.bridge.firewall.plan import *
from weave_py.router.bridge.firewall.rules import *
firewall = Firewall({PLAN!r})
for _ in sys.stdin:
    print(bool(firewall.restore_missing()), flush=True)
"""
pytestmark = pytest.mark.skipif(not has_priority_for_net_raw(), reason="needs Linux 5.17")


@pytest.fixture
def host() -> Iterator[str]:
    with namespace() as name:
        run("ip", "-n", name, "link", "add", "weave", "up", "type", "veth", "peer", "other")
        for command in ("link set other up", "link set lo up", "address add 10.32.0.254/12 dev weave"):
            run("ip", "-n", name, *command.split())
        yield name


def is_sent(sock: socket.socket, to: tuple, payload: bytes = b"frame") -> bool:
    with sock:
        try:
            sock.sendto(payload, to)
        except PermissionError:
            return False
    return True


def is_router(host: str, cgroup) -> bool:
    """Whether a socket of this cgroup, with the router's priority, may broadcast to sleeve's port."""
    with enter_cgroup(cgroup):
        sock = socket_in(host, socket.SOCK_DGRAM)
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_PRIORITY, ROUTER_PRIORITY)
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, b"lo")
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_BROADCAST, 1)
    return is_sent(sock, ("255.255.255.255", 6783))


def start_router(host: str, cgroup, *prefix: str) -> subprocess.Popen:
    with enter_cgroup(cgroup):
        command = inside(host, *prefix, sys.executable, "-c", _ROUTER)
        return subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)


def rewrites_rules(router: subprocess.Popen) -> bool:
    print(file=router.stdin, flush=True)
    return {"True\n": True, "False\n": False}[router.stdout.readline()]


def test_router_in_a_cgroup_namespace_is_recognised_also_by_a_saved_ruleset(host):
    with create_cgroup() as own, create_cgroup() as other, start_router(host, own, "unshare", "--cgroup") as router:
        assert rewrites_rules(router)
        assert is_router(host, own) and not is_router(host, other)
        saved = run(*inside(host, "nft", "list", "ruleset"))
        assert own.name not in saved
        run(*inside(host, "nft", "-f", "-"), stdin=f"flush ruleset\n{saved}")
        assert is_router(host, own) and not is_router(host, other)
        # nft has compiled some rules to other expressions than ours.
        assert rewrites_rules(router) and not rewrites_rules(router)
        assert is_router(host, own) and not is_router(host, other)


def test_rules_follow_a_router_that_is_moved_or_restarted(host):
    with create_cgroup() as first, create_cgroup() as second:
        with start_router(host, first) as router:
            assert rewrites_rules(router) and not is_router(host, second)
            (second / "cgroup.procs").write_text(str(router.pid))
            assert rewrites_rules(router)
            assert is_router(host, first) and is_router(host, second)
        with start_router(host, second) as router:
            assert rewrites_rules(router)
        assert is_router(host, second) and not is_router(host, first)


def test_router_that_cannot_find_its_cgroup_is_not_locked_out(host):
    with create_cgroup() as own, start_router(host, own, "setpriv", "--bounding-set=-sys_admin") as router:
        assert rewrites_rules(router) and is_router(host, own)


def test_root_cgroup_does_not_distinguish_a_router_even_in_a_cgroup_namespace():
    ask = "from weave_py.router.bridge.firewall.router_cgroup import *; print(is_router_distinct())"
    command = ("unshare", "--cgroup", sys.executable, "-c", ask)
    with create_cgroup() as own:
        assert run(*command).strip() == str(own.parent.stat().st_ino != 1)
        with enter_cgroup(own):
            assert run(*command).strip() == "True"


@pytest.mark.parametrize("distrusts", [True, False])
def test_ipv6_source_must_be_an_address_of_the_host_only_under_distrust(host, distrusts):
    within(host, Firewall(PLAN._replace(distrusts_net_raw=distrusts)).apply)
    for address in ("fe80::1/64", "fd12::1/64"):
        run("ip", "-n", host, "address", "add", address, "dev", "weave", "nodad")
    index = within(host, lambda: socket.if_nametoindex("weave"))

    def is_sent_from(source: str) -> bool:
        sock = socket_in(host, socket.SOCK_DGRAM, socket.AF_INET6)
        sock.setsockopt(socket.IPPROTO_IPV6, _IPV6_FREEBIND, 1)
        sock.bind((source, 0, 0, index))
        return is_sent(sock, ("fe80::9", 9, 0, index))

    wait_until("the host's addresses pass", lambda: is_sent_from("fe80::1") and is_sent_from("fd12::1"), 60)
    assert [is_sent_from("fe80::2"), is_sent_from("fd12::2")] == [not distrusts] * 2


@pytest.mark.parametrize("port", ["vethwepl1234567", "vethwl123456789"])
def test_raw_socket_on_a_containers_port_sends_only_from_an_address_of_the_host(host, port):
    within(host, Firewall(PLAN).apply)
    run("ip", "-n", host, "link", "add", port, "up", "type", "veth", "peer", "ethwe")
    run("ip", "-n", host, "link", "set", "ethwe", "up")

    def is_sent_from(source: str) -> bool:
        sock = within(host, lambda: socket.socket(socket.AF_INET, socket.SOCK_RAW, socket.IPPROTO_RAW))
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, port.encode())
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_BROADCAST, 1)
        return is_sent(sock, ("255.255.255.255", 0), make_datagram(source, "255.255.255.255", b"frame")[2:])

    assert is_sent_from("10.32.0.254") and not is_sent_from("10.32.0.1")
