"""Runs the router with components that users have, and prints a table of versions and results.

    script/test-matrix                    all rows, which takes an hour; downloads and builds are cached
    script/test-matrix systemd python     rows whose name starts with one of these words

To add a component, add a row to ROWS: its name, a function that installs it and returns its version, and the pytest
arguments that select its tests. Tests that need their own Debian system are in tests/matrix and use
`tests.matrix.machine`.
"""

import gzip
import os
import re
import subprocess
import sys
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path

from lab.kubernetes.images import fetch_python
from tests.matrix.machine import ROOT, disk, run

PLACE = Path(os.environ.get("WEAVE_MATRIX", "/var/tmp/weave-matrix"))
_LIMIT_S = 3000
_LINE = "{:<26} {:<36} {}"
# Tests of what differs between Python versions (language, standard library, extensions), and of a router's start.
_CORE = (
    "tests/mesh",
    "tests/weave_py/shared/ipam",
    "tests/linux/nft",
    "tests/weave_py/shared/config/test_settings.py",
)
_START = (
    "tests/weave_py/cli/test_launch.py::test_launch_stop_and_reset",
    "tests/weave_py/shared/runtime/test_supervisor.py",
    "tests/weave_py/hosts/docker/test_networks.py",
)
_WITH_ENGINE = ("engine", "compose", "compose_names", "options_engine", "unit")
# The cache of script/debian-release.
_RELEASES = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache", "weave_py/debian")
_FOR_TESTS = ("pytest", "pytest-asyncio", "pytest-cov", "pytest-timeout", "pytest-xdist", "hypothesis", "PyYAML")


@dataclass(frozen=True, slots=True)
class Row:
    """One component. `python` runs the tests, unless `script` is given, which then runs instead."""

    name: str
    version: Callable[[], str]
    tests: Sequence[str]
    python: Callable[[], Path] = lambda: Path(sys.executable)
    script: Sequence[str] = ()
    environment: dict[str, str] = field(default_factory=dict)


def package(name: str) -> str:
    """Return the version of a package in the machines' root file system."""
    return run("dpkg-query", f"--admindir={disk()}/var/lib/dpkg", "-W", "-f", "${Version}", name)


def program(*command: str) -> str:
    """Return the version that a program of this host prints."""
    return run(*command).split()[1]


def environment(version: str) -> Path:
    """An environment of this Python with this checkout in it."""
    directory = PLACE / f"python{version}"
    if not (directory / "made").exists():
        run(str(fetch_python(version) / "bin/python3"), "-m", "venv", "--clear", str(directory), timeout=300)
        (directory / "made").touch()
    # Every time, since the environment may have been made for another checkout, or for older C sources.
    run(str(directory / "bin/python"), "-m", "pip", "install", "-q", "-e", str(ROOT), *_FOR_TESTS, timeout=1200)
    return directory / "bin/python"


def python_version(version: str) -> str:
    """Return the full version."""
    return program(str(fetch_python(version) / "bin/python3"), "--version")


def _kernel_row(release: str, version: str) -> Row:
    script = ("script/test-guest",)
    return Row(
        f"linux-{version}",
        lambda: f"of Debian {release}",
        (),
        script=script,
        environment={"WEAVE_GUEST_KERNEL": release},
    )


def _released_version(suite: str, program: str, *packages: str) -> str:
    """The version of a program of another Debian release, which is unpacked first."""
    directory = run("script/debian-release", suite, *packages, timeout=600).strip()
    output_text = run(f"{directory}/bin/{program}", "--version")
    found = re.search(r"\d+\.\d+\S*", output_text)
    assert found is not None, output_text
    return f"{found[0]} of {suite}"


def _plugins_version(suite: str) -> str:
    """Unpack a release's CNI plugins, and return their version from the changelog, since they do not print it."""
    package = "containernetworking-plugins"
    directory = run("script/debian-release", suite, package, timeout=600).strip()
    with gzip.open(f"{directory}/root/usr/share/doc/{package}/changelog.Debian.gz", "rt") as lines:
        found = re.search(r"\((\d+\.\d+\.\d+)", next(lines))
    assert found is not None, f"{package} of {suite} has no version"
    return found[1]


def _containerd_row(name: str, suite: str, plugins: str) -> Row:
    """containerd of one release with the CNI plugins of another, as a node of ours has them."""

    def version() -> str:
        return f"{_released_version(suite, 'containerd', 'containerd')}, plugins {_plugins_version(plugins)}"

    places = {"WEAVE_TEST_CONTAINERD": str(_RELEASES / suite), "WEAVE_TEST_PLUGINS": str(_RELEASES / plugins)}
    return Row(name, version, ("tests/cri/test_pods.py", "-k", "sleeve"), environment=places)


def _podman_row(name: str, suite: str, *packages: str) -> Row:
    return Row(
        name,
        partial(_released_version, suite, "podman", "podman", "conmon", *packages),
        ("tests/cri/test_podman.py",),
        environment={"WEAVE_TEST_PODMAN": str(_RELEASES / suite)},
    )


def _docker_row(name: str, suite: str, *packages: str) -> Row:
    return Row(
        name,
        partial(_released_version, suite, "dockerd", "docker.io", *packages),
        ("-n", "4", *(f"tests/weave_py/hosts/docker/test_{name}.py" for name in _WITH_ENGINE)),
        environment={"WEAVE_TEST_DOCKER": str(_RELEASES / suite)} if packages else {},
    )


# Newer ones need the C library that they were made with.
_NEW_LIBRARIES = ("libc6", "libglib2.0-0t64", "libgpgme45", "libsubid6", "libassuan9", "libgpg-error0", "netavark")

ROWS = (
    _containerd_row("containerd-1.6", "bookworm", "bookworm"),
    _containerd_row("containerd-1.6-new-plugins", "bookworm", "sid"),
    _containerd_row("containerd-2", "sid", "sid"),
    _containerd_row("containerd-2-old-plugins", "sid", "bookworm"),
    _podman_row("podman-4", "bookworm", "libgpgme11", "libassuan0", "libsubid4"),
    _podman_row("podman-5", "sid", *_NEW_LIBRARIES),
    _docker_row("docker-20", "bookworm"),
    _docker_row("docker-newest", "sid", "docker-cli", "containerd", "libc6"),
    Row("systemd", partial(package, "systemd"), ("tests/matrix/test_systemd.py",)),
    Row("package", lambda: "on Debian 12 and 13", ("tests/matrix/test_package.py",)),
    Row("firewalld", partial(package, "firewalld"), ("tests/matrix/test_firewalls.py", "-k", "firewalld")),
    Row("first-minutes", lambda: "a firewall, a VPN", ("tests/matrix/test_first_minutes.py",)),
    Row("ufw", partial(package, "ufw"), ("tests/matrix/test_firewalls.py", "-k", "ufw")),
    Row(
        "iptables-nft",
        partial(program, "iptables-nft", "--version"),
        ("tests/weave_py/router/bridge/firewall/test_rules.py", "-k", "not legacy"),
    ),
    Row(
        "iptables-legacy",
        partial(program, "iptables-legacy", "--version"),
        ("tests/weave_py/router/bridge/firewall/test_rules.py", "-k", "legacy"),
    ),
    *(
        Row(f"python-{version}", partial(python_version, version), (*_CORE, *_START), partial(environment, version))
        for version in ("3.14", "3.15")
    ),
    _kernel_row("bullseye", "5.10"),
    _kernel_row("bookworm", "6.1"),
    _kernel_row("trixie", "6.12"),
)


def run_row(row: Row) -> tuple[str, str, bool]:
    """Run a row, and return (version, summary, success)."""
    try:
        version = row.version()
    except (AssertionError, OSError) as error:
        return "-", f"not here: {error}", False
    if not version:
        return "-", "not here", True
    command = row.script or (str(row.python()), "-m", "pytest", "-q", "-o", "timeout=900", *row.tests)
    environment_ = {**os.environ, "WEAVE_MATRIX_RUNS": "1", **row.environment}
    log = PLACE / f"{row.name}.log"
    # A script has a limit of its own, and its guest would outlive it if it were killed.
    limit = None if row.script else _LIMIT_S
    with log.open("w") as output:
        try:
            code = subprocess.run(
                command, cwd=ROOT, stdout=output, stderr=output, env=environment_, timeout=limit, check=False
            ).returncode
        except subprocess.TimeoutExpired:
            return version, f"not within {_LIMIT_S} s; {log}", False
    summary = re.findall(r"(?m)^(?:=+ )?((?:\d+ \w+, )*\d+ \w+) in [\d.]+s", log.read_text())
    output_text = summary[-1] if summary else f"exit code {code}"
    return version, output_text if code == 0 else f"{output_text}; {log}", code == 0


def main(prefixes: Sequence[str]) -> int:
    """Run the rows; 1 if something failed."""
    rows = [row for row in ROWS if not prefixes or any(row.name.startswith(word) for word in prefixes)]
    if not rows:
        print(f"test-matrix: no component begins so; there are {', '.join(row.name for row in ROWS)}", file=sys.stderr)
        return 2
    PLACE.mkdir(parents=True, exist_ok=True)
    print(_LINE.format("component", "version", "passed"), flush=True)
    all_passed = True
    for row in rows:
        version, output_text, passed = run_row(row)
        print(_LINE.format(row.name, version, output_text), flush=True)
        all_passed = all_passed and passed
    return 0 if all_passed else 1


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
