"""The router on the Debian package's own Python. The gate also runs ESP on it, in a guest."""

from pathlib import Path

import pytest

from lab.net import run
from lab.router import wait_until
from tests.clusters import cluster, mesh_links
from tests.e2e import standard_names
from tests.matrix.package import find_runtime
from tests.traffic import assert_all_traffic_passes

pytestmark = [pytest.mark.gate, pytest.mark.timeout(900)]

SOON = 120.0
FAULTY_SOURCE = """
import os.path, tkinter, socket as net
from signal import SIGTERM, SIGNONE

def use():
    from pathlib import Path
    return net.AF_INET, net.TCP_NONE, os.path.join("a").upper(), os.path.none, Path.none
"""


def list_missing_names(directory: Path) -> list[str]:
    python = find_runtime() / "bin/python3"
    return run(str(python), "-B", standard_names.__file__, str(directory), timeout=300).splitlines()


def test_package_has_every_standard_name_that_its_sources_use() -> None:
    (sources,) = find_runtime().glob("lib/python3*/site-packages/weave_py")
    assert list_missing_names(sources) == []


def test_missing_modules_and_attributes_are_found(tmp_path: Path) -> None:
    (tmp_path / "a.py").write_text(FAULTY_SOURCE)
    names = ("os.path.none", "pathlib.Path.none", "signal.SIGNONE", "socket.TCP_NONE", "tkinter")
    assert list_missing_names(tmp_path) == [f"a.py: {name}" for name in names]


@pytest.mark.parametrize(
    ("path", "password"), [("fastdp", None), ("sleeve", None), ("sleeve", "secret"), ("tcp", "secret")]
)
def test_data_path_carries_all_traffic(path: str, password: str | None, monkeypatch: pytest.MonkeyPatch) -> None:
    python = find_runtime() / "bin/python3"
    monkeypatch.setenv("WEAVE_TEST_PYTHON", str(python))
    with cluster(fastdp=path == "fastdp") as testbed:
        if path == "tcp":
            testbed.underlay.block(1, 2)
        testbed.start_all(2, password=password)
        testbed.await_links(mesh_links(2))
        for router in testbed.routers.values():
            assert Path(f"/proc/{router.pid}/exe").samefile(python)
            wait_until(path, lambda router=router: f" {path} " in router.weave("status", "connections"), SOON)
        containers = {number: testbed.container(number) for number in testbed.routers}
        testbed.await_routes()
        assert_all_traffic_passes(containers, 1_000_000)
        assert not any("Traceback" in router.log for router in testbed.routers.values())
