"""What `weave reset` does with the networks of a real engine."""

import sys

import pytest

from tests.weave_py.hosts.docker.docker_host import docker_hosts
from tests.weave_py.hosts.docker.scenarios import MESH, start

pytestmark = [pytest.mark.release, pytest.mark.timeout(600), pytest.mark.usefixtures("real_engine")]


def reset_host(host):
    """Return the messages of a reset without their remedies, and the networks that remain."""
    output = host.run("sh", "-c", '"$0" -m weave_py.cli reset 2>&1', sys.executable)
    networks = host.docker("network", "ls", "--filter", "driver=weavemesh", "--format", "{{.Name}}")
    return [line.partition(":")[0] for line in output.splitlines()], networks.split()


def test_reset_removes_only_the_default_network_and_only_if_it_is_unused():
    with docker_hosts(1, "wz") as (host,):
        start(host, 1)
        host.container("web")
        host.docker("stop", "-t", "0", "web")
        assert reset_host(host) == (["kept Docker's network weave"], ["weave"])

        host.launch()
        host.docker("start", "web")
        host.docker("rm", "-f", "web")
        host.docker("network", "create", *MESH, "--subnet", "10.40.0.0/24", "shop")
        assert reset_host(host) == (["kept Docker's network shop"], ["shop"])
