"""The examples of docs/hosts/docker.md, each taken from the page and run on a real engine."""

from pathlib import Path

import pytest

from lab.router import wait_until
from tests.weave_py.hosts.docker.docker_host import docker_hosts
from tests.weave_py.hosts.docker.scenarios import MESH, resolve_name, start

DOCS = Path(__file__).parents[4] / "docs"
pytestmark = [pytest.mark.release, pytest.mark.usefixtures("real_engine")]


def example(text):
    """Split a text into arguments, after checking that the manual contains it."""
    pages = ("hosts/docker.md", "dns.md")
    assert any(text in (DOCS / page).read_text() for page in pages)
    return text.split()


def test_documented_network_options_work():
    with docker_hosts(1, "wo") as (host,):
        start(host)
        create = example("network create -d weavemesh --ipam-driver weavemesh --subnet 10.40.0.0/24 shop")
        host.docker(*create, *example("--ip-range 10.40.0.128/25"), *example("-o works.weave.multicast=true"))
        assert int(host.container("any", network="shop").removeprefix("10.40.0.")) >= 128
        assert host.container("fixed", *example("--ip 10.40.0.9"), network="shop") == "10.40.0.9"
        assert "224.0.0.0/4" in host.docker("exec", "any", "ip", "route")
        host.docker("network", "create", *MESH[:2], *example("-o works.weave.foreign-ipam=true"), "foreign")
        assert host.container("local", network="foreign").startswith("172.")
        assert "224.0.0.0/4" not in host.docker("exec", "local", "ip", "route")

        host.docker("network", "connect", "shop", "local")
        joined = host.address("local", "shop")
        wait_until("its name on that network", lambda: joined in resolve_name(host, "local").split(), 30)
        host.docker("network", "disconnect", "shop", "local")
        wait_until("no name there", lambda: joined not in resolve_name(host, "local").split(), 30)


def test_documented_names_and_attachments_work_on_dockers_own_network():
    with docker_hosts(1, "wa") as (host,):
        setting = " ".join(example('"dns": ["172.17.0.1"]'))
        host.engine_settings.write_text(f"{{{setting}}}")
        start(host, 1, *example("--docker-attach all"))
        host.container("spared", "-e", *example("WEAVE_CIDR=none"), network="bridge")
        for name, flags, address in (
            ("plain", [], "10.32.0."),
            ("fixed", example("-e WEAVE_CIDR=10.32.0.77/12"), "10.32.0.77"),
            ("subnet", example("-l works.weave.cidr=net:10.40.0.0/24"), "10.40.0."),
        ):
            host.container(name, *flags, network="bridge")
            wait_until(f"the address of {name}", lambda n=name, a=address: resolve_name(host, n).startswith(a), 30)
        assert "ethwe" not in host.docker("exec", "spared", "ip", "link")

        host.weave(*example("dns-add 192.0.2.7 -h legacy.weave.local"))
        ask = ("exec", "spared", "nslookup", "legacy.weave.local")
        wait_until("the outside server's name", lambda: "192.0.2.7" in host.docker(*ask, check=False), 60)

        # Commands know a container by its name.
        address = host.weave("attach", "spared")
        host.weave("dns-add", "spared", "-h", "extra.weave.local")
        assert resolve_name(host, "extra") == address
        host.weave("dns-remove", "spared", "-h", "extra.weave.local")
        assert not resolve_name(host, "extra")
        assert host.weave("detach", "spared") == address
