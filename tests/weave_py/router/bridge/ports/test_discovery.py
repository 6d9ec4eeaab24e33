"""The list of containers on the bridge, and their names, in real namespaces."""

import json
import subprocess
import sys
from collections.abc import Iterator
from ipaddress import ip_interface
from pathlib import Path

import pytest

from linux.errors import HostError
from tests.namespaces import namespace, run, within
from weave_py.router.bridge.device import ensure_bridge
from weave_py.router.bridge.expose import add_address
from weave_py.router.bridge.ports.attach import attach
from weave_py.router.bridge.ports.discovery import EXPOSED, _read_container_id, identify_target, scan_bridge
from weave_py.router.containers.etc_hosts import read_fqdn

MAC = "0a:00:00:00:00:01"
ONE = ip_interface("10.32.0.5/12")


@pytest.fixture
def host() -> Iterator[str]:
    with namespace() as name:
        within(name, lambda: ensure_bridge("weave", MAC, 1400))
        yield name


def test_scan_lists_this_host_and_a_named_namespace(host: str) -> None:
    with namespace() as container:
        made = within(host, lambda: attach(container, [ONE]))
        add_address_of_host = ip_interface("10.32.0.1/12")
        within(host, lambda: add_address("weave", add_address_of_host))  # type: ignore[arg-type]
        ours, found = within(host, lambda: scan_bridge("weave"))
        assert (ours.ident, ours.port, ours.mac, ours.cidrs) == (EXPOSED, "weave", MAC, ("10.32.0.1/12",))
        assert (found.ident, found.port, found.interface) == (container, made.host_interface, "ethwe")
        assert (found.mac, found.cidrs, found.pid) == (made.mac, ("10.32.0.5/12",), None)
        assert found.namespace == f"/run/netns/{container}"
        assert identify_target(container) == container


def test_host_without_a_bridge_yields_nothing() -> None:
    with namespace() as host:
        assert within(host, lambda: scan_bridge("weave")) == []


def test_unnamed_namespace_is_identified_by_its_inode(host: str) -> None:
    with subprocess.Popen(["unshare", "--net", "sleep", "60"]) as process:
        try:
            inode = wait_for_own_namespace(process.pid)
            within(host, lambda: attach(str(process.pid), [ONE]))
            _, found = within(host, lambda: scan_bridge("weave"))
            assert (found.ident, found.pid) == (f"netns:{inode}", process.pid)
            assert identify_target(str(process.pid)) == found.ident
            assert identify_target(f"/proc/{process.pid}/ns/net") == found.ident
        finally:
            process.kill()


def wait_for_own_namespace(pid: int) -> int:
    """Wait until a child has created its namespace, and return the inode."""
    ours = Path("/proc/self/ns/net").stat().st_ino
    while (inode := Path(f"/proc/{pid}/ns/net").stat().st_ino) == ours:
        pass
    return inode


CONTAINER, OTHER = "0123456789abcdef" * 4, "f" * 64
GROUPS = [
    f"0::/system.slice/docker-{CONTAINER}.scope",
    f"0::/docker/{CONTAINER}",
    f"12:cpu:/kubepods/burstable/pod5a1b/{CONTAINER}\n0::/kubepods/burstable/pod5a1b/{CONTAINER}",
    f"0::/kubepods.slice/kubepods-pod1.slice/cri-containerd-{CONTAINER}.scope",
    f"0::/machine.slice/libpod-{CONTAINER}.scope/container",
    f"0::/kubepods.slice/crio-{CONTAINER}.scope",
    f"12:cpu:/docker/{CONTAINER}\n0::/system.slice/containerd.service",
    f"0::/libpod_parent/{OTHER}/libpod-{CONTAINER}",
    f"0::/docker/{CONTAINER}/docker/{OTHER}",
]


@pytest.mark.parametrize("group", GROUPS)
def test_container_is_identified_by_its_cgroup(host: str, tmp_path: Path, group: str) -> None:
    with namespace() as container:
        within(host, lambda: attach(container, [ONE]))
        process = tmp_path / "77"
        (process / "ns").mkdir(parents=True)
        (process / "ns/net").symlink_to(f"/run/netns/{container}")
        (process / "cgroup").write_text(f"{group}\n")
        _, found = within(host, lambda: scan_bridge("weave", str(tmp_path)))
        assert (found.ident, found.pid) == (CONTAINER, 77)


@pytest.mark.parametrize(
    ("below", "expected"), [(f"/docker/{CONTAINER}", CONTAINER), (f"/{CONTAINER}", CONTAINER), ("", "")]
)
def test_container_in_which_this_host_runs_identifies_no_other(tmp_path: Path, below: str, expected: str) -> None:
    for pid, path in (("1", ""), ("7", below)):
        (tmp_path / pid).mkdir()
        (tmp_path / pid / "cgroup").write_text(f"3:rdma:/docker/{OTHER}\n1:name=systemd:/docker/{OTHER}{path}\n")
    assert _read_container_id(7, str(tmp_path)) == expected


def test_namespace_name_generated_by_a_runtime_is_ignored(host: str) -> None:
    name = "cni-01234567-89ab-cdef-0123-456789abcdef"
    run("ip", "netns", "add", name)
    try:
        within(host, lambda: attach(name, [ONE]))
        _, found = within(host, lambda: scan_bridge("weave"))
        assert found.ident == f"netns:{Path('/run/netns', name).stat().st_ino}"
    finally:
        run("ip", "netns", "del", name)


def test_unknown_container_is_refused() -> None:
    with pytest.raises(HostError, match="no container, namespace or process"):
        identify_target("nobody")


def test_interface_name_that_is_not_utf8_is_listed(host: str) -> None:
    with namespace() as container:
        within(host, lambda: attach(container, [ONE]))
        run("ip", "-n", container, "link", "set", "ethwe", "down", "name", "e\udcff\x1b")
        assert within(host, lambda: scan_bridge("weave"))[1].interface == "e\udcff\x1b"
        done = weave_ps(host)
        assert json.loads(done.stdout)[1]["Interface"] == "e\\xff\\x1b", done


def weave_ps(host: str) -> subprocess.CompletedProcess[bytes]:
    command = ["nsenter", f"--net=/run/netns/{host}", sys.executable, "-m", "weave_py.cli.main", "ps", "--json"]
    return subprocess.run(command, capture_output=True, timeout=60, check=True)


def test_control_group_that_is_not_utf8_keeps_the_container_id(tmp_path: Path) -> None:
    (tmp_path / "7").mkdir()
    (tmp_path / "7/cgroup").write_bytes(b"0::/docker/" + b"a" * 64 + b"/\xff\n")
    assert _read_container_id(7, str(tmp_path)) == "a" * 64


@pytest.mark.parametrize(("name", "expected"), [(b"a.b", "a.b"), (b"a\xff.b", ""), (b"a\n1.2.3.4 b", "")])
def test_unprintable_host_name_counts_as_absent(name: bytes, expected: str) -> None:
    script = f"import socket, sys; socket.sethostname({name!r}); print(flush=True); sys.stdin.read()"
    command = ["unshare", "--net", "--uts", sys.executable, "-c", script]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        assert process.stdout is not None and process.stdout.readline()
        assert read_fqdn(str(process.pid)) == expected
