"""Host keys in the router: stores revocations, applies them to the data paths, and serves `weave revoke`.

A revocation is applied before it is stored, so a full disk cannot keep a host in the mesh. A router that ends in
between learns it again from its first neighbour. The digest that confirms it to other routers covers only stored ones.
"""

import contextlib
from base64 import b64decode, b64encode
from collections.abc import Callable, Iterator, Mapping
from functools import partial
from pathlib import Path

from linux.errors import as_host_error
from mesh.base.names import format_peer_name
from weave_py.hosts.membership.authenticator import CHANNEL, KeyAuthenticator
from weave_py.hosts.membership.guests import Confinement
from weave_py.hosts.membership.key_file import REVOCATIONS_FILE, read_router_key
from weave_py.hosts.membership.members.component import MemberList
from weave_py.hosts.membership.statements import Credentials, Revocation, encode_revocations, format_fingerprint
from weave_py.hosts.membership.stored import StoredText
from weave_py.router.agreement.gossip import compute_digest
from weave_py.router.daemon.core import PREPARE_COMPONENTS, ComponentFactory, Core
from weave_py.router.links.problems.failures import OWN_KEY_REVOKED, KeyRefusal
from weave_py.shared.config.settings import Settings
from weave_py.shared.http.messages import HttpError, HttpRoutes, Request, Response
from weave_py.shared.runtime.component import Component, Detail, OpenChannel, Report, SubjectDigest
from weave_py.shared.runtime.finding import Severity
from weave_py.shared.runtime.problems import Problem, ProblemType
from weave_py.shared.store.store import StoreError

_KEYS_OPTIONAL = ProblemType(
    "keys-optional",
    "settings",
    Severity.WARNING,
    "this router admits peers without a key, so a revoked host can return with the password alone",
    "once all hosts have a key, remove --keys-optional from /etc/default/weave on each, and restart its router",
)
_HOST_REVOKED = ProblemType(
    "host-revoked", "connections", Severity.ERROR, KeyRefusal.OWN_REVOKED, OWN_KEY_REVOKED.remedy
)


@PREPARE_COMPONENTS.register
def prepare_components(settings: Settings) -> ComponentFactory:
    """Read the key, whose certificate decides the peer name. Raises HostError."""
    credentials = read_router_key(settings)
    settings.name = credentials.certificate.name
    if settings.requires_keys:
        settings.required_authority = credentials.authority
    return partial(_create_components, credentials)


def _create_components(credentials: Credentials, core: Core) -> Iterator[Component]:
    authenticator = KeyAuthenticator(core.router, credentials, required=core.settings.requires_keys)
    keys, members = HostKeys(core, credentials, authenticator), MemberList(core, credentials, authenticator)
    keys.on_expelled = members.notify_observers
    yield from (keys, members, Confinement(core, members, authenticator))


class HostKeys(Component):
    name = "revocations"
    in_overview = True

    def __init__(self, core: Core, credentials: Credentials, authenticator: KeyAuthenticator) -> None:
        self._core, self._authenticator = core, authenticator
        self._fingerprint = format_fingerprint(credentials.authority)
        self._stored = StoredText(
            core,
            f"revocations-{self._fingerprint}",
            lambda text: authenticator.merge_revocations(b64decode(text)),
            self._format_revocations,
            self._compute_digest,
        )
        self.on_expelled: Callable[[], None] = lambda: None
        self._authenticator.on_revoked = self._expel_host
        if self._authenticator.is_revoked:
            Problem(_HOST_REVOKED, core.log).set()
        if not core.settings.requires_keys:
            Problem(_KEYS_OPTIONAL, core.log).set()

    def open_channels(self, open_channel: OpenChannel) -> None:
        open_channel(CHANNEL, self._authenticator)

    async def load(self) -> None:
        path = Path(self._core.settings.key_file).with_name(REVOCATIONS_FILE)
        with as_host_error(f"unable to read {path}"), contextlib.suppress(FileNotFoundError):
            if not self._authenticator.merge_revocations(path.read_bytes()):
                self._core.log.warning("%s has invalid entries: the next 'weave revoke' writes it again", path)

    async def run(self) -> None:
        await self._stored.run()

    async def stop(self) -> None:
        await self._stored.stop()

    def _expel_host(self, revocation: Revocation) -> None:
        core, name = self._core, revocation.name
        core.log.info("A key of peer %s was revoked", format_peer_name(name))
        core.datapaths.expel_peer(name)
        # A host that was invited again has the same name under a new key.
        if name != core.router.ourself and name not in core.router.connections:
            core.datapaths.drop_peer(name)
        if self._authenticator.is_revoked:
            Problem(_HOST_REVOKED, core.log).set()
        self._stored.wake()
        self.on_expelled()

    def _format_revocations(self) -> str:
        return b64encode(encode_revocations(self._authenticator.revocations.values())).decode()

    def _compute_digest(self) -> SubjectDigest:
        """Hash the entries with their signatures, so that nobody can confirm a revocation before it exists."""
        return compute_digest(revocation.encoded.hex() for revocation in self._authenticator.revocations.values())

    def digests(self) -> Mapping[str, SubjectDigest]:
        """Return nothing while keys are optional: such a router must not confirm that it keeps a host out."""
        return {CHANNEL: self._stored.digest} if self._core.settings.requires_keys else {}

    def add_routes(self, routes: HttpRoutes) -> None:
        routes.add("GET", "/revocations", self._list_revocations)
        routes.add("POST", "/revocations", self._add_revocations, root_only=True)

    async def _list_revocations(self, request: Request) -> Response:
        return Response(self._format_revocations())

    async def _add_revocations(self, request: Request) -> Response:
        """Apply and store the entries, and ask the peers that have not confirmed them for their digests."""
        try:
            is_valid = self._authenticator.merge_revocations(b64decode(request.form()["entries"][0], validate=True))
        except KeyError, ValueError:
            is_valid = False
        if not is_valid:
            raise HttpError(400, "the form field 'entries' has no revocations of this authority: use 'weave revoke'")
        try:
            await self._stored.write()
        except StoreError as error:
            raise HttpError(500, f"the revocation applies, but is not stored yet: {error}") from error
        self._core.anti_entropy.gossip.query_unconfirmed(CHANNEL)
        return Response(status=204)

    def report(self, detail: Detail) -> Report:
        revoked = {revocation.name for revocation in self._authenticator.revocations.values()}
        return {
            "HostKeys": {
                "Label": self._core.router.nickname(self._core.router.ourself),
                "Authority": self._fingerprint,
                "Required": self._core.settings.requires_keys,
                "Revocations": len(self._authenticator.revocations),
                "RevokedPeers": sorted(map(format_peer_name, revoked)),
                "IsRevoked": self._authenticator.is_revoked,
                "PeersWithoutKey": list(map(format_peer_name, self._authenticator.list_keyless_peers())),
            }
        }
