"""The sdist, and the wheel that is built from it, work when they are installed outside the checkout."""

import json
import os
import shutil
import subprocess
import sys
import sysconfig
import tarfile
import zipfile
from importlib.metadata import distribution, distributions
from pathlib import Path

import pytest
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

from tests.namespaces import namespace
from tests.weave_py.router.cni.plugin import Plugin
from weave_py import __version__

pytestmark = pytest.mark.release

ROOT = Path(__file__).parents[1]
# script/bootstrap only downloads dnspython. Installed in .venv, it would hide the checkout's package `dns`.
DNSPYTHON = next((Path(sys.prefix) / "share/dnspython").glob("*.whl"), None)


def run(*command, cwd="/", check=True, **variables):
    done = subprocess.run(command, cwd=cwd, env={**os.environ, **variables}, capture_output=True, text=True)
    assert not check or done.returncode == 0, done.stdout[-2000:] + done.stderr[-2000:]
    return done


def build(kind, source, **options):
    return run(sys.executable, "-m", "build", "--no-isolation", f"--{kind}", cwd=source, **options)


def unpack(sdist, directory):
    run("tar", "-xf", sdist, "-C", directory, "--strip-components=1")
    return directory


def install(python, wheel):
    run(sys.executable, "-m", "pip", "--python", python, "install", "--no-index", "--no-deps", wheel)


@pytest.fixture(scope="module")
def sdist(tmp_path_factory):
    """Built from a copy of the sources, since a build would reuse the file list of the checkout's egg-info."""
    source = tmp_path_factory.mktemp("source")
    products = shutil.ignore_patterns(".*", "*.egg-info", "__pycache__", "build", "tests", "*.so", "*_shim")
    shutil.copytree(ROOT, source, dirs_exist_ok=True, ignore=products)
    build("sdist", source)
    return next(source.glob("dist/*.tar.gz"))


@pytest.fixture(scope="module")
def wheel(sdist, tmp_path_factory):
    source = unpack(sdist, tmp_path_factory.mktemp("sdist"))
    build("wheel", source)
    return next(source.glob("dist/*.whl"))


@pytest.fixture
def python(tmp_path):
    """The interpreter of a new environment that sees our dependencies, but not the checkout."""
    run(sys.executable, "-m", "venv", "--without-pip", tmp_path / "venv")
    packages = next(tmp_path.glob("venv/lib/python*/site-packages"))
    (packages / "dependencies.pth").write_text(sysconfig.get_path("purelib"))
    return tmp_path / "venv/bin/python"


def test_wheel_has_one_top_level_package_with_both_shims(sdist, wheel):
    with tarfile.open(sdist) as archive:
        sources = {name.partition("/")[2] for name in archive.getnames()}
    assert {"weave_py/router/cni/cni_shim.c", "weave_py/hosts/docker/swarm_shim.c", "fastdp/fastdp.bpf.c"} <= sources
    assert {"deploy/systemd/weave.service", "deploy/kubectl-weave", "docs/reference/configuration.md"} <= sources
    with zipfile.ZipFile(wheel) as archive:
        names = set(archive.namelist())
    assert {name.partition("/")[0] for name in names} == {"weave_py", f"weave_py-{__version__}.dist-info"}
    libraries = {name.split("/")[2] for name in names if name.startswith("weave_py/_lib/")}
    assert libraries - {""} == {"dns", "fastdp", "linux", "mesh", "sleeve"}
    assert "weave_py/kubernetes/plugin/gateway_objects.json" in names
    assert {
        "weave_py/router/cni/cni_shim",
        "weave_py/hosts/docker/swarm_shim",
        "weave_py/router/monitor/static/index.html",
    } <= names
    assert {f"weave_py/cli/units/{path.name}" for path in (ROOT / "weave_py/cli/units").iterdir()} <= names
    assert "-cp314-abi3-" in wheel.name and "weave_py/_lib/sleeve/_sleeve.abi3.so" in names


def test_installed_wheel_connects_two_hosts_and_adds_a_pod(wheel, python, tmp_path):
    install(python, wheel)
    variables = {"PATH": f"{python.parent}:{os.environ['PATH']}", "WEAVE_SLEEVE": "native"}
    for program in ("weaver", "weave-npc", "weave-kube", "kubectl-weave"):
        run(python.with_name(program), "--help")
    # The example's namespaces have fixed names, and another test runs it too.
    example = f"mount -t tmpfs tmpfs /run; exec {ROOT / 'examples/two-hosts.sh'}"
    assert "3 received" in run("unshare", "--mount", "sh", "-ec", example, **variables).stdout

    variables |= {"WEAVE_RUN_DIR": str(tmp_path), "WEAVE_LOG_DIR": str(tmp_path)}
    shim = next(tmp_path.glob("venv/lib/python*/site-packages/weave_py/router/cni/cni_shim"))
    plugin = Plugin(tmp_path, tmp_path / "weaver.sock", tmp_path / "spool", shim)
    with namespace() as host, namespace() as pod:
        run("ip", "-n", host, "link", "set", "lo", "up")
        weave = ("ip", "netns", "exec", host, python.with_name("weave"))
        flags = ("--name", "::1", "--plugin=false", "--db-prefix", tmp_path / "weave", "--socket", plugin.socket)
        run(*weave, "launch", *flags, **variables)
        try:
            address = plugin.add("a" * 64, pod)["ips"][0]["address"]
            assert address in run("ip", "-n", pod, "address").stdout
            assert json.loads(run(*weave, "report", **variables).stdout)["Version"] == __version__
        finally:
            run(*weave, "stop", **variables)


@pytest.mark.skipif(DNSPYTHON is None, reason="no wheel of dnspython: script/bootstrap --all")
@pytest.mark.parametrize("dnspython_first", [True, False])
def test_dnspython_and_the_router_work_in_one_environment(wheel, python, dnspython_first):
    for package in (DNSPYTHON, wheel) if dnspython_first else (wheel, DNSPYTHON):
        install(python, package)
    run(python, "-c", "import dns.resolver")
    run(python, "-c", "import weave_py.programs.weaver, dns.service")


def test_no_dependency_requires_dnspython():
    """In the router's process, `dns` is our package."""
    installed = {canonicalize_name(package.name) for package in distributions()}
    required, pending = set(), ["weave-py"]
    while pending:
        for requirement in map(Requirement, distribution(pending.pop()).requires or []):
            name = canonicalize_name(requirement.name)
            if name not in required and (requirement.marker is None or requirement.marker.evaluate({"extra": ""})):
                required.add(name)
                pending += {name} & installed
    assert "dnslib" in required
    assert "dnspython" not in required


@pytest.mark.parametrize(
    "source", ["weave_py/router/cni/cni_shim.c", "weave_py/hosts/docker/swarm_shim.c", "sleeve/core/cipher.c"]
)
def test_compiler_error_fails_the_build(sdist, tmp_path, source):
    (unpack(sdist, tmp_path) / source).write_text("#error broken on purpose\n")
    done = build("wheel", tmp_path, check=False)
    assert done.returncode != 0
    assert "broken on purpose" in done.stdout + done.stderr


def test_build_without_a_compiler_leaves_out_the_c_parts(sdist, tmp_path):
    done = build("wheel", unpack(sdist, tmp_path), CC="no-such-compiler")
    assert "the CNI and Swarm plugins were not built" in done.stdout + done.stderr
    with zipfile.ZipFile(next(tmp_path.glob("dist/*.whl"))) as archive:
        assert [name for name in archive.namelist() if name.endswith((".so", "_shim"))] == []
