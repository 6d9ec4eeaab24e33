"""The doctor's findings about Docker."""

from pathlib import Path

import pytest

from tests.namespaces import namespace, run, within
from weave_py.hosts.docker import problems as docker
from weave_py.shared.runtime.check import CheckedHost

SERVING = {"Plugin": {}, "IPAM": {"Range": "10.32.0.0/12"}}
UNITS = Path(__file__).parents[4] / "deploy/systemd"


def written(root, path, text):
    place = root / path
    place.parent.mkdir(parents=True, exist_ok=True)
    place.write_text(text)


def test_missing_plugin_is_reported_only_where_an_engine_has_run(tmp_path):
    with namespace() as name:

        def findings(report):
            return within(name, lambda: [*docker.find_plugin_problems(CheckedHost(report, files=tmp_path))])

        assert not findings({})
        written(tmp_path, "usr/sbin/dockerd", "")
        assert not findings({}), "Docker is only installed"
        run("ip", "-n", name, "link", "add", "docker0", "type", "bridge")
        (finding,) = findings({})
        assert "--plugin" in finding.remedy
        assert not findings(SERVING)


def test_unit_that_starts_after_docker_is_reported(tmp_path):
    host = CheckedHost(SERVING, files=tmp_path)
    assert not [*docker.find_wrong_unit_order(host)]
    written(tmp_path, "etc/systemd/system/weave.service", "[Unit]\nAfter=network-online.target docker.service\n")
    (finding,) = docker.find_wrong_unit_order(host)
    assert "systemctl stop weave && systemctl enable --now weave-docker.socket weave" in finding.remedy
    written(tmp_path, "etc/systemd/system/weave.service", (UNITS / "weave.service").read_text())
    assert not [*docker.find_wrong_unit_order(host)]


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ('{"bip": "10.33.0.1/16"}', ["10.33.0.0/16 (bip"]),
        (
            '\ufeff{"default-address-pools": [{"base": "10.0.0.0/8", "size": 24}, {"base": "fd00::/48"}]}',
            ["10.0.0.0/8"],
        ),
        ('{"bip": "172.17.0.1/16", "default-address-pools": null}', []),
        ('{"default-address-pools": ["10.0.0.0/8"], "bip": 7}', []),
        ("[]", []),
        ("{", []),
    ],
)
def test_docker_pool_that_overlaps_the_range_is_reported(tmp_path, text, expected):
    written(tmp_path, "etc/docker/daemon.json", text)
    found = [*docker.find_overlapping_pools(CheckedHost(SERVING, files=tmp_path))]
    assert len(found) == len(expected)
    assert all(part in finding.what for part, finding in zip(expected, found, strict=True))
