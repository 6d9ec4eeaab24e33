"""At the start the bridge wins over stored leases and names, and leases under other identifiers stay."""

import pytest

from weave_py.router.bridge.ports.discovery import EXPOSED, AttachedContainer
from weave_py.router.containers.stale_state import find_stale_leases, find_stale_names
from weave_py.shared.ipam.interfaces import Cidr, Lease
from weave_py.shared.ipam.ranges import Subnet

ONE, TWO, SIX = "10.32.0.1", "10.32.0.2", "fd00::a20:1"
OLD_ID, NEW_ID = "a" * 64, "b" * 64


def attached(ident: str, *addresses: str, port: str = "vethwepl1") -> AttachedContainer:
    cidrs = tuple(f"{each}/108" if ":" in each else f"{each}/12" for each in addresses)
    return AttachedContainer(ident, port, f"/run/netns/{ident}", None, "ethwe", "", cidrs)


def lease(address: str, *, is_container: bool = True) -> Lease:
    return Lease(is_container, (Cidr.parse(f"{address}/12"),))


def identifiers(path: str) -> set[str]:
    return {"netns:7"} if path.endswith("/web") else set()


RESERVED = lease(ONE, is_container=False)
LEASES = {
    "address went to another container": ({"job": lease(ONE)}, [attached("web", ONE)], ["job"]),
    "to a container with IPv6 alone": ({"job": lease(ONE)}, [attached("web", SIX)], ["job"]),
    "to the host": ({"job": lease(ONE)}, [attached(EXPOSED, ONE, port="weave")], ["job"]),
    "from one pod to another": ({OLD_ID: RESERVED}, [attached(NEW_ID, ONE)], [OLD_ID]),
    "from Docker's endpoint": ({"docker:db:1": lease(ONE)}, [attached("web", ONE)], ["docker:db:1"]),
    "container has another address": ({"web": lease(ONE)}, [attached("web", TWO)], ["web"]),
    "swapped": ({"web": lease(ONE), "db": lease(TWO)}, [attached("web", TWO), attached("db", ONE)], ["web", "db"]),
    "same container": ({"web": lease(ONE)}, [attached("web", ONE)], []),
    "other identifier of its namespace": ({"netns:7": lease(ONE)}, [attached("web", ONE)], []),
    "Docker's endpoint": ({"docker:db:1": lease(ONE)}, [attached(NEW_ID, ONE, port="vethwl1")], []),
    "Weave Net's endpoint": ({ONE: RESERVED}, [attached(NEW_ID, ONE, port="vethwl1")], []),
    "Weave Net's pod": ({OLD_ID: RESERVED}, [attached("netns:8", ONE, port="vethweplaaaaaaa")], []),
    "port of another plugin": ({"ipam:pod": RESERVED}, [attached("netns:8", ONE, port="veth12")], []),
    "floating address": ({"vip": RESERVED, "web": lease(TWO)}, [attached("web", TWO, ONE)], []),
    "duplicate of a running container": ({"db": lease(ONE)}, [attached("web", ONE), attached("db", ONE)], []),
    "address moved to a nested bridge": ({"web": lease(ONE)}, [attached("web")], []),
}


@pytest.mark.parametrize(("owned", "found", "expected"), LEASES.values(), ids=LEASES)
def test_lease_is_stale_only_if_the_bridge_contradicts_it(
    owned: dict[str, Lease], found: list[AttachedContainer], expected: list[str]
) -> None:
    stale = find_stale_leases(owned, found, Subnet.parse("10.32.0.0/12"), identifiers)
    assert [holder for holder, _ in stale] == expected


@pytest.mark.parametrize(
    ("container", "address", "holder", "is_stale"),
    [
        ("job", ONE, None, True),
        ("job", SIX, None, True),
        (OLD_ID, ONE, "docker:db:1", True),
        ("web", ONE, None, False),
        ("netns:7", ONE, None, False),
        ("label", SIX, "web", False),
        ("weave:extern", ONE, None, False),
        ("pod:uid", ONE, None, False),
        ("web", "192.0.2.1", None, False),
    ],
)
def test_record_is_stale_only_if_another_container_has_its_address(
    container: str, address: str, holder: str | None, is_stale: bool
) -> None:
    name, owned = ("www.weave.local.", container, address), {} if holder is None else {holder: lease(ONE)}
    assert find_stale_names([name], owned, [attached("web", ONE, SIX)], identifiers) == [name] * is_stale
