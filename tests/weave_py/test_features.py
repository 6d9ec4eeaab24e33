"""An optional feature is one folder and one line in a list."""

import re
import shutil
import sys
from importlib import import_module
from pathlib import Path

import pytest

from lab.net import inside, run
from tests.clusters import cluster, mesh_links
from tests.traffic import assert_all_traffic_passes
from weave_py import features

PACKAGE = Path(features.__file__).parent


def copy_without(feature, directory):
    copy = shutil.copytree(PACKAGE, directory / "weave_py")
    shutil.rmtree(copy / feature)
    text, count = re.subn(rf'    Feature\("{feature}".*\n', "", (copy / "features.py").read_text())
    assert count == 1
    (copy / "features.py").write_text(text)


@pytest.mark.release
@pytest.mark.parametrize("feature", ["bgp", "clusters", "docker", "flow_cache"])
def test_router_without_a_feature_starts_and_passes_traffic(feature, tmp_path, monkeypatch):
    copy_without(feature, tmp_path)
    monkeypatch.chdir(tmp_path)
    find = f"import importlib.util; print(importlib.util.find_spec('weave_py.{feature}'))"
    assert run(sys.executable, "-c", find).strip() == "None"
    run(sys.executable, "-c", "import weave_py.kubernetes.router, weave_py.programs.npc")
    with cluster() as testbed:
        routers = [testbed.start(1, [], build=tmp_path), testbed.start(2, [1], build=tmp_path)]
        testbed.await_links(mesh_links(2))
        containers = {number: testbed.container(number) for number in testbed.routers}
        testbed.await_routes()
        assert_all_traffic_passes(containers, 100_000)
        weave = inside(routers[0].host.namespace, sys.executable, "-m", "weave_py.cli")
        assert "1 established" in run(*weave, "status")
        assert "checked: " in run(*weave, "doctor", "--verbose", check=False)
        report = routers[0].report()
        assert report["Problems"] == []
        assert ("FlowCache" in report) == (feature != "flow_cache")


def test_every_listed_file_has_a_documented_hook():
    """A hook with a misspelt name would be ignored."""
    hooks, file = {}, ""
    for first, name in re.findall(r"(?m)^ +(?:(\w+) {2,})?(\w+)(?:\(.*\))? {2,}", features.__doc__):
        file = first or file
        hooks.setdefault(file, set()).add(name)
    for feature in features.FEATURES:
        for file in feature.files:
            assert hooks[file] & vars(import_module(f"weave_py.{feature.package}.{file}")).keys(), (feature, file)
