"""README's first commands on two new Debian systems with systemd: a public hub with ufw, and a laptop behind NAT."""

import contextlib
import shlex
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import pytest

from lab.router import wait_until
from lab.wan.gateway import Nat
from lab.wan.testbed import create_wan
from tests.matrix.machine import Machine, find_missing_prerequisite, machine
from tests.matrix.package import install_package

pytestmark = pytest.mark.timeout(1800)

SOON = 180.0
SSH = "ssh -o StrictHostKeyChecking=accept-new -o LogLevel=ERROR -o ConnectTimeout=10 hub hostname"
COMPOSE = "docker compose --file /srv/shop/compose.yaml"
# The proxy is on both networks, and answers with what it fetches from the other host.
SHOP = """
services:
  db: &service
    image: busybox
    command: httpd -f -p 8080 -h /etc
    hostname: database
    stop_signal: SIGKILL
    restart: always
    dns: 172.17.0.1
    networks: [shop]
  proxy:
    <<: *service
    command: nc -ll -p 80 -e wget -qO- http://db:8080/hostname
    hostname: proxy
    networks: {weave: {aliases: [front]}, shop: {}}
networks:
  weave: {external: true}
  shop:
    driver: weavemesh
    ipam: {driver: weavemesh, config: [{subnet: 10.40.0.0/24}]}
"""
FETCH = "timeout 10 bash -c 'cat </dev/tcp/front.weave.local/80'"
HOST_STATE = """
find /etc /usr/local | sort; ls /var/lib; ip -brief link; docker network ls
systemctl is-active weave weave-docker.socket || true
"""


def shell(host: Machine, script: str, *, check: bool = True) -> str:
    return host.run("sh", "-ec", f"exec 2>&1\n{script}", check=check, timeout=SOON)


def await_output(host: Machine, script: str, expected: str) -> None:
    wait_until(f"{script} prints {expected}", lambda: shell(host, script, check=False) == f"{expected}\n", SOON, 1)


def start_resolved(host: Machine) -> None:
    shell(
        host, "systemctl enable --now systemd-resolved; ln -sf /run/systemd/resolve/stub-resolv.conf /etc/resolv.conf"
    )


def prepare_host(host: Machine) -> None:
    start_resolved(host)
    host.start_docker()
    host.write("/srv/shop/compose.yaml", SHOP)


@pytest.fixture
def hosts() -> Iterator[tuple[Machine, Machine]]:
    if missing := find_missing_prerequisite():
        pytest.skip(missing)
    with create_wan() as wan, contextlib.ExitStack() as stack:
        public, private = wan.add_host("hub"), wan.add_host("laptop", Nat.PORT_CHANGING)
        hub = stack.enter_context(machine("hub", partial(wan.renew_host, public)))
        laptop = stack.enter_context(machine("debian", partial(wan.renew_host, private), "trixie"))
        yield hub, laptop


@pytest.mark.gate
def test_packaged_host_joins_through_a_gateway_that_blocks_udp() -> None:
    if missing := find_missing_prerequisite():
        pytest.skip(missing)
    with create_wan() as wan, contextlib.ExitStack() as stack:
        public, private = wan.add_host("hub"), wan.add_host("laptop", Nat.PORT_CHANGING)
        private.gateway.block_udp()
        hub = stack.enter_context(machine("hub", partial(wan.renew_host, public)))
        laptop = stack.enter_context(machine("debian", partial(wan.renew_host, private)))
        for host in (hub, laptop):
            host.boot()
            install_package(host)
        start_resolved(laptop)
        key = shell(laptop, "ssh-keygen -q -t ed25519 -N '' -f ~/.ssh/id_ed25519; cat ~/.ssh/id_ed25519.pub")
        hub.write("/root/.ssh/authorized_keys", key)
        shell(hub, "systemctl start ssh; weave init")
        shell(laptop, hub.weave("invite", "laptop"))
        assert shell(laptop, SSH) == "hub\n"
        assert " tcp " in laptop.weave("status", "connections")


def test_two_packaged_hosts_join_survive_reboots_and_part(hosts: tuple[Machine, Machine]) -> None:
    hub, laptop = hosts
    for host in hosts:
        host.boot()
        install_package(host)
    with ThreadPoolExecutor() as pool:
        list(pool.map(prepare_host, hosts))
    key = shell(laptop, "ssh-keygen -q -t ed25519 -N '' -f ~/.ssh/id_ed25519; cat ~/.ssh/id_ed25519.pub")
    hub.write("/root/.ssh/authorized_keys", key)
    shell(hub, "ufw allow 22/tcp; ufw --force enable; systemctl enable --now ufw ssh")

    greeting, warning = shell(hub, "weave init").splitlines()
    assert greeting == "This host is hub.weave.local (10.32.0.1)."
    shell(hub, warning.partition("Remedy: ")[2])
    before = shell(laptop, HOST_STATE)
    assert "connection refused" in shell(laptop, "! " + hub.weave("invite", "laptop", "--via", "127.0.0.1:9"))
    assert shell(laptop, HOST_STATE) == before

    line = hub.weave("invite", "laptop")
    (greeting,) = shell(laptop, line).splitlines()
    assert greeting.startswith("This host is laptop.weave.local")
    assert shell(laptop, SSH) == "hub\n"
    shell(hub, f"{COMPOSE} up --detach proxy")
    shell(laptop, f"{COMPOSE} up --detach db")
    await_output(laptop, FETCH, "database")

    for host in hosts:
        host.shut_down()
    laptop.boot()
    hub.boot()
    await_output(laptop, SSH, "hub")
    await_output(laptop, FETCH, "database")
    await_output(hub, "ping -c 1 laptop.weave.local >/dev/null && echo reached", "reached")
    for host, command in ((hub, "weave init"), (laptop, line)):
        process = shell(host, "systemctl show --property=MainPID weave")
        shell(host, command)
        assert shell(host, "systemctl show --property=MainPID weave") == process
        assert shlex.split(line)[-1][30:70] not in shell(host, "journalctl")

    hub.weave("revoke", "laptop")
    shell(laptop, "! ping -c 3 -W 1 10.32.0.1")


def test_init_turns_a_launched_router_of_a_virtual_environment_into_the_service(hosts: tuple[Machine, Machine]) -> None:
    hub, _ = hosts
    hub.install()
    hub.boot()
    shell(hub, "weave setup-systemd --remove; rm /usr/sbin/dockerd")
    assert "does not survive a reboot" in shell(
        hub, "script -qc 'weave launch --conn-limit 77; weave expose' /dev/null"
    )
    files = shell(hub, "find /etc /usr/local | sort")
    assert "192.0.2.99" in shell(hub, "! weave init --host 192.0.2.99")
    assert shell(hub, "find /etc /usr/local | sort") == files
    assert "HostKeys" not in hub.weave("report")

    assert "systemd-resolved does not run" in shell(hub, "weave init")
    assert shell(hub, "systemctl is-enabled weave weave-docker.socket") == "enabled\ndisabled\n"
    assert "--conn-limit=77" in shell(hub, "cat /etc/default/weave")
    start_resolved(hub)
    lookup = "resolvectl flush-caches; dig +short hub.weave.local"
    for change in ("true", "ip link delete weave", "systemctl stop systemd-resolved; rm -r /run/systemd/resolve/netif"):
        shell(hub, f"{change}; systemctl start systemd-resolved")
        await_output(hub, lookup, "10.32.0.1")

    hub.weave("reset")
    hub.reboot()
    assert shell(hub, "! systemctl is-active weave; ls /etc/weave") == "inactive\nauthority\nauthority.lock\n"


def test_services_without_a_configuration_invite_and_join(hosts: tuple[Machine, Machine]) -> None:
    hub, laptop = hosts
    for host in hosts:
        host.boot()
        install_package(host)
        host.start_docker()
        shell(host, "systemctl enable --now weave-docker.socket weave")
        await_output(host, "docker network inspect weave --format '{{.Name}}'", "weave")
        shell(host, "docker run --detach --name web --network weave --stop-signal KILL busybox httpd -f -h /etc")
    address = shell(hub, "docker inspect web --format '{{.NetworkSettings.Networks.weave.IPAddress}}'").strip()
    line = hub.weave("invite", "laptop")
    assert "has 1 container" in shell(laptop, f"! {line}")
    shell(laptop, f"docker rm --force web; {line}")
    fetch = f"docker run --rm --network weave busybox wget -T 5 -qO /dev/null http://{address}/hostname && echo fetched"
    await_output(laptop, fetch, "fetched")
