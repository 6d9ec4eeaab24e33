"""Names of containers, derived from the engine's descriptions."""

import pytest

from weave_py.hosts.docker.names import MAX_NAMES, derive_records

IDENT = "4a114b0b90d1" + "0" * 52
ON_MESH, ELSEWHERE = "e1", "e2"


def container(name="/web", hostname=IDENT[:12], domain="", **networks):
    return {
        "Id": IDENT,
        "Name": name,
        "Config": {"Hostname": hostname, "Domainname": domain},
        "NetworkSettings": {"Networks": networks},
    }


def endpoint(address="10.32.0.1", ident=ON_MESH, aliases=None):
    return {"EndpointID": ident, "IPAddress": address, "Aliases": aliases}


@pytest.mark.parametrize(
    ("document", "names"),
    [
        (container(weave=endpoint()), ["web"]),
        (container(weave=endpoint(aliases=["db", "db.weave.local", IDENT[:12]])), ["web", "db"]),
        (container(weave=endpoint(aliases=["db.example.com"])), ["web"]),
        (container(hostname="app", weave=endpoint()), ["web", "app"]),
        (container(hostname="app", domain="weave.local", weave=endpoint()), ["web", "app"]),
        (container(hostname="app", domain="example.com", weave=endpoint()), ["web"]),
        (container(name="/Web_1", weave=endpoint()), ["web_1"]),
        (container(name="/shop.web-1", weave=endpoint()), ["shop.web-1"]),
        (container(name="/web.weave.local", weave=endpoint()), ["web"]),
        (container(bridge=endpoint(ident=ELSEWHERE)), []),
        (container(weave=endpoint(address="")), []),
        (container(), []),
        (container(weave=endpoint(aliases=["\ud800", "a" * 64, "a..weave.local", "a\nb", "db"])), ["web", "db"]),
        ({"Id": IDENT, "Name": None, "Config": None, "NetworkSettings": None}, []),
    ],
)
def test_records_are_derived_from_name_hostname_and_aliases(document, names):
    found = derive_records(document, "weave.local.", lambda ident: ident == ON_MESH)
    assert found == {(f"{name}.weave.local.", "10.32.0.1") for name in names}


def test_each_network_has_its_own_address():
    document = container(one=endpoint(aliases=["a"]), two=endpoint("10.40.0.7", aliases=["b"]))
    found = derive_records(document, "weave.local.", lambda ident: True)
    assert {name.hostname for name in found if name.address == "10.40.0.7"} == {"web.weave.local.", "b.weave.local."}


def test_container_with_ipv6_has_its_names_in_both_families():
    document = container(weave=endpoint(aliases=["db"]) | {"GlobalIPv6Address": "fd12::a20:1"})
    assert derive_records(document, "weave.local.", lambda ident: True) == {
        (f"{name}.weave.local.", address) for name in ("web", "db") for address in ("10.32.0.1", "fd12::a20:1")
    }


def test_container_with_too_many_aliases_keeps_its_own_name():
    document = container(weave=endpoint(aliases=[f"a{number}" for number in range(5000)]))
    found = derive_records(document, "weave.local.", lambda ident: True)
    assert len(found) == MAX_NAMES and ("web.weave.local.", "10.32.0.1") in found
