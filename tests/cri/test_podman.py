"""podman as the runtime: it asks for versions, names namespaces and requests addresses in other ways than containerd.

podman 5 knows no CNI, and calls netavark, which calls our plugin. WEAVE_TEST_PODMAN names the folder of another
release (`script/debian-release`) that brings podman.
"""

import contextlib
import json
import os
import re
import shutil
import sys
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest

from lab.net import NETNS, LabError, run
from lab.router import RANGE, wait_until
from lab.traffic import lookup
from linux.nft.own_tables import HOST_PORTS
from tests.clusters import Cluster, cluster
from tests.cri.runtime import PLUGINS, pause_image
from tests.weave_py.router.cni.plugin import CNI_SHIM
from weave_py.hosts.docker.netavark import install_driver
from weave_py.router.cni.conflist import render_configuration

MANUAL = Path(__file__).parents[2] / "docs/hosts/podman.md"
_RELEASE = os.environ.get("WEAVE_TEST_PODMAN", "")
_PROGRAMS = f"{_RELEASE}/bin:{os.environ['PATH']}" if _RELEASE else os.environ["PATH"]


def missing() -> str:
    """What is lacking here; empty if nothing."""
    programs = [name for name in ("podman", "runc", "gcc") if shutil.which(name, path=_PROGRAMS) is None]
    if programs:
        return "no podman: apt-get install podman runc gcc"
    if not (PLUGINS / "portmap").exists():
        return f"{PLUGINS} lacks plugins: apt-get install containernetworking-plugins"
    return ""


pytestmark = pytest.mark.skipif(bool(missing()), reason=missing() or "-")


@dataclass(slots=True)
class Podman:
    """podman with storage and networks of its own, on a node."""

    made: Cluster
    directory: Path

    def __call__(self, *words: str) -> str:
        return self.run("podman", "--cgroup-manager", "cgroupfs", *words)

    def run(self, *command: str) -> str:
        """A command on the node, for which podman has this storage."""
        variables = [
            f"CONTAINERS_CONF={self.directory}/containers.conf",
            f"CONTAINERS_STORAGE_CONF={self.directory}/storage.conf",
            f"HOME={self.directory}",
            f"PATH={_PROGRAMS}",
        ]
        # Not `ip netns exec`: control groups have to be there.
        node = f"--net={NETNS / self.made.underlay.host(1).namespace}"
        return run("nsenter", node, "env", *variables, *command).strip()

    @property
    def knows_cni(self) -> bool:
        """Up to version 4."""
        return int(run("env", f"PATH={_PROGRAMS}", "podman", "--version").split()[-1].partition(".")[0]) < 5

    def address(self, name: str, network: str = "weave") -> str:
        found = json.loads(self("inspect", name))[0]["NetworkSettings"]["Networks"][network]
        assert isinstance(found["IPAddress"], str)
        return found["IPAddress"]


@pytest.fixture(scope="module")
def podman(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Podman]:
    with cluster(ipam=RANGE, dns=True) as made:
        found = Podman(made, tmp_path_factory.mktemp("podman"))
        with pytest.MonkeyPatch.context() as patch:
            patch.setenv("CONTAINERS_STORAGE_CONF", f"{found.directory}/storage.conf")
            made.start(1, [], "--socket", str(made.directory / "h1/weaver.sock"))
        with configure_podman(found):
            yield found


@contextlib.contextmanager
def configure_podman(found: Podman) -> Iterator[None]:
    """Give podman its files and an image. The router of host 1 must listen on its `weaver.sock`."""
    made = found.made
    plugins, networks = found.directory / "plugins", found.directory / "net.d"
    plugins.mkdir()
    networks.mkdir()
    for plugin in PLUGINS.iterdir():
        (plugins / plugin.name).symlink_to(plugin)
    # A container that ends is cleaned up by a process of its own, which has no variables of ours.
    here = made.directory / "h1"
    for name in ("weave-net", "weave-portmap"):
        (found.directory / name).symlink_to(CNI_SHIM)
        (plugins / name).write_text(
            f"#!/bin/sh\nexport WEAVE_CNI_SOCKET={here}/weaver.sock WEAVE_CNI_SPOOL={here}/cni\n"
            f"exec {found.directory}/{name}\n"
        )
        (plugins / name).chmod(0o755)
    (networks / "10-weave.conflist").write_text(render_configuration(True))
    cni = f'network_backend = "cni"\nnetwork_config_dir = "{networks}"\ncni_plugin_dirs = ["{plugins}"]\n'
    # netavark's plugin finds the router by variables, too.
    own = install_driver(found.directory / "netavark")
    own.write_text(
        f"#!/bin/sh\nexport WEAVE_CNI_SOCKET={here}/weaver.sock WEAVE_CNI_SPOOL={here}/cni\n"
        f"{own.read_text().partition(chr(10))[2]}"
    )
    netavark = f'network_config_dir = "{networks}"\nnetavark_plugin_dirs = ["{own.parent}"]\n'
    conmon = shutil.which("conmon", path=_PROGRAMS)
    (found.directory / "containers.conf").write_text(
        f'[containers]\ndefault_ulimits = ["nofile=1024:1024", "nproc=1024:1024"]\nseccomp_profile = "unconfined"\n'
        f'[engine]\nruntime = "runc"\nevents_logger = "file"\nconmon_path = ["{conmon}"]\n'
        f'helper_binaries_dir = ["{_RELEASE}/bin", "/usr/lib/podman"]\n'
        f"[network]\n{cni if found.knows_cni else netavark}"
    )
    policy = found.directory / ".config/containers/policy.json"
    policy.parent.mkdir(parents=True)
    policy.write_text('{"default": [{"type": "insecureAcceptAnything"}]}')
    (found.directory / "storage.conf").write_text(
        f'[storage]\ndriver = "vfs"\nrunroot = "{found.directory}/run"\ngraphroot = "{found.directory}/graph"\n'
    )
    image = found.directory / "pause.tar"
    image.write_bytes(pause_image(found.directory))
    found("load", "-q", "-i", str(image))
    try:
        yield
    finally:
        with contextlib.suppress(Exception):
            found("rm", "-a", "-f", "-t", "1")


def test_started_containers_can_be_attached(podman: Podman) -> None:
    router, addresses = podman.made.routers[1], []
    for name in ("first", "second"):
        podman("run", "-d", "--name", name, "--network", "none", "localhost/pause:1")
        addresses.append(podman.run(sys.executable, "-m", "weave_py.cli", "attach", name))
    pid = podman("inspect", "-f", "{{.State.Pid}}", "first")
    run("nsenter", f"--net=/proc/{pid}/ns/net", "ping", "-c", "1", "-W", "3", addresses[1])
    podman("rm", "-f", "-t", "1", "first", "second")
    wait_until("their ports are gone", lambda: "vethwepl" not in run("ip", "-n", router.host.namespace, "link"), 10)


@pytest.mark.gate
def test_podman_containers_join_the_mesh_through_cni(podman: Podman) -> None:
    if not podman.knows_cni:
        pytest.skip("this podman knows no CNI")
    router = podman.made.routers[1]
    image = "localhost/pause:1"
    one = podman("run", "-d", "--name", "one", "--network", "weave", "-p", "18081:8080", image)
    podman("run", "-d", "--name", "two", "--network", "weave", "--ip", "10.33.0.7", image)
    assert podman.address("two") == "10.33.0.7"
    assert one in router.get("/ip")
    pid = podman("inspect", "-f", "{{.State.Pid}}", "one")
    run("nsenter", f"--net=/proc/{pid}/ns/net", "ping", "-c", "1", "-W", "3", "10.33.0.7")
    rules = podman.run("nft", "list", "table", "inet", HOST_PORTS.name)
    assert "18081" in rules and podman.address("one") in rules
    podman("rm", "-f", "-t", "1", "one", "two")
    wait_until("the port is closed", lambda: "18081" not in podman.run("nft", "list", "ruleset"), 10)
    wait_until("no address is held", lambda: one not in router.get("/ip") and "10.33.0.7" not in router.get("/ip"), 10)
    assert "vethwepl" not in run("ip", "-n", podman.made.underlay.host(1).namespace, "link")


@pytest.mark.gate
def test_podman_containers_join_the_mesh_through_netavark(podman: Podman) -> None:
    if podman.knows_cni:
        pytest.skip("this podman knows no plugins of netavark")
    router, image = podman.made.routers[1], "localhost/pause:1"
    podman("network", "create", "-d", "weave", "weave")
    podman("network", "create", "-d", "weave", "--subnet", "10.40.0.0/24", "small")
    one = podman("run", "-d", "--name", "one", "--network", "weave", image)
    podman("run", "-d", "--name", "two", "--network", "weave:ip=10.33.0.7", image)
    assert podman.address("two") == "10.33.0.7"
    assert one in router.get("/ip")
    pid = podman("inspect", "-f", "{{.State.Pid}}", "one")
    run("nsenter", f"--net=/proc/{pid}/ns/net", "ping", "-c", "1", "-W", "3", "10.33.0.7")
    podman("run", "-d", "--name", "three", "--network", "small", image)
    assert podman.address("three", "small").startswith("10.40.0.")
    with pytest.raises(LabError, match="publish them on another --network"):
        podman("run", "-d", "--network", "weave", "-p", "18081:8080", image)
    podman("rm", "-a", "-f", "-t", "1")
    wait_until("no address is held", lambda: one not in router.get("/ip") and "10.33.0.7" not in router.get("/ip"), 10)
    assert "vethwepl" not in run("ip", "-n", podman.made.underlay.host(1).namespace, "link")


def test_container_keeps_a_name_server_when_one_of_two_networks_is_disconnected(podman: Podman) -> None:
    if podman.knows_cni:
        pytest.skip("this podman knows no plugins of netavark")
    for network, subnet in (("left", "10.42.0.0/24"), ("right", "10.43.0.0/24")):
        podman("network", "create", "-d", "weave", "--subnet", subnet, network)
    podman("run", "-d", "--name", "both", "--network", "left,right", "localhost/pause:1")
    (container,) = json.loads(podman("inspect", "both"))
    for network in ("left", "right"):
        podman("network", "disconnect", network, "both")
        servers = re.findall(r"nameserver (\S+)", Path(container["ResolvConfPath"]).read_text())
        assert len(servers) == 1
        assert lookup(Path(container["NetworkSettings"]["SandboxKey"]).name, "both.weave.local", servers[0])
        podman("network", "connect", network, "both")
    podman("rm", "-f", "-t", "1", "both")


def test_podman_passes_network_options_to_the_netavark_plugin(podman: Podman) -> None:
    """How podman passes its options to the plugin; tests/weave_py/cli/test_netavark.py has the whole list."""
    if podman.knows_cni:
        pytest.skip("this podman knows no plugins of netavark")
    router, image = podman.made.routers[1], "localhost/pause:1"
    flags = set(re.findall(r"(?m)^ +(?:-\w, )?(--[\w-]+)", podman("network", "create", "--help")))
    assert {flag for flag in flags if f"`{flag}" not in MANUAL.read_text()} == set()
    for words in (
        "--gateway 10.41.0.1 --subnet 10.41.0.0/24",
        "--ip-range 10.41.0.0/25 --subnet 10.41.0.0/24",
        "--ipam-driver host-local",
        "--interface-name br7",
        "--dns 192.0.2.53",
        "--ipv6",
        "--opt isolate=true",
    ):
        with pytest.raises(LabError, match=f"failed: .*{words.split()[0]}"):
            podman("network", "create", "-d", "weave", *words.split(), "refused")
    words = "--internal --subnet 10.41.0.0/24 -o mtu=1300 --route 192.0.2.0/24,10.41.0.9,7 --label a=b"
    podman("network", "create", "-d", "weave", *words.split(), "back")
    network = "back:alias=store,ip=10.41.0.5,mac=02:00:00:00:41:05,interface_name=back0"
    podman("run", "-d", "--name", "db", "--network", network, image)
    (container,) = json.loads(podman("inspect", "db"))
    enter = ("nsenter", f"--net=/proc/{container['State']['Pid']}/ns/net")
    assert re.search("mtu 1300 .* 02:00:00:00:41:05", run(*enter, "ip", "-o", "link", "show", "back0"))
    routes = run(*enter, "ip", "route")
    assert "default" not in routes and "192.0.2.0/24 via 10.41.0.9 dev back0" in routes
    assert f"nameserver {router.await_dns_address()}" in Path(container["ResolvConfPath"]).read_text()
    assert router.weave("dns-lookup", "store") == "10.41.0.5\n"
    with pytest.raises(LabError, match="host_interface_name: the router"):
        podman("run", "-d", "--network", "back:host_interface_name=port7", image)
    podman("network", "create", "-d", "weave", "--disable-dns", "plain")
    podman("run", "-d", "--name", "own", "--network", "plain", "--dns", "192.0.2.53", image)
    assert "nameserver 192.0.2.53" in Path(podman("inspect", "-f", "{{.ResolvConfPath}}", "own")).read_text()
    podman("network", "create", "-d", "weave", "-o", "ignore_published_ports=true", "beside")
    podman("run", "-d", "--network", "beside", "--network", "podman", "-p", "18082:8080", image)
    assert "18082" in podman.run("nft", "list", "ruleset") + podman.run("iptables-save")
    podman("rm", "-a", "-f", "-t", "1")
    wait_until("their names are gone", lambda: not router.weave("status", "dns").strip(), 30)


def test_fixture_uses_private_podman_storage(podman: Podman) -> None:
    assert str(podman.directory) in podman("info", "-f", "{{.Store.GraphRoot}}")
    assert os.path.exists(podman.directory / "graph")


def test_container_with_a_static_address_survives_a_network_reload(podman: Podman) -> None:
    network = "weave" if podman.knows_cni else podman("network", "create", "-d", "weave", "reloaded")
    podman("run", "-d", "--name", "static", "--network", network, "--ip", "10.33.0.8", "localhost/pause:1")
    pid = podman("inspect", "-f", "{{.State.Pid}}", "static")
    podman.run(sys.executable, "-m", "weave_py.cli", "dns-add", "static", "-h", "added.weave.local")
    for _ in range(2):
        podman("network", "reload", "static")
        assert "added" in podman.made.routers[1].weave("status", "dns")
        assert "10.33.0.8/12" in run("nsenter", f"--net=/proc/{pid}/ns/net", "ip", "address")
    podman("rm", "-f", "-t", "1", "static")


def test_replicas_follow_podman_s_health_checks(podman: Podman) -> None:
    router, flags = podman.made.routers[1], ("run", "-d", "--network", "none")
    # The check runs only on request.
    program = podman.directory / "check"
    program.write_bytes(b"")
    program.chmod(0o755)
    check = "--health-cmd", "CMD /check", "--health-interval", "disable", "--health-retries", "1"
    podman(*flags, "--name", "plain", "localhost/pause:1")
    podman(*flags, "--name", "checked", "-v", f"{program}:/check", *check, "localhost/pause:1")
    plain, checked = (podman.run(sys.executable, "-m", "weave_py.cli", "attach", name) for name in ("plain", "checked"))
    for name in ("plain", "checked"):
        podman.run(sys.executable, "-m", "weave_py.cli", "dns-add", name, "-h", "web.weave.local")
    server = router.await_dns_address().partition(":")[0]

    def await_answer(*addresses: str) -> None:
        wanted = sorted(addresses)
        wait_until(f"{wanted}", lambda: lookup(router.host.namespace, "web.weave.local", server) == wanted, 10)

    await_answer(plain)
    for status, answer in ((0, (plain, checked)), (1, (plain,))):
        (source := podman.directory / "check.c").write_text(f"int main(void) {{ return {status}; }}")
        run("gcc", "-static", "-o", f"{program}.new", str(source))
        program.write_bytes(Path(f"{program}.new").read_bytes())
        with contextlib.suppress(LabError):
            podman("healthcheck", "run", "checked")
        state = json.loads(podman("inspect", "checked"))[0]["State"]
        assert state["Health"]["Status"] == ("unhealthy" if status else "healthy"), state["Health"]
        await_answer(*answer)
    podman("rm", "-f", "-t", "1", "plain", "checked")
