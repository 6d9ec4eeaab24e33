"""Which links a mesh with host keys admits, and how a revocation spreads, on simulated routers."""

from base64 import b64decode, b64encode

import pytest
from nacl.signing import VerifyKey

from mesh.base.names import PeerName
from mesh.session.crypto import KeyPair
from mesh.session.handshake import Handshake
from mesh.session.messages import Tag, encode_gossip
from mesh.session.signatures import PrivateKey
from tests.mesh.sim import Network
from weave_py.hosts.membership.authenticator import CHANNEL, DOCUMENT_CHANNEL, FEATURE, KeyAuthenticator
from weave_py.hosts.membership.statements import Credentials, sign_certificate, sign_revocation
from weave_py.router.links.problems.failures import KeyRefusal

AUTHORITY, OTHER_AUTHORITY = PrivateKey(b"a" * 32), PrivateKey(b"b" * 32)


def issue(number, authority=AUTHORITY, serial=0):
    seed = bytes((number, serial)) * 16
    certificate = sign_certificate(authority, PrivateKey(seed).public, PeerName(number), f"n{number}")
    return Credentials(authority.public, seed, certificate)


def revocation_of(number, authority=AUTHORITY):
    return sign_revocation(authority, issue(number).certificate).encoded


class Mesh(Network):
    def __init__(self):
        super().__init__()
        self.authenticators = {}

    def start(self, number, *peers, key=None, required=True, ignores_revocations=False):
        """Start a router with its own key, another `key`, or none if that is False."""
        node = self.add(number, passwords=(b"secret",), discovery=False)
        if key is not False:
            authenticator = self.authenticators[number] = KeyAuthenticator(
                node.router, key or issue(number), required=required
            )
            node.router.open_channel(CHANNEL, authenticator)
            node.router.open_channel(DOCUMENT_CHANNEL, authenticator.documents)
            if ignores_revocations:
                authenticator.on_gossip = lambda message: None
        node.connect(self.nodes[peer] for peer in peers)
        return node.router

    def list_links(self, after):
        self.clock.run(after)
        return {
            tuple(sorted((number, peer))) for number, node in self.nodes.items() for peer in node.router.connections
        }

    def list_errors(self, number):
        return set(self.nodes[number].router.connection_maker.list_errors().values())


@pytest.fixture
def mesh():
    return Mesh()


def test_statements_have_the_documented_bytes(mesh):
    mesh.start(1)
    mesh.start(2, 1)
    assert mesh.list_links(after=1) == {(1, 2)}
    link, key = mesh.nodes[1].router.connections[2], issue(2).certificate.key
    proof, revocation = b64decode(link.features.raw["Host"]), revocation_of(2)
    assert proof[128:] == key + b"\0\0\0\0\0\2n2" and revocation[64:] == proof[128:-2]
    assert len(link.ephemeral_keys) == 64
    VerifyKey(key).verify(b"weave host link 1\0\1" + link.ephemeral_keys + link.session_key, proof[:64])
    VerifyKey(AUTHORITY.public).verify(b"weave host certificate 1\0" + proof[128:], proof[64:128])
    VerifyKey(AUTHORITY.public).verify(b"weave host revocation 1\0" + revocation[64:], revocation[:64])


@pytest.mark.parametrize("dialer", [1, 2])
@pytest.mark.parametrize(
    ("key", "sign", "refusal"),
    [
        pytest.param(False, None, KeyRefusal.MISSING, id="no key"),
        pytest.param(issue(2, OTHER_AUTHORITY), None, KeyRefusal.FOREIGN, id="another authority"),
        pytest.param(issue(3), None, KeyRefusal.UNPROVED, id="another name"),
        pytest.param(
            Credentials(AUTHORITY.public, bytes(32), issue(2).certificate), None, KeyRefusal.UNPROVED, id="another key"
        ),
        pytest.param(None, lambda own, k, o, e: own(bytes(32), o, e), KeyRefusal.UNPROVED, id="another session"),
        pytest.param(None, lambda own, k, o, e: own(k, not o, e), KeyRefusal.UNPROVED, id="other role"),
        pytest.param(None, lambda own, k, o, e: own(k, o, e[32:] + e[:32]), KeyRefusal.UNPROVED, id="ephemeral keys"),
        pytest.param(None, lambda *_: {FEATURE: "é"}, KeyRefusal.UNPROVED, id="no base64"),
        pytest.param(None, lambda *_: {FEATURE: b64encode(bytes(70)).decode()}, KeyRefusal.FOREIGN, id="short"),
    ],
)
def test_password_without_a_valid_proof_admits_nobody(mesh, key, sign, refusal, dialer):
    member, outsider, admitted = mesh.start(1), mesh.start(2, key=key, required=False), []
    member.on_peer_may_accept = admitted.append
    if sign:
        own = outsider.sign_session
        outsider.sign_session = lambda *session: sign(own, *session)
    mesh.nodes[dialer].connect([mesh.nodes[3 - dialer]])
    mesh.clock.run(5)
    assert member.termination_count and not admitted and not member.knows(2)
    assert mesh.list_errors(1) == ({refusal} if dialer == 1 else set())


def test_protocol_version_1_is_refused(mesh, monkeypatch):
    monkeypatch.setitem(Handshake.__init__.__kwdefaults__, "max_version", 1)
    monkeypatch.setattr("mesh.session.connection.Connection._verify_v1_peer", lambda c, r, _: c._request_admission(r))
    mesh.start(1)
    mesh.start(2, 1)
    assert not mesh.list_links(after=1) and mesh.list_errors(2) == {KeyRefusal.MISSING}


@pytest.mark.parametrize(
    "point", ["00" * 32, "01" + "00" * 31, "e0eb7a7c3b41b8ae1656e3faf19fc46ada098deb9c32b1fd866205165f49b800"]
)
def test_ephemeral_key_of_low_order_gets_no_signature(mesh, monkeypatch, point):
    def create_keys(seed):
        keys = KeyPair(seed)
        keys.public = bytes.fromhex(point)
        return keys

    monkeypatch.setattr("mesh.session.handshake.KeyPair", create_keys)
    for router in (mesh.start(1), mesh.start(2, 1)):
        router.sign_session = lambda *session: pytest.fail("a session with a known key was signed")
    assert not mesh.list_links(after=1) and mesh.list_errors(2) == {"peer sent an unusable public key"}


def test_optional_keys_admit_all_but_revoked_keys(mesh):
    mesh.start(1, required=False)
    mesh.authenticators[1].merge_revocations(revocation_of(5))
    mesh.start(2, 1)
    mesh.start(3, 1, key=False)
    mesh.start(4, 1, key=issue(4, OTHER_AUTHORITY), required=False)
    mesh.start(5, 1)
    assert mesh.list_links(after=1) == {(1, 2), (1, 3), (1, 4)}
    assert mesh.authenticators[1].list_keyless_peers() == [3, 4]


def test_revocation_passes_around_a_relay_that_withholds_it(mesh):
    mesh.start(1)
    for number in range(3, 12):
        mesh.start(number, 1 if number < 10 else number - 1)
    mesh.start(2, 1, *range(3, 12), ignores_revocations=True)
    links = mesh.list_links(after=2)
    others = [link for n, node in mesh.nodes.items() for m, link in node.router.connections.items() if 2 not in (n, m)]
    assert (2, 11) in links and mesh.authenticators[1].merge_revocations(revocation_of(2))
    assert mesh.list_links(after=0.3) == {link for link in links if 2 not in link}
    mesh.clock.run(10)
    assert all(link.active for link in others)
    assert [number for number, node in mesh.nodes.items() if node.router.knows(2)] == [2]


@pytest.mark.parametrize("seconds", [0, 5, 59.9, 61, 95])
def test_revocation_is_not_delayed_while_the_links_of_the_relay_time_out(mesh, seconds):
    for number, peers in {1: [], 2: [1], 3: [1], 4: [2, 3]}.items():
        mesh.start(number, *peers)
    assert len(mesh.list_links(after=1)) == 4
    mesh.partition([2], [1, 3, 4])
    mesh.clock.run(seconds)
    mesh.authenticators[1].merge_revocations(revocation_of(2))
    mesh.clock.run(0.1)
    assert mesh.authenticators[4].revocations and set(mesh.nodes[4].router.connections) == {3}


def test_revoked_router_learns_why_and_notifies_the_hosts_behind_it(mesh):
    mesh.start(1)
    mesh.start(2, 1)
    mesh.start(3, 2)
    assert mesh.list_links(after=1) == {(1, 2), (2, 3)}
    mesh.authenticators[1].merge_revocations(revocation_of(2))
    assert not mesh.list_links(after=10)
    assert (mesh.list_errors(2), mesh.list_errors(3)) == ({KeyRefusal.OWN_REVOKED}, {KeyRefusal.REVOKED})


@pytest.mark.parametrize("seconds", [3, 100], ids=["connections last", "connections end"])
def test_partitioned_member_expels_the_host_when_it_returns(mesh, seconds):
    mesh.start(1)
    mesh.start(2, 1)
    mesh.start(3, 1, 2, ignores_revocations=True)
    mesh.clock.run(1)
    mesh.partition([1], [2, 3])
    mesh.authenticators[1].merge_revocations(revocation_of(3))
    assert (2, 3) in mesh.list_links(after=seconds)
    mesh.partition()
    mesh.clock.run(30)
    assert [set(mesh.nodes[number].router.connections) for number in (1, 2)] == [{2}, {1}]


def test_new_link_carries_the_revocations_to_a_peer_that_was_reachable(mesh):
    mesh.start(1)
    mesh.start(2, 1, ignores_revocations=True)
    mesh.start(3, 2)
    mesh.authenticators[1].merge_revocations(revocation_of(8) + revocation_of(9))
    mesh.clock.run(3)
    assert mesh.agree() and not mesh.authenticators[3].revocations
    mesh.nodes[3].connect([mesh.nodes[1]])
    assert (1, 3) in mesh.list_links(after=1) and len(mesh.authenticators[3].revocations) == 2


def test_link_that_waits_for_admission_ends_with_its_key(mesh):
    member = mesh.start(1)
    mesh.start(2, 1)
    mesh.clock.run(1)
    mesh.nodes[2].backlog = []
    mesh.start(2, 1, ignores_revocations=True)
    mesh.clock.run(0.3)
    assert sorted(link.state.name for link in member.all_connections()) == ["ACTIVE", "ADMISSION"]
    mesh.authenticators[1].merge_revocations(revocation_of(2))
    mesh.clock.run(10)
    assert not member.connections


@pytest.mark.parametrize(
    "entry",
    [revocation_of(3, PrivateKey(issue(2).seed)), issue(3).certificate.encoded, revocation_of(3)[:-1]],
    ids=["signed by a member", "a certificate", "truncated"],
)
def test_forged_revocation_is_ignored(mesh, entry):
    mesh.start(1)
    sender = mesh.start(2, 1)
    mesh.start(3, 1)
    mesh.clock.run(1)
    sender.connections[1].send(Tag.GOSSIP, encode_gossip(CHANNEL, sender.ourself, entry))
    assert mesh.list_links(after=1) == {(1, 2), (1, 3)} and not mesh.authenticators[1].revocations


def test_host_returns_under_its_name_with_a_new_key(mesh):
    mesh.start(1)
    mesh.authenticators[1].merge_revocations(revocation_of(2))
    mesh.start(2, 1, key=issue(2, serial=1))
    assert mesh.list_links(after=1) == {(1, 2)} and mesh.authenticators[2].revocations
