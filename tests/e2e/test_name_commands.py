"""`weave dns-lookup` finds the names that `weave dns-add` accepts."""

import pytest

from lab.net import LabError, run
from lab.router import RANGE
from lab.traffic import lookup
from tests.clusters import cluster


@pytest.mark.gate
def test_added_name_is_found_or_refused() -> None:
    with cluster(dns=True) as testbed:
        router = testbed.start(1, [], "--dns-listen-address", "127.0.0.1:5353")
        spellings = {"büro": "büro", "Übung": "übung", "xn--mller-kva": "müller", "weave.local": "weave.local"}
        for number, (added, queried) in enumerate(spellings.items(), 1):
            router.weave("dns-add", f"192.0.2.{number}", "-h", added)
            assert router.weave("dns-lookup", queried) == f"192.0.2.{number}\n"
        for name in ("ü" * 32, "a..weave.local"):
            with pytest.raises(LabError, match="is not a DNS name"):
                router.weave("dns-add", "192.0.2.9", "-h", name)


def test_wildcard_container_removes_all_names_of_an_address() -> None:
    with cluster(dns=True) as testbed:
        router = testbed.start(1, [])
        for ident, address in (("one", "192.0.2.1"), ("two", "192.0.2.1"), ("kept", "192.0.2.2")):
            router.add_name("db.weave.local", ident, address)
        router.request_ok("DELETE", "/name/*/192.0.2.1")
        entries = router.report()["DNS"]["Entries"]
        assert [entry["ContainerID"] for entry in entries if not entry["Tombstone"]] == ["kept"]


def test_short_name_of_a_detached_container_does_not_give_that_of_another_subnet() -> None:
    with cluster(ipam=RANGE, dns=True) as testbed:
        router = testbed.start(1, [], password="secret")
        subnets = ("10.40.1.0/24", "10.40.1.0/24", "10.40.2.0/24")
        client, own, other = (testbed.attach(1, f"net:{net}", container=n) for n, net in enumerate(subnets, 1))
        server, host = router.await_dns_address(), router.weave("expose", "net:10.40.2.0/24", "-h", "hub").strip()
        gateway = router.weave("expose", "net:10.40.1.0/24").strip()
        run("ip", "-n", client.namespace, "route", "add", "default", "via", gateway)
        for container in (own, other):
            router.weave("dns-add", container.namespace, "-h", "db")
        assert lookup(client.namespace, "db", server) == [own.address]
        router.weave("detach", "net:10.40.1.0/24", own.namespace)
        assert lookup(client.namespace, "db.weave.local", server) == [other.address]
        assert lookup(client.namespace, "db", server) == []
        assert lookup(client.namespace, "hub", server) == [host]
