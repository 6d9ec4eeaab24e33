"""The Debian package on Debian 12 and 13: installation, upgrade, removal, and the move from a wheel."""

import contextlib
import os
import re
import tomllib
from collections.abc import Iterator
from functools import partial

import pytest

from lab.net import Underlay
from lab.releases import LATEST_RELEASE
from lab.router import wait_until
from tests.matrix.machine import ROOT, Machine, machine, renew_host
from tests.matrix.package import install_package
from tests.releases import require_release

SOON = 120.0
UNITS = ("weave-docker.socket", "weave.service")
# Loading an extension module resolves all its symbols in the distribution's libraries.
LOAD_EXTENSIONS = """
import ctypes, pathlib
print(len([ctypes.CDLL(path) for path in pathlib.Path("/usr/lib/weave-py").rglob("*.so")]))
"""
INSTALL_TEX = r"""
cd "$(mktemp -d)"; mkdir -p DEBIAN usr/bin usr/share/man/man1; chmod 755 .
printf 'Package: texlive-binaries\nVersion: 2024\nArchitecture: all\n' >DEBIAN/control
echo TeX | tee usr/bin/weave usr/share/man/man1/weave.1.gz
dpkg-deb --build . /srv/tex.deb; dpkg --install /srv/tex.deb
"""


def read_property(host: Machine, name: str, unit: str = "weave") -> str:
    return host.run("systemctl", "show", unit, f"--property={name}", "--value").strip()


def list_states(host: Machine, name: str) -> set[str]:
    return {read_property(host, name, unit) for unit in UNITS}


def await_fastdp(host: Machine) -> None:
    def is_linked() -> bool:
        return bool(re.search("established +fastdp", host.weave("status", "connections")))

    wait_until("a link over fastdp", is_linked, SOON)


@contextlib.contextmanager
def expect_restart_without_loss(host: Machine, client: Machine, address: str) -> Iterator[None]:
    """Check that the package's router replaces the running one, and that the host answers every ping meanwhile."""

    def await_replies() -> list[int]:
        def list_replies() -> list[int]:
            return sorted(map(int, re.findall(r"icmp_seq=(\d+) ttl", (client.root / "srv/ping").read_text())))

        for router in (host, client):
            await_fastdp(router)
        count = len(list_replies())
        wait_until("more replies", lambda: len(list_replies()) > count + 10, SOON)
        return list_replies()

    ping = ("ping", "-n", "-i", "0.05", "-w", "600", address)
    client.run("systemd-run", "--unit=ping", "--service-type=exec", "-pStandardOutput=truncate:/srv/ping", *ping)
    first, previous_pid = await_replies()[-1], read_property(host, "MainPID")
    yield
    assert (pid := read_property(host, "MainPID")) != previous_pid
    assert host.run("readlink", f"/proc/{pid}/exe") == "/usr/lib/weave-py/bin/python3\n"
    replies = await_replies()
    client.run("systemctl", "stop", "ping")
    assert set(range(first, replies[-1])) - set(replies) == set()


@pytest.mark.parametrize("suite", ["bookworm", "trixie"])
def test_package_needs_no_python_starts_nothing_and_leaves_only_the_state(suite: str) -> None:
    with machine(suite=suite) as host:
        host.boot()
        host.run("apt-get", "purge", "--yes", "libpython3*", "libsodium23", timeout=300)
        assert host.run("which", "python3", "pip", "cc", check=False) == ""
        host.run("sh", "-ec", INSTALL_TEX)
        install_package(host)
        install_package(host)
        # systemd does this at the first boot of an image.
        host.run("systemctl", "preset", "--preset-mode=enable-only", *UNITS)
        assert (list_states(host, "ActiveState"), list_states(host, "UnitFileState")) == ({"inactive"}, {"disabled"})
        assert int(host.run("/usr/lib/weave-py/bin/python3", "-c", LOAD_EXTENSIONS)) > 0
        assert "weave" in host.run("bash", "-ec", ". /usr/share/bash-completion/completions/weave; complete -p weave")
        assert ".TH WEAVE 1" in host.run("zcat", "/usr/share/man/man1/weave.1.gz")
        for program in tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["scripts"]:
            assert "weave" in host.run("runuser", "-u", "nobody", "--", "env", "PYTHONHOME=/srv", program, "--help")

        host.run("systemctl", "enable", "--now", *UNITS, timeout=SOON)
        assert host.weave("report", "-f", "{{.Router.Sleeve.Implementation}}") == "native"
        host.weave("expose")
        host.weave("connect", "127.0.0.9:1")
        assert host.run("dpkg", "--verify", "weave-py") == ""

        host.run("apt-get", "purge", "--yes", "weave-py", timeout=SOON)
        assert list_states(host, "ActiveState") == {"inactive"}
        assert host.run("find", "/etc/systemd", "/usr/lib", "/usr/bin", "-name", "*weave*") == "/usr/bin/weave\n"
        assert host.run("cat", "/usr/bin/weave") == "TeX\n"
        install_package(host)
        host.run("systemctl", "start", "weave", timeout=SOON)
        assert host.weave("status", "targets") == "127.0.0.9:1\n"

        host.weave("stop")
        host.weave("launch")
        assert "--replace" in install_package(host)


def test_move_from_a_wheel_and_upgrade_keep_the_traffic() -> None:
    build, underlay = require_release(LATEST_RELEASE), Underlay(f"deb{os.getpid()}")
    with contextlib.ExitStack() as stack:
        stack.callback(underlay.remove)
        old = stack.enter_context(machine("old", partial(renew_host, underlay, 1)))
        new = stack.enter_context(machine("new", partial(renew_host, underlay, 2), "trixie"))
        old.boot()
        new.boot()
        old.install(build=build)
        install_package(new)
        new.write("/etc/default/weave", f"PEERS={underlay.host(1).address}\nWEAVE_PASSWORD_OPTIONAL=1\n")
        for host in (old, new):
            host.run("systemctl", "enable", "--now", *UNITS, timeout=SOON)
        old_address, new_address = old.weave("expose").strip(), new.weave("expose").strip()

        pid = read_property(old, "MainPID")
        install_package(old)
        old.run("apt-get", "purge", "--yes", "weave-py", timeout=SOON)
        assert (read_property(old, "MainPID"), list_states(old, "UnitFileState")) == (pid, {"enabled"})

        with expect_restart_without_loss(old, new, old_address):
            (advice,) = re.findall(r"/usr/bin/weave setup-systemd.*", install_package(old))
            old.run("sh", "-ec", f"{advice}; rm -r /opt/weave", timeout=SOON)
        with expect_restart_without_loss(new, old, new_address):
            install_package(new)
        assert list_states(old, "ActiveState") == list_states(new, "ActiveState") == {"active"}

        old.reboot()
        assert list_states(old, "ActiveState") == {"active"}
        await_fastdp(old)
        assert old.weave("expose").strip() == old_address
