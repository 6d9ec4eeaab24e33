"""The authority's document: its bytes, how it spreads, what a restored authority signs, and the list of members."""

import json
from base64 import b64encode
from pathlib import Path

import pytest
from nacl.signing import VerifyKey

from linux.errors import HostError
from mesh.base.names import PeerName
from tests.weave_py.hosts.membership.test_authenticator import AUTHORITY, OTHER_AUTHORITY, Mesh, issue, revocation_of
from weave_py.hosts.membership import document as documents
from weave_py.hosts.membership.authority import Authority
from weave_py.hosts.membership.document import Document, Member, sign_document, verify_document
from weave_py.hosts.membership.document_replica import DocumentReplica
from weave_py.hosts.membership.members.groups import confirm_guest_addresses, parse_groups, regroup_members
from weave_py.hosts.membership.members.listing import Presence, describe_members, map_reserved_names
from weave_py.hosts.membership.members.signer import drop_withdrawn, plan_members, rename_member, sign_members

CONTEXT = b"weave mesh document 1\0"
HUB = Member(b"h" * 32, PeerName(1), "hub", True, ("10.32.0.1",))
HUB_JSON = {
    "key": b64encode(HUB.key).decode(),
    "peer": "00:00:00:00:00:01",
    "name": "hub",
    "joined": True,
    "addresses": ["10.32.0.1"],
}
NOBODY = Presence({}, (), {})


def sign_json(content, authority=AUTHORITY):
    text = json.dumps(content).encode()
    return authority.sign(CONTEXT, text) + text


def create_version(serial, authority=AUTHORITY, **later):
    return sign_json({"serial": serial, "members": [HUB_JSON], **later}, authority)


def sign_next(authority, newest, presence=NOBODY, superseded=None, unissued=(), withdrawn=()):
    revoked = {each.key for each in authority.revocations}
    members = plan_members(
        newest, superseded or {}, authority, presence, revoked=revoked, unissued=unissued, withdrawn=withdrawn
    )
    return sign_members(authority, newest, members, newest.sections, revoked)


def list_names(document):
    return sorted(member.name for member in document.members.values())


@pytest.fixture
def authority(tmp_path):
    return Authority(tmp_path / "authority", b"a" * 32)


def test_document_has_the_documented_bytes():
    signed = sign_document(AUTHORITY, Document(serial=6), {HUB.id: HUB})
    VerifyKey(AUTHORITY.public).verify(CONTEXT + signed.encoded[64:], signed.encoded[:64])
    assert json.loads(signed.encoded[64:]) == {"serial": 7, "members": [HUB_JSON]}
    assert verify_document(AUTHORITY.public, signed.encoded) == signed


@pytest.mark.parametrize(
    "encoded",
    [
        pytest.param(create_version(1, OTHER_AUTHORITY), id="another authority"),
        pytest.param(create_version(1).replace(b"hub", b"hug"), id="changed"),
        pytest.param(create_version(1, rules="x" * (1 << 20)), id="too large"),
        pytest.param(create_version("1"), id="serial"),
        pytest.param(sign_json([]), id="no object"),
        pytest.param(sign_json({"serial": 1, "members": [HUB_JSON | {"name": "a.b"}]}), id="name"),
        pytest.param(sign_json({"serial": 1, "members": [HUB_JSON | {"key": "AAAA"}]}), id="key"),
    ],
)
def test_invalid_document_is_refused(encoded):
    assert verify_document(AUTHORITY.public, encoded) is None


def test_keys_of_later_releases_outlast_a_new_signature(authority):
    later = sign_json({"serial": 1, "members": [HUB_JSON | {"owners": ["ann"]}], "rules": "allow"})
    authority.issue_credentials("laptop")
    content = json.loads(sign_next(authority, verify_document(authority.public, later)).encoded[64:])
    assert (content["serial"], content["rules"], content["members"][0]["owners"]) == (2, "allow", ["ann"])


def test_newest_document_spreads_whole_across_routers_that_do_not_know_it():
    mesh, newest = Mesh(), create_version(2, routes=[{"via": "hub"}])
    for number in range(1, 5):
        mesh.start(number, *[number - 1][: number - 1], key=False if number == 3 else None, required=False)
    mesh.clock.run(3)
    mesh.authenticators[1].documents.merge(newest)
    mesh.authenticators[4].documents.merge(create_version(1))
    mesh.start(5, 4)
    assert mesh.list_links(after=2) == {(1, 2), (2, 3), (3, 4), (4, 5)}
    assert [authenticator.documents.newest.encoded for authenticator in mesh.authenticators.values()] == [newest] * 4


def test_routers_choose_the_same_of_two_documents_with_one_serial_and_a_revoked_host_gets_none():
    mesh = Mesh()
    for number in (1, 2, 3):
        mesh.start(number, *[1][: number - 1])
    mesh.authenticators[1].merge_revocations(revocation_of(3))
    for number in (1, 2):
        mesh.authenticators[number].documents.merge(create_version(1, note=number))
    mesh.clock.run(2)
    one, two, three = (authenticator.documents.newest for authenticator in mesh.authenticators.values())
    assert one == two != three == Document()


@pytest.mark.parametrize("serial", [0, 50], ids=["lower serial", "higher serial"])
def test_restored_authority_adopts_the_members_and_names_of_the_mesh(authority, tmp_path, serial):
    desk = authority.issue_credentials("desk").certificate
    restored = Authority(tmp_path / "restored", b"a" * 32)
    restored.certificates += authority.certificates
    later = authority.issue_credentials("later").certificate
    joined = sign_next(authority, Document(), Presence({desk.name: ("10.32.0.2",)}, {later.name}, {}))
    of_mesh = authority.sign_document(joined, rename_member(joined.members, "desk", "workstation", (), 1000))

    restored.issue_credentials("new")
    older, newest = sorted((of_mesh, sign_next(restored, Document(serial))), key=lambda each: each.rank)
    merged = sign_next(restored, newest, superseded=older.members)
    assert list_names(merged) == ["later", "new", "workstation"] and of_mesh.members.items() < merged.members.items()
    assert sign_next(restored, merged, superseded=of_mesh.members) is merged

    restored.adopt_document(merged.encoded)
    assert restored.revoke_label("workstation") and restored.revoke_label("later")
    assert [each.key for each in restored.revocations] == [desk.key, later.key]


def test_former_name_gets_another_key_and_the_new_name_keeps_the_peer_name(authority):
    first = authority.issue_credentials("desk").certificate
    joined = sign_next(authority, Document(), Presence({first.name: ()}, (), {}))
    renamed = rename_member(joined.members, "desk", "workstation", (), 1)
    authority.adopt_document(authority.sign_document(joined, renamed).encoded)
    other, reinstalled = (authority.issue_credentials(name).certificate for name in ("desk", "workstation"))
    assert other.key != first.key and other.name != first.name == reinstalled.name
    authority.revoke_label("workstation")
    assert authority.list_valid() == [other]


def test_unused_invitation_is_listed_until_it_is_withdrawn_and_reserves_no_name(authority):
    former = authority.issue_credentials("laptop").certificate
    authority.revoke_label("laptop")
    authority.issue_several(["laptop", "edge-1"])
    # The revoked host still owns its addresses.
    presence = Presence({}, {former.name}, {})
    document = sign_next(authority, Document(), presence, unissued={"laptop", "edge-1"})
    rows = describe_members(document.members.values(), {former.key}, presence)
    assert [(row["Name"], row["State"]) for row in rows] == [("edge-1", "invited"), ("laptop", "invited")]
    assert not map_reserved_names(document.members.values(), {former.key})
    document = authority.sign_document(document, drop_withdrawn(document.members, {"edge-1"}))
    assert "edge-1" not in list_names(sign_next(authority, document, withdrawn={"edge-1"}))


def test_full_document_leaves_out_revoked_keys_and_then_refuses(authority, monkeypatch):
    authority.issue_several(["a", "b"])
    monkeypatch.setattr(documents, "MAX_DOCUMENT_BYTES", len(sign_next(authority, Document()).encoded))
    authority.issue_credentials("c")
    with pytest.raises(HostError, match="no room for 3 keys"):
        sign_next(authority, Document())
    authority.revoke_label("a")
    assert list_names(document := sign_next(authority, Document())) == ["b", "c"]
    assert sign_next(authority, document) is document


@pytest.mark.parametrize(
    ("presence", "revoked", "expected"),
    [
        (Presence({1: ("10.32.0.9",)}, {1}, {1: 60}), (), ("connected", ["10.32.0.9"], None)),
        (Presence({}, {1}, {1: 60}), (), ("unreachable", ["10.32.0.1"], "1970-01-01T00:01:00Z")),
        (Presence({}, (), {}), (), ("unreachable", ["10.32.0.1"], None)),
        (Presence({}, {2}, {}), (), ("left", [], None)),
        (Presence({}, {1}, {}), {HUB.key}, ("revoked", [], None)),
    ],
)
def test_state_follows_from_the_topology_the_ring_and_the_revocations(presence, revoked, expected):
    (row,) = describe_members([HUB], revoked, presence)
    assert (row["State"], row["Addresses"], row["LastSeen"]) == expected


def test_authority_from_a_backup_brings_back_no_withdrawn_group(authority):
    authority.issue_credentials("laptop")

    def regroup(document, words, now):
        members = regroup_members(document.members, {"laptop"}, parse_groups(words), (), now)
        return verify_document(authority.public, sign_members(authority, document, members, {}, ()).encoded)

    backup = regroup(sign_next(authority, Document()), ["Staff, admins", "staff"], 100)
    newest = regroup(backup, ["none"], 200)
    assert [member.groups for member in backup.members.values()] == [("admins", "staff")]
    merged = sign_next(authority, backup._replace(serial=50), superseded=newest.members)
    assert [member.groups for member in merged.members.values()] == [()]
    assert sign_next(authority, newest, superseded=backup.members) is newest


def test_new_invitation_without_groups_outranks_an_expired_one_with_groups():
    invited = HUB._replace(joined=False)
    expired = regroup_members({HUB.id: invited}, {"hub"}, ("admins",), (), 1)
    members = regroup_members({HUB.id: invited}, {"hub"}, (), (), 2)
    documents.merge_members(members, expired.values())
    assert members[HUB.id].groups == ()


def test_hosts_and_groups_share_one_namespace():
    members = regroup_members({HUB.id: HUB}, {"hub"}, ("servers",), (), 1)
    with pytest.raises(HostError, match="hub would name both"):
        regroup_members(members, {"hub"}, ("hub",), (), 2)
    for name in ("servers", "guests"):
        with pytest.raises(HostError, match=f"{name} would name both"):
            rename_member(members, "hub", name, (), 2)
    with pytest.raises(HostError, match="no host is called hub"):
        regroup_members(members, {"hub"}, (), {HUB.key}, 2)


@pytest.mark.parametrize(
    ("before", "claimed", "owners", "confirmed"),
    [
        pytest.param((), ("10.40.0.1", "10.40.0.2"), {1, 2}, ("10.40.0.1",), id="one address"),
        pytest.param(("10.40.0.2",), ("10.40.0.1", "10.40.0.2"), {1, 2}, ("10.40.0.2",), id="it stays"),
        pytest.param(("10.40.0.2",), ("10.40.0.1",), {1, 2}, ("10.40.0.1",), id="it has changed"),
        pytest.param(("10.40.0.2",), ("10.33.0.1",), {1, 2}, ("10.40.0.2",), id="in another host's range"),
        pytest.param(("10.33.0.1",), (), {1}, (), id="the range was given away"),
        pytest.param((), HUB.addresses, {1, 2}, (), id="of an absent member"),
        pytest.param((), HUB.addresses, {2}, HUB.addresses, id="of a member that has left"),
    ],
)
def test_authority_confirms_only_a_guests_own_address(before, claimed, owners, confirmed):
    guest = Member(b"g" * 32, PeerName(2), "guest", True, before, groups=("guests",))
    presence = Presence({guest.peer: claimed}, owners, {})
    members = {HUB.id: HUB, guest.id: presence.update(guest)}
    members = confirm_guest_addresses(members, (), presence, lambda peer, text: () if text == "10.33.0.1" else (text,))
    assert members == {HUB.id: HUB, guest.id: guest._replace(addresses=confirmed)}


@pytest.mark.parametrize("is_signer", [True, False])
def test_full_mesh_takes_few_copies_of_a_document_for_each_host(monkeypatch, is_signer):
    mesh, copies = Mesh(), []
    for number in range(1, 13):
        mesh.start(number, *range(1, number))
    mesh.clock.run(1)
    merge, encoded, first = DocumentReplica.merge, create_version(1), mesh.authenticators[1].documents
    monkeypatch.setattr(DocumentReplica, "merge", lambda self, message: copies.append(merge(self, message)))
    if is_signer:
        first.publish(verify_document(AUTHORITY.public, encoded))
    else:
        merge(first, encoded)
    mesh.clock.run(1)
    assert {each.documents.newest.encoded for each in mesh.authenticators.values()} == {encoded}
    assert len(copies) <= 3 * 11


def test_later_decisions_of_a_losing_document_apply_and_spread_until_the_newest_has_them():
    def create(serial, group, regrouped, rules):
        member = HUB_JSON | {"groups": [group], "regrouped": regrouped}
        return sign_json({"serial": serial, "members": [member], "rules": rules})

    def read_states():
        mesh.clock.run(2)
        return {
            (each.merged.members[HUB.id].groups, each.merged.sections["rules"], len(each.list_kept()))
            for each in replicas
        }

    mesh, replicas, restored = Mesh(), [], create(9, "admins", 100, 1)
    for number, document in enumerate((restored, restored, create(3, "staff", 200, 2), b""), 1):
        mesh.start(number, *[number - 1][: number - 1])
        replicas.append(replica := mesh.authenticators[number].documents)
        replica.mergers["rules"] = lambda ours, other: max(ours or 0, other or 0)
        replica.merge(document)
        mesh.clock.run(2)
    replicas[1].merge(create(2, "admins", 100, 1))
    assert read_states() == {(("staff",), 2, 2)}
    replicas[0].merge(create(10, "staff", 200, 2))
    assert read_states() == {(("staff",), 2, 1)}


def test_neighbour_that_was_invited_as_a_guest_is_one_until_a_document_gives_it_groups():
    mesh, signer = Mesh(), Authority(Path(), b"a" * 32)
    mesh.start(1)
    mesh.start(2, 1, key=(guest := signer.mark_guest(issue(2))))
    mesh.start(3, 1)
    assert mesh.list_links(after=1) == {(1, 2), (1, 3)}
    VerifyKey(signer.public).verify(
        b"weave guest certificate 1\0" + guest.certificate.encoded[64:], guest.certificate.encoded[:64]
    )
    authenticator, entry = mesh.authenticators[1], Member(guest.certificate.key, PeerName(2), "n2")
    for members, unlisted in ({}, [2]), ({entry.id: entry}, [2]), ({entry.id: entry._replace(regrouped=1)}, []):
        authenticator.documents.publish(signer.sign_document(authenticator.documents.newest, members))
        assert authenticator.list_unlisted_guests() == unlisted
