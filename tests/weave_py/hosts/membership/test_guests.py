"""Whom the router confines, as the document, its links and the revocations change."""

from unittest.mock import Mock

from mesh.base.names import PeerName
from mesh.overlay.bindings import BindingTable
from weave_py.hosts.membership.document import Member
from weave_py.hosts.membership.guests import Confinement

US, GUEST, UNLISTED = map(PeerName, (1, 2, 3))
ADDRESS = bytes((10, 40, 0, 0))


def create_confinement(guests, unlisted=()):
    core = Mock(**{"router.ourself": US, "bindings.table": BindingTable(US)})
    members = Mock(observers=[], guests=guests)
    members.list_valid.return_value = [Member(bytes(32), peer, "laptop") for peer in guests]
    Confinement(core, members, Mock(list_unlisted_guests=lambda: unlisted))
    return core, members


def test_data_paths_get_the_listed_and_the_unlisted_guests_and_nothing_without_any():
    core, _ = create_confinement({})
    assert not core.datapaths.mock_calls and not core.dns.mock_calls
    core, _ = create_confinement({GUEST: ("10.40.0.0",)}, [UNLISTED])
    core.datapaths.set_guests.assert_called_once_with({GUEST: (ADDRESS,), UNLISTED: ()}, is_guest=False)


def test_revoked_guests_claims_stay_ignored_until_it_has_left():
    core, members = create_confinement({GUEST: ("10.40.0.0",)})
    core.bindings.table._apply_changes(GUEST, {ADDRESS: bytes(range(6))})
    members.guests, members.list_valid.return_value = {}, []
    members.observers[0]()
    assert core.bindings.table.claims(ADDRESS) == ()
    core.dns.restrict_hosts.assert_called_with({GUEST: ("", ())})
    core.router.knows.return_value = False
    members.observers[0]()
    core.dns.restrict_hosts.assert_called_with({})
    core.datapaths.set_guests.assert_called_with({}, is_guest=False)
