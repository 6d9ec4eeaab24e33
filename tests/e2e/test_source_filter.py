"""An attached container without CAP_NET_ADMIN cannot take another's address. One with it can move addresses."""

import contextlib
import subprocess
import sys
from pathlib import Path

import pytest

from lab.net import inside, run, run_ip
from lab.releases import LATEST_RELEASE
from lab.router import RANGE, wait_until
from lab.traffic import ping
from tests.clusters import cluster
from tests.namespaces import namespace
from tests.releases import require_release

WITHOUT_NET_ADMIN = ("setpriv", "--bounding-set=-net_admin", "--inh-caps=-net_admin")
# Twenty gratuitous ARPs, for which CAP_NET_RAW suffices.
_ANNOUNCE = """
import socket, sys
with socket.socket(socket.AF_PACKET, socket.SOCK_DGRAM) as sock:
    sock.bind(("ethwe", 0x806))
    sender = sock.getsockname()[4] + socket.inet_aton(sys.argv[1])
    for _ in range(20):
        sock.sendto(bytes.fromhex("0001080006040001") + sender * 2, ("ethwe", 0x806, 0, 0, b"\\xff" * 6))
"""


class Mesh:
    """A hub, and a host that has the hub in its ARP cache and runs the containers."""

    def __init__(self, testbed, stack, build=None):
        self.testbed, self.stack = testbed, stack
        self.hub = testbed.start(1, [], password="s3cret").weave("expose").strip()
        self.router = testbed.start(2, [1], password="s3cret", build=build)
        self.router.weave("expose")
        self.host = self.router.host.namespace
        run(*inside(self.host, "sysctl", "-qw", "net.ipv4.neigh.weave.locktime=0"))
        self.await_ping(self.host)

    def restart(self):
        self.router = self.testbed.start(2, [1], password="s3cret")

    def await_ping(self, source, device=""):
        wait_until("the hub answers", lambda: ping(source, self.hub, count=1, device=device), 60)

    def start_container(self, *wrapper, name=""):
        name = name or self.stack.enter_context(namespace())
        process = self.stack.enter_context(subprocess.Popen(inside(name, *wrapper, "sleep", "infinity")))
        self.stack.callback(process.kill)
        wait_until("the container runs", lambda: Path(f"/proc/{process.pid}/comm").read_text() == "sleep\n", 60)
        return name

    def takes_address(self, container, address=""):
        """Return whether the container's announcements reach the host's ARP cache."""
        address = address or self.hub
        mac = run(*inside(container, "cat", "/sys/class/net/ethwe/address")).strip()
        run_ip(self.host, f"neigh replace {address} lladdr 02:00:00:00:00:01 dev weave nud stale")
        run(*inside(container, *WITHOUT_NET_ADMIN, sys.executable, "-c", _ANNOUNCE, address))
        is_taken = mac in run("ip", "-n", self.host, "neigh", "show", address)
        run_ip(self.host, f"neigh del {address} dev weave")
        return is_taken


@contextlib.contextmanager
def open_mesh(build=None):
    with cluster(ipam=RANGE) as testbed, contextlib.ExitStack() as stack:
        yield Mesh(testbed, stack, build)


@pytest.mark.gate
def test_only_a_container_with_net_admin_can_announce_the_address_of_a_host():
    with open_mesh() as mesh:
        plain, capable = mesh.start_container(*WITHOUT_NET_ADMIN), mesh.start_container()
        for container in (plain, capable):
            mesh.router.weave("attach", container)
            mesh.await_ping(container)
        assert mesh.takes_address(capable) and not mesh.takes_address(plain)
        remedy = f"weave attach --any-source {plain}"
        wait_until(
            "the doctor reports it", lambda: remedy in " ".join(mesh.router.weave("doctor", check=False).split()), 60
        )
        mesh.router.weave(*remedy.split()[1:])
        assert mesh.takes_address(plain) and "--any-source" not in mesh.router.weave("doctor", check=False)


def test_capabilities_in_a_new_user_namespace_do_not_count():
    with open_mesh() as mesh:
        container = mesh.start_container(*WITHOUT_NET_ADMIN, "unshare", "--user", "--map-root-user")
        mesh.router.weave("attach", container)
        assert not mesh.takes_address(container)


def test_any_source_with_an_address_attaches_the_container():
    with open_mesh() as mesh:
        container = mesh.start_container(*WITHOUT_NET_ADMIN)
        assert mesh.router.weave("attach", "--any-source", "10.32.0.77/12", container).split() == ["10.32.0.77"]
        assert mesh.takes_address(container)


def test_filter_follows_addresses_with_and_without_a_router():
    with open_mesh() as mesh:
        container = mesh.start_container(*WITHOUT_NET_ADMIN)
        first = mesh.router.weave("attach", container).strip()
        mesh.router.stop()
        assert not mesh.takes_address(container, "10.32.0.77")
        mesh.router.weave("attach", "10.32.0.77/12", container)
        assert mesh.takes_address(container, "10.32.0.77")
        mesh.router.weave("detach", f"{first}/12", container)
        assert mesh.takes_address(container, "10.32.0.77") and not mesh.takes_address(container, first)

        mesh.restart()
        mesh.await_ping(container)
        assert not mesh.takes_address(container)
        # The operator may add an address to any interface, and change the MAC address.
        run_ip(container, "addr add 10.32.0.78/32 dev lo", "link set ethwe address 02:00:00:00:00:78")
        wait_until("the address is permitted", lambda: mesh.takes_address(container, "10.32.0.78"), 60)
        run_ip(container, "addr del 10.32.0.78/32 dev lo")
        wait_until("the address is refused", lambda: not mesh.takes_address(container, "10.32.0.78"), 60)


def test_allocated_address_is_permitted_off_the_interface_until_it_is_detached():
    with open_mesh() as mesh:
        container = mesh.start_container(*WITHOUT_NET_ADMIN)
        allocated = ("10.32.0.75", "10.32.0.76", "10.32.0.77")
        for address in allocated:
            mesh.router.weave("attach", f"{address}/12", container)
        run_ip(container, "addr add 10.32.0.78/32 dev ethwe")
        wait_until("the address is permitted", lambda: mesh.takes_address(container, "10.32.0.78"), 60)
        # gVisor does this, and then uses the addresses in its own stack.
        run_ip(container, "addr flush dev ethwe to 10.32.0.0/12", "addr add 10.32.0.79/32 dev ethwe")
        wait_until("the filter has followed", lambda: not mesh.takes_address(container, "10.32.0.78"), 60)
        assert all(mesh.takes_address(container, address) for address in allocated)
        mesh.router.weave("detach", "10.32.0.76/12", container)
        assert [mesh.takes_address(container, address) for address in allocated] == [True, False, True]


def test_container_that_starts_after_the_attach_is_filtered_at_its_next_change():
    with open_mesh() as mesh:
        container = mesh.stack.enter_context(namespace())
        before = mesh.router.report()["Bindings"]["Own"]
        mesh.router.weave("attach", container)
        wait_until("the router has seen the port", lambda: mesh.router.report()["Bindings"]["Own"] > before, 60)
        mesh.start_container(*WITHOUT_NET_ADMIN, name=container)
        run_ip(container, "addr add 10.32.0.78/32 dev lo")
        wait_until("the container is filtered", lambda: not mesh.takes_address(container), 60)
        mesh.await_ping(container)


def test_container_of_the_last_release_gets_its_filter_at_the_upgrade():
    release = require_release(LATEST_RELEASE)
    with open_mesh(release) as mesh:
        plain, capable = mesh.start_container(*WITHOUT_NET_ADMIN), mesh.start_container()
        own_stack = mesh.start_container(*WITHOUT_NET_ADMIN)
        for container in (plain, capable, own_stack):
            address = run(
                *inside(mesh.host, "env", "-C", str(release), sys.executable, "-m", "weave_py.cli", "attach", container)
            )
        run_ip(own_stack, "addr flush dev ethwe")
        assert mesh.takes_address(plain)
        mesh.router.stop()
        mesh.restart()
        wait_until("the container is filtered", lambda: not mesh.takes_address(plain), 60)
        mesh.await_ping(plain)
        assert mesh.takes_address(capable) and mesh.takes_address(own_stack, address.strip())


def test_exemption_of_a_namespace_without_a_process_holds_for_its_later_programs():
    with open_mesh() as mesh:
        exempt, other = (mesh.stack.enter_context(namespace()) for _ in range(2))
        mesh.router.weave("attach", "--any-source", exempt)
        mesh.router.weave("attach", other)
        for name in (exempt, other):
            mesh.start_container(*WITHOUT_NET_ADMIN, name=name)
        mesh.router.stop()
        mesh.restart()
        wait_until("the router has judged the containers", lambda: not mesh.takes_address(other), 60)
        assert mesh.takes_address(exempt)
