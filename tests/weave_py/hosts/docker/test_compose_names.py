"""Names as Compose users expect them, with real engines on two hosts and no `dns:` in any service."""

import json
import re

import pytest

from lab.router import wait_until
from tests.weave_py.hosts.docker.docker_host import DockerHost, docker_hosts
from tests.weave_py.hosts.docker.scenarios import derive_ipv6, resolve_name

pytestmark = [pytest.mark.release, pytest.mark.timeout(600), pytest.mark.usefixtures("real_compose")]
SERVICE = "x-service: &service {image: busybox, command: httpd -f -p 8080 -h /etc, stop_signal: SIGKILL}\n"
SHOP = """
services:
  proxy: {<<: *service, networks: [front]}
  app: {<<: *service, networks: [front, back]}
  worker: {<<: *service, networks: [back]}
  db: {<<: *service, networks: [back]}
networks:
  front:
    driver: weavemesh
    ipam: {driver: weavemesh, config: [{subnet: 10.40.0.0/24}]}
  back:
    driver: weavemesh
    internal: true
    ipam: {driver: weavemesh, config: [{subnet: 10.40.1.0/24}]}
"""
BLOG = """
services:
  web: {<<: *service, networks: [blog]}
  db: {<<: *service, networks: [blog]}
networks:
  blog:
    driver: weavemesh
    enable_ipv6: true
    ipam: {driver: weavemesh, config: [{subnet: 10.41.0.0/24}, {subnet: "fd12::/64"}]}
"""


def parse_addresses(output: str) -> set[str]:
    return set(re.findall(r"Name:.*\nAddress: (\S+)", output))


def resolve(host: DockerHost, container: str, name: str) -> set[str]:
    """The A and AAAA records that a container gets through Docker's resolver."""
    return parse_addresses(host.docker("exec", container, "nslookup", name, check=False))


def write_shop(host: DockerHost):
    """Write the project. For an engine that may not forward the worker's queries, add the remedy of docs/dns.md."""
    project = host.project("shop", SERVICE + SHOP)
    if host.engine_release < 26:
        (project / "resolv.conf").write_text("nameserver 172.17.0.1\n")
        mount = "worker: {volumes: ['./resolv.conf:/etc/resolv.conf:ro'], "
        host.project("shop", SERVICE + SHOP.replace("worker: {", mount))
    return project


def test_answers_follow_the_networks_of_the_container() -> None:
    with docker_hosts(2, "cn") as (one, two):
        flags = ("--ipalloc-init=consensus=2", "--ipalloc-range6", "fd12::/64")
        for host, peer in ((one, two), (two, one)):
            host.engine_settings.write_text(json.dumps({"dns": ["172.17.0.1"]}))
            host.start_engine()
            host.launch(peer.host.address, *flags)
        one.compose(one.project("shop", SERVICE + SHOP), "up", "-d", "app", "db")
        one.compose(one.project("blog", SERVICE + BLOG), "up", "-d", "db")
        two.compose(write_shop(two), "up", "-d", "proxy", "worker")
        two.compose(two.project("blog", SERVICE + BLOG), "up", "-d", "web")
        app_front, app_back = (one.address("shop-app-1", network) for network in ("shop_front", "shop_back"))
        shop_db, blog_db = one.address("shop-db-1", "shop_back"), one.address("blog-db-1", "blog_blog")
        blog_dbs = {blog_db, str(derive_ipv6(blog_db))}
        everything = {app_front, app_back, shop_db, *blog_dbs}
        wait_until(
            "all names", lambda: {*resolve_name(two, "app").split(), *resolve_name(two, "db").split()} == everything, 60
        )

        # A service on two networks, and two projects with the same service.
        assert resolve(two, "shop-proxy-1", "app") == {app_front}
        assert resolve(two, "blog-web-1", "db") == resolve(two, "blog-web-1", "db.weave.local") == blog_dbs
        assert resolve(two, "blog-web-1", "app.weave.local") == {app_front, app_back}, "none is in its networks"

        # An internal network resolves the mesh's names and reaches nothing else.
        wait_until("names on the internal network", lambda: resolve(two, "shop-worker-1", "db") == {shop_db}, 60)
        assert resolve(two, "shop-worker-1", "app") == {app_back}
        assert two.docker("exec", "shop-worker-1", "wget", "-qO-", "db:8080/hostname")
        forwarded = json.loads(two.weave("report"))["DNS"]["Counts"].keys() & {"forwarded", "no-upstream"}
        assert resolve(two, "shop-worker-1", "secret.example.com") == forwarded == set()

        # Each of these containers gets the same address on Docker's bridge as the one before.
        for network, expected in (("blog_blog", blog_dbs), ("shop_front", set())) * 2:
            output = two.docker("run", "--rm", "--network", network, "busybox", "nslookup", "db", check=False)
            assert parse_addresses(output) == expected

        two.kill_router()
        two.launch(one.host.address, *flags)
        wait_until("names after a restart", lambda: resolve(two, "shop-worker-1", "db") == {shop_db}, 60)

        two.docker("network", "connect", "shop_front", "shop-worker-1")
        routes = ("exec", "shop-worker-1", "ip", "route", "show", "table", "253")
        wait_until("the redirect's removal", lambda: not two.docker(*routes, check=False), 60)
        assert resolve(two, "shop-worker-1", "app") == {app_front, app_back}
        two.docker("network", "disconnect", "shop_front", "shop-worker-1")
        wait_until("the redirect's return", lambda: resolve(two, "shop-worker-1", "app") == {app_back}, 60)
