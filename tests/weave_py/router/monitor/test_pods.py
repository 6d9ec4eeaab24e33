"""Pods in the mesh monitor: which leases count as pods, and how they are found by name."""

from typing import Any

import pytest

from tests.weave_py.router.monitor.synthetic import SyntheticMesh
from weave_py.router.bridge.ports.pod_names import PortNames
from weave_py.router.bridge.ports.pod_port import list_altnames, parse_pod_name
from weave_py.router.containers.leases import PodNameCache, group_leases
from weave_py.router.monitor import paths, search
from weave_py.shared.ipam.interfaces import Cidr, Lease


def test_leases_of_all_interfaces_of_a_pod_count_as_one_pod() -> None:
    idents = ("a@net1", "a", "ipam:b", "weave:expose", "10.32.0.5")
    cidrs = [Cidr.parse(f"10.32.0.{number}/12") for number in range(1, 6)]
    owned = {ident: Lease(False, (cidr,)) for ident, cidr in zip(idents, cidrs, strict=True)}
    assert group_leases(owned) == ([cidrs[3]], {"a": [cidrs[1], cidrs[0]], "b": [cidrs[2]]})


async def test_name_that_appears_late_is_found_and_reading_backs_off() -> None:
    names: dict[str, str] = {}
    reads = []

    def read_names() -> PortNames:
        reads.append(None)
        return PortNames(names)

    cache = PodNameCache(read_names)

    async def find_names(containers: list[str], now: float) -> object:
        await cache.update_names(containers, now)
        return cache.names

    for now in range(600):
        assert await find_names(["0123456789"], float(now)) == {"0123456789": ""}
    assert len(reads) < 20
    names["vethwepl0123456"] = "shop/web"
    assert await find_names(["0123456789"], 660.0) == {"0123456789": "shop/web"}
    names["new"] = "shop/db"
    assert await find_names(["new"], 660.5) == {"new": "shop/db"}


def test_pod_is_found_by_its_name_with_or_without_namespace() -> None:
    mesh: Any = SyntheticMesh(2)
    long_name = "shop/" + "x" * 200
    for number, name in enumerate(("shop/web", "shop/db", "test/db", long_name)):
        stored = parse_pod_name(["enp0s1", list_altnames(name, "vethwepl0123456")[1]])
        fields = {f"pod:{number}abcdefgh": (f"10.40.0.{number}/12",), f"called:10.40.0.{number}": (stored,)}
        mesh.parts[mesh.peers[1]].update(fields)
    nodes = mesh.list_nodes()
    assert paths.find_pod(nodes, "test/db") == (mesh.peers[1], "10.40.0.2")
    assert paths.find_pod(nodes, long_name) == (mesh.peers[1], "10.40.0.3")
    assert paths.find_pod_by_short_name(nodes, "web") == (mesh.peers[1], "10.40.0.0")
    assert paths.find_pod(nodes, "other/web") is None and paths.find_pod_by_short_name(nodes, "shop") is None
    with pytest.raises(paths.AmbiguousTargetError, match="use NAMESPACE/NAME: shop/db, test/db"):
        paths.find_pod_by_short_name(nodes, "db")
    assert search.search_mesh("10.40.0.0", nodes, (), ())[0].text == "shop/web"
