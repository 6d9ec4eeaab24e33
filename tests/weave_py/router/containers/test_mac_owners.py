"""The index of bindings by MAC address."""

from mesh.base.names import PeerName
from weave_py.router.containers.mac_owners import MacOwners

ONE, TWO = PeerName(1), PeerName(2)
MAC, A, B = b"\2" * 6, b"\x0a\0\0\1", b"\x0a\0\0\2"


def test_two_addresses_of_one_interface_are_no_duplicate() -> None:
    owners = MacOwners()
    owners.update(A, [(ONE, MAC)], 0)
    owners.update(B, [(ONE, MAC)], 0)
    assert owners.list_duplicates(100) == []
    owners.update(A, [], 1)
    assert owners.find_hosts(MAC) == [ONE] and not owners.was_withdrawn(MAC, 1)
    owners.update(B, [], 2)
    assert owners.find_hosts(MAC) == []
    assert owners.was_withdrawn(MAC, 300) and not owners.was_withdrawn(MAC, 400)


def test_duplicate_lasts_until_one_owner_is_left() -> None:
    owners = MacOwners()
    owners.update(A, [(ONE, MAC)], 0)
    owners.update(B, [(TWO, MAC)], 10)
    assert (owners.list_duplicates(9), owners.list_duplicates(10)) == ([], [MAC])
    owners.set_local_duplicates([MAC], 20)
    owners.update(B, [], 30)
    assert owners.list_duplicates(10) == [MAC]
    owners.set_local_duplicates([], 40)
    assert owners.list_duplicates(100) == []
