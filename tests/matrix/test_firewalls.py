"""With a distribution's firewall, containers resolve names. They communicate, or the doctor names the command."""

from collections.abc import Iterator

import pytest

from lab.router import wait_until
from tests.matrix.machine import Machine, machine

# Commands that enable each firewall and open the mesh's ports, as the manuals describe.
ON = {
    "firewalld": (
        "systemctl start firewalld",
        "firewall-cmd --add-port=6783/tcp --add-port=6783-6784/udp",
    ),
    "ufw": (
        "ufw --force enable",
        "ufw allow 6783/tcp",
        "ufw allow 6783:6784/udp",
    ),
}
RELOAD = {"firewalld": "firewall-cmd --reload", "ufw": "ufw reload"}
DENY_DNS = {
    "firewalld": "firewall-cmd --add-rich-rule 'rule service name=dns reject'",
    "ufw": "ufw reject in on weave to any port 53",
}
SOON = 60.0


@pytest.fixture(params=ON)
def firewall(request: pytest.FixtureRequest) -> str:
    return request.param


@pytest.fixture
def host(firewall: str) -> Iterator[Machine]:
    """A machine on which the firewall, the router and two containers are started in that order."""
    with machine() as instance:
        instance.install()
        instance.boot()
        for line in ON[firewall]:
            instance.run(*line.split(), timeout=120)
        instance.run("systemctl", "start", "weave", timeout=120)
        for name in ("web", "db"):
            instance.run("ip", "netns", "add", name)
            instance.weave("attach", name)
        instance.weave("expose")
        instance.weave("dns-add", "db", "-h", "db.weave.local")
        yield instance


def test_names_resolve_under_the_default_policy_until_a_rule_forbids_it(host: Machine, firewall: str) -> None:
    address, server = host.weave("dns-lookup", "db").strip(), host.weave("expose").strip()

    def resolves() -> bool:
        dig = ("dig", "+short", "+time=2", "+tries=1", f"@{server}", "db.weave.local")
        return host.run("ip", "netns", "exec", "web", *dig, check=False).strip() == address

    wait_until("names resolve", resolves, SOON)
    host.run("sh", "-c", RELOAD[firewall], timeout=120)
    wait_until("they do after a reload", resolves, SOON)
    assert "DNS" not in host.weave("doctor", check=False)
    host.run("sh", "-c", DENY_DNS[firewall])
    wait_until("the operator's rule applies", lambda: not resolves(), SOON)


def test_containers_communicate_and_resolve_names_behind_a_firewall(host: Machine) -> None:
    address = host.weave("dns-lookup", "db.weave.local").strip()
    server = host.weave("report", "-f", "{{.DNS.Address}}").partition(":")[0]

    def talk() -> bool:
        pong = host.run("ip", "netns", "exec", "web", "ping", "-c1", "-W2", address, check=False)
        dig = ("dig", "+short", "+time=2", "+tries=1", f"@{server}", "db.weave.local")
        return "1 received" in pong and address in host.run("ip", "netns", "exec", "web", *dig, check=False)

    try:
        wait_until("containers talk and find names", talk, 15)
    except Exception:
        # Where our rules cannot admit the traffic, the doctor must name a command that does.
        document = host.weave("doctor", check=False)
        remedies = [line.partition("remedy: ")[2] for line in document.splitlines() if "remedy: " in line]
        assert remedies, "traffic is blocked, and the doctor names no remedy"
        for remedy in remedies:
            host.run("sh", "-c", remedy, check=False)
        wait_until(f"they do after: {remedies}", talk, 15)
