"""A compose application on two hosts, whose services find each other by name whatever restarts."""

import re

import pytest

from lab.net import LabError
from lab.router import wait_until
from tests.weave_py.hosts.docker.docker_host import docker_hosts
from tests.weave_py.hosts.docker.manual import PAGE
from tests.weave_py.hosts.docker.scenarios import EXAMPLE, resolve_name, snapshot_resources, start

pytestmark = [pytest.mark.release, pytest.mark.timeout(900), pytest.mark.usefixtures("real_compose")]
WEB, OTHER_WEB, DB = "compose-web-1", "compose-web-2", "compose-db-1"


class Application:
    """The example, with two containers of `web` on the host that restarts, and `db` on the other."""

    def __init__(self, one, two):
        self.one, self.two = one, two
        start(one, 2, two.host.address)
        start(two, 2, one.host.address)
        one.compose(EXAMPLE, "up", "-d", "--scale", "web=2", "web")
        two.compose(EXAMPLE, "up", "-d", "db")

    def launch(self):
        self.one.launch("--ipalloc-init=consensus=2", self.two.host.address)

    def addresses(self):
        return [self.one.address(name, "weave") for name in (WEB, OTHER_WEB)]

    def works(self, after):
        """Wait until names are exact, and each service fetches a page from the other. Returns web's addresses."""

        def fetches(host, container, name):
            ask = ("wget", "-qO-", f"http://{name}:8080/hostname")
            return host.docker("exec", container, *ask, check=False)

        wait_until(f"containers after {after}", lambda: all(self.addresses()), 60, interval=1)
        found = self.addresses()
        wait_until(f"names after {after}", lambda: sorted(resolve_name(self.two, "web").split()) == sorted(found), 60)
        wait_until(f"web reaches db after {after}", lambda: fetches(self.one, WEB, "db"), 60)
        wait_until(f"db reaches web after {after}", lambda: fetches(self.two, DB, "web"), 60)
        return found


@pytest.fixture
def application():
    with docker_hosts(2, "wc") as hosts:
        yield Application(*hosts)


def read_notes(host):
    return host.weave("doctor", "--verbose", check=False)


@pytest.mark.gate
def test_addresses_and_names_outlive_engine_and_router(application):
    host = application.one
    before = application.works("the start")
    host.docker("restart", WEB)
    assert application.works("docker restart") == before
    host.kill_router()
    application.launch()
    assert application.works("a killed router") == before

    # Earlier engines do not name the container when they request an address.
    assert ("live-restore" in read_notes(host)) == (host.engine_release < 29)
    if host.engine_release < 29:
        host.stop_engine(kill=True)
        host.start_engine()
        before = application.works("a killed engine without live-restore")
        host.reload_engine({"live-restore": True})
        wait_until("the doctor is content", lambda: "live-restore" not in read_notes(host), 30)
    for kill in (True, False):
        host.stop_engine(kill=kill)
        host.start_engine()
        assert application.works("a killed engine" if kill else "a stopped engine") == before
    host.stop_engine(kill=True)
    host.kill_router()
    application.launch()
    host.start_engine()
    assert application.works("both were killed") == before


def test_services_return_after_a_reboot_in_either_order(application):
    host = application.one
    application.works("the start")
    for first, second in ((application.launch, host.start_engine), (host.start_engine, application.launch)):
        host.lose_power()
        first()
        second()
        application.works(f"a reboot that began with {first.__name__}")


def test_documented_compose_networks_work(tmp_path):
    """The address of an endpoint that vanished without a call is freed, too."""

    def up(form):
        network = form.split()[1].rstrip(":")
        (tmp_path / network).mkdir()
        service = f"services:\n  on-{network}: {{image: busybox, networks: [{network}]}}\n"
        (tmp_path / network / "compose.yaml").write_text(service + form)
        host.compose(tmp_path / network, "up", "-d")

    external, own = re.findall(r"```yaml\n(networks:.*?)```", PAGE, re.DOTALL)
    with docker_hosts(1, "wf") as (host,):
        start(host)
        up(external)
        up(own)
        wait_until("a name on the router's network", lambda: resolve_name(host, "on-weave").startswith("10.32.0."), 30)
        wait_until("a name in the subnet", lambda: resolve_name(host, "on-mesh").startswith("10.40.0."), 30)
        with pytest.raises(LabError, match=re.escape("ipam: {driver: weavemesh}")):
            up("networks:\n  local: {driver: weavemesh}\n")

        links, allocated, _ = snapshot_resources(host)
        port = next(link for link in links if link.startswith("vethwl"))
        host.run("ip", "link", "del", port.partition("@")[0])
        wait_until("its address is free", lambda: snapshot_resources(host)[1] == allocated - 1, 120, interval=5)
