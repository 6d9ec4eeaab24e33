"""An optional feature is one folder and one line in a list."""

import re
import shutil
import sys
from importlib import import_module
from pathlib import Path
from types import SimpleNamespace

import pytest

from lab.net import inside, run
from tests.clusters import cluster, mesh_links
from tests.traffic import assert_all_traffic_passes
from weave_py.shared import features

PACKAGE = Path(features.__file__).parents[1]


def copy_without(feature, directory):
    copy = shutil.copytree(PACKAGE, directory / "weave_py")
    shutil.rmtree(copy / feature.replace(".", "/"))
    text, count = re.subn(rf'    Feature\("{feature}".*\n', "", (copy / "shared/features.py").read_text())
    assert count == 1
    (copy / "shared/features.py").write_text(text)


@pytest.mark.release
@pytest.mark.parametrize("feature", ["hosts.bgp", "kubernetes.clusters", "hosts.docker", "router.flow_cache"])
def test_router_without_a_feature_starts_and_passes_traffic(feature, tmp_path, monkeypatch):
    copy_without(feature, tmp_path)
    monkeypatch.chdir(tmp_path)
    find = f"import importlib.util; print(importlib.util.find_spec('weave_py.{feature}'))"
    assert run(sys.executable, "-c", find).strip() == "None"
    run(sys.executable, "-c", "import weave_py.kubernetes.node.router, weave_py.programs.npc")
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
        assert ("FlowCache" in report) == (feature != "router.flow_cache")


def define_in(module):
    def function():
        return module

    function.__module__ = f"weave_py.{module}"
    return function


def test_hook_returns_functions_in_the_order_of_the_features():
    hook = features.Hook("cleanup")
    hook.register(define_in("hosts.docker.cleanup"))
    hook.register(define_in("hosts.bgp.cleanup"))
    assert [function() for function in hook.load()] == ["hosts.bgp.cleanup", "hosts.docker.cleanup"]
    assert [function() for function in hook.load(SimpleNamespace(docker=None, key_file=""))] == ["hosts.bgp.cleanup"]


@pytest.mark.parametrize("module", ["hosts.bgp.report", "router.monitor.cleanup", "hosts.bgp.cleanup"])
def test_hook_refuses_a_wrong_file_an_unlisted_file_and_a_second_function(module):
    hook = features.Hook("cleanup")
    hook.register(define_in("hosts.bgp.cleanup"))
    with pytest.raises(ValueError, match=module):
        hook.register(define_in(module))


def test_every_listed_file_registers_with_the_hooks_that_it_imports():
    for feature in features.FEATURES:
        for file in feature.files:
            module = import_module(f"weave_py.{feature.package}.{file}")
            hooks = [value for value in vars(module).values() if isinstance(value, features.Hook)]
            assert hooks, module
            for hook in hooks:
                assert module.__name__ in [function.__module__ for function in hook.load()]
