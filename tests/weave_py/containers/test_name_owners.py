"""A namespace that gets the identifier of an ended one does not get its names."""

from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from weave_py.bridge.ports.discovery import AttachedContainer
from weave_py.containers import name_owners, owner_namespaces


@pytest.mark.parametrize("event", ["scan", "registration"])
@pytest.mark.parametrize(("cookie", "expected"), [("first", []), ("", []), ("second", ["netns:7"])])
async def test_names_of_an_inode_end_only_when_it_has_another_cookie(event, cookie, expected, monkeypatch):
    cookies, ended, names = {"netns:7": "first"}, [], [("web.weave.local.", "netns:7", "192.0.2.1")]
    monkeypatch.setattr(owner_namespaces, "read_cookies", lambda idents, proc: dict(cookies))
    dns = SimpleNamespace(watched=set(), own_names=names.copy, container_died=ended.append, reconcile=lambda *_: 0)
    owners = name_owners.NameOwners(dns, "/proc", Mock())
    await dns.verify_owner("netns:7")
    cookies["netns:7"] = cookie
    for _ in range(2):
        await (owners.apply_scan([], set(), set()) if event == "scan" else dns.verify_owner("netns:7"))
    assert ended == expected


async def test_deleted_name_loses_its_records_when_another_namespace_gets_it():
    deleted = []
    dns = SimpleNamespace(
        watched=set(), own_names=list, delete=lambda **row: deleted.append(row), reconcile=lambda *_: 0
    )
    owners = name_owners.NameOwners(dns, "/proc", None)
    old, new = (AttachedContainer("web", f"port{n}", "", None, "ethwe", "", (f"10.32.0.{n}/12",)) for n in (1, 2))
    unnamed = old._replace(ident="netns:7")
    for attached in ([old], [unnamed], [unnamed, new]):
        assert not deleted
        await owners.apply_scan(attached, set(), set())
    assert deleted == [{"container": "web", "address": "10.32.0.1"}]
