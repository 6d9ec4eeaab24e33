"""Which Services are examined again when a link returns."""

from ipaddress import ip_network
from unittest.mock import Mock

import pytest

from weave_py.kubernetes.clusters.member import Member, MemberView
from weave_py.kubernetes.clusters.services import catalog as module


@pytest.mark.parametrize("heals", [True, False])
def test_returning_link_queues_all_services_once(monkeypatch: pytest.MonkeyPatch, heals: bool) -> None:
    monkeypatch.setattr(module, "ExportTable", lambda: Mock(services=["shared", "theirs"], is_too_large=False))
    scheduler, queued = Mock(), []
    catalog = module.Catalog(1, Mock(services=["shared", "ours"]), scheduler, queued.append, Mock())
    lost, routed = (Member("east", b"", (ip_network("248.16.0.0/12"),), 2, state) for state in (False, True))
    catalog.set_members(MemberView(None, (lost,)))
    _, withdraw = scheduler.call_later.call_args.args
    withdraw()
    queued.clear()

    catalog.set_members(MemberView(None, (routed,), undelivered=frozenset({2})))
    catalog.apply(Mock(version=Mock(origin=2), base=0, content={}))
    assert queued == [None]
    if not heals:
        catalog.drop(2)
    catalog.set_members(MemberView(None, (routed if heals else lost,)))
    assert queued == [None, ["shared"] if heals else None]
