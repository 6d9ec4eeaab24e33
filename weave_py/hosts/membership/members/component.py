"""The members in the router: stores the document, applies its names, and signs it where the authority is."""

import asyncio
import contextlib
import json
import time
from base64 import b64decode, b64encode
from collections.abc import Callable, Collection, Mapping
from ipaddress import ip_address
from pathlib import Path

from dns.interfaces import HOST_CONTAINER
from linux.errors import HostError, as_host_error
from mesh.base.interfaces import GossipError
from mesh.base.names import PeerName, format_peer_name, parse_peer_name, peer_name_to_bytes
from mesh.gossip.channels import GossipChannel
from mesh.topology.states import PeerState
from weave_py.hosts.invitations.component import Invitations
from weave_py.hosts.membership.authenticator import DOCUMENT_CHANNEL, KeyAuthenticator
from weave_py.hosts.membership.authority import Authority, read_authority
from weave_py.hosts.membership.document import GUESTS, Document, Member, Members, merge_members
from weave_py.hosts.membership.key_file import AUTHORITY_FILE
from weave_py.hosts.membership.members import signer
from weave_py.hosts.membership.members.groups import confirm_guest_addresses, parse_groups, regroup_members
from weave_py.hosts.membership.members.listing import Presence, describe_members, map_reserved_names
from weave_py.hosts.membership.statements import Credentials, MembershipError, format_fingerprint, parse_label
from weave_py.hosts.membership.stored import StoredText
from weave_py.router.agreement.gossip import compute_digest
from weave_py.router.daemon.core import Core
from weave_py.shared.config.flags import Flags
from weave_py.shared.http.messages import JSON, HttpError, HttpRoutes, Request, Response
from weave_py.shared.runtime.component import Component, OpenChannel, SubjectDigest, Tasks
from weave_py.shared.runtime.finding import Severity
from weave_py.shared.runtime.problems import Problem, ProblemType
from weave_py.shared.runtime.reconciler import Reconciler
from weave_py.shared.store.store import StoreError

_NICKNAME_UNUSED = ProblemType(
    "nickname-unused",
    "settings",
    Severity.WARNING,
    "this host is called {name} in the mesh, so its --nickname {nickname} does not apply",
    "run 'weave rename {name} {nickname}' on the host that invited it, or set --nickname {name}",
)
# A peer's name gets its address after the peer has appeared, so the authority waits for it during this time.
_ADDRESS_WAIT_S = 90.0
# After a power failure, the time at which a host was last seen is wrong by at most this much.
_SEEN_INTERVAL_S = 3600.0
_GUEST_DELAY_S = 0.5
_EditMembers = Callable[[Members], Members]
_EditSections = Callable[[dict[str, object]], dict[str, object]]


class MemberList(Component):
    """The component for the authority's document, which the authenticator receives and spreads."""

    _channel: GossipChannel

    def __init__(self, core: Core, credentials: Credentials, authenticator: KeyAuthenticator) -> None:
        self._core, self._credentials, self._authenticator = core, credentials, authenticator
        self._replica = authenticator.documents
        self.fingerprint = format_fingerprint(credentials.authority)
        # The stored documents that had lost against the newest.
        self._stored_losers: list[bytes] = []
        self._stored = StoredText(
            core,
            f"document-{self.fingerprint}",
            self._restore_documents,
            self._format_documents,
            self._compute_digest,
        )
        self._last_seen: dict[PeerName, int] = {}
        self._stored_times = StoredText(core, "last-seen", self._restore_times, self._format_times)
        # The monotonic times at which all connected hosts were last recorded as seen, and at which a peer appeared.
        self._recorded_at = self._appeared_at = time.monotonic()
        # The authority, if its file is beside this host's key, and the identity of that file when it was read.
        self._authority: Authority | None = None
        self._authority_version: object = None
        # The entries of the documents that have lost against the newest since the last signing.
        self._superseded: Members = {}
        self.mergers = self._replica.mergers
        # These are called after a change of the document, and after a revocation.
        self.observers: list[Callable[[], None]] = [self._reserve_names]
        self._signer = Reconciler("members", self._update_document, core.log, interval=self._choose_interval)
        self._signing = asyncio.Lock()
        self._replica.on_merged = self._on_merged
        core.anti_entropy.gossip.repairs[DOCUMENT_CHANNEL] = self._send_document
        self._apply_nickname()
        self._reserve_names()

    def open_channels(self, open_channel: OpenChannel) -> None:
        self._channel = open_channel(DOCUMENT_CHANNEL, self._replica)

    async def load(self) -> None:
        # Only now have the features added their mergers.
        while self._stored_losers:
            self._replica.merge(self._stored_losers.pop())

    async def start(self) -> None:
        self._channel.incarnations.subscribe(DOCUMENT_CHANNEL, self)
        self._move_own_records(self._credentials.certificate.label)

    def list_tasks(self) -> Tasks:
        return {"members": self._signer.run, "document": self._stored.run, "last-seen": self._stored_times.run}

    async def stop(self) -> None:
        self._record_seen(self._list_connected())
        await self._stored.stop()
        await self._stored_times.stop()

    # --- the document ---

    def _on_merged(self, superseded: Document) -> None:
        merge_members(self._superseded, superseded.members.values())
        self._signer.wake()
        self._stored.wake()
        previous = self._get_own_name()
        self._apply_nickname()
        self._move_own_records(previous)
        self.notify_observers()

    def notify_observers(self) -> None:
        for observe in self.observers:
            observe()

    @property
    def serial(self) -> int:
        return self._replica.newest.serial

    @property
    def sections(self) -> Mapping[str, object]:
        return self._replica.merged.sections

    def list_valid(self) -> list[Member]:
        """Return the entries of the keys that are not revoked."""
        members = self._replica.merged.members.values()
        return [member for member in members if member.key not in self._authenticator.revocations]

    def map_valid_names(self) -> dict[str, PeerName]:
        """Return the invited hosts that are not revoked, by name."""
        return {member.name: member.peer for member in sorted(self.list_valid(), key=lambda member: member.joined)}

    @property
    def guests(self) -> Mapping[PeerName, tuple[str, ...]]:
        """The addresses of each guest."""
        return {member.peer: member.addresses for member in self.list_valid() if member.is_guest}

    def map_groups(self) -> dict[PeerName, tuple[str, ...]]:
        """Return the name of each host that is not revoked, followed by its groups."""
        members = sorted(self.list_valid(), key=lambda member: member.joined)
        return {member.peer: (member.name, *member.groups) for member in members}

    async def edit_section(self, key: str, edit: Callable[[object], object]) -> None:
        """Sign and spread a document with a changed section. Raises HttpError."""
        await self._edit_document(edit_sections=lambda sections: {**sections, key: edit(sections.get(key))})

    def _restore_documents(self, text: str) -> None:
        *self._stored_losers, newest = map(b64decode, text.split(" "))
        self._replica.merge(newest)

    def _format_documents(self) -> str:
        return " ".join(b64encode(document.encoded).decode() for document in self._replica.list_kept())

    def _compute_digest(self) -> SubjectDigest:
        newest = self._replica.newest
        return SubjectDigest(compute_digest([newest.rank[1].hex()]).value, len(newest.members))

    def digests(self) -> Mapping[str, SubjectDigest]:
        return {DOCUMENT_CHANNEL: self._stored.digest}

    def _send_document(self, peer: PeerName) -> None:
        """Reach a peer behind routers of 0.4.0 or Weave Net, which relay a document but do not store it."""
        # Without a route, the peer's next digest causes another attempt.
        with contextlib.suppress(GossipError):
            for document in self._replica.list_kept():
                if document.encoded:
                    self._channel.unicast(peer, document.encoded)

    # --- names ---

    def _get_own_name(self) -> str:
        return self._core.router.nickname(self._core.router.ourself)

    def _apply_nickname(self) -> None:
        """Give the router the name that the authority has certified last."""
        certificate, log = self._credentials.certificate, self._core.log
        member = self._replica.merged.members.get((certificate.key, certificate.name))
        name = member.name if member else certificate.label
        self._core.router.set_nickname(name)
        nickname = self._core.settings.texts.get(Flags.nickname, "").partition(".")[0].lower()
        # `weave join` has written the certificate's name into the configuration.
        if nickname in ("", name, certificate.label):
            Problem(_NICKNAME_UNUSED, log).clear()
        else:
            Problem(_NICKNAME_UNUSED, log).set(name=name, nickname=nickname)

    def _move_own_records(self, previous: str) -> None:
        if (dns := self._core.dns) is None or previous == (name := self._get_own_name()):
            return
        for hostname, address in dns.list_names(HOST_CONTAINER):
            if hostname.lower() == f"{previous}.{dns.domain}".lower():
                dns.add(f"{name}.{dns.domain}", HOST_CONTAINER, address)
                dns.delete(hostname=hostname, container=HOST_CONTAINER, address=address)

    def _reserve_names(self) -> None:
        """Let DNS answer a member's name only with that host."""
        if self._core.dns is not None:
            members = self._replica.merged.members.values()
            self._core.dns.reserve_names(map_reserved_names(members, self._authenticator.revocations))

    # --- presence ---

    def on_peers(self, appeared: Collection[PeerName], ended: Collection[PeerName]) -> None:
        """Record the hosts that come and go (`mesh.gossip.incarnations.Subscriber`)."""
        self._record_seen({*appeared, *ended})
        if appeared:
            self._appeared_at = time.monotonic()
            self._signer.wake(self._choose_delay())

    def on_heartbeat(self) -> None:
        if self._authority is not None and self.guests:
            # A guest may have changed its address, or given its ranges away.
            self._signer.wake()
        if time.monotonic() - self._recorded_at > _SEEN_INTERVAL_S:
            self._recorded_at = time.monotonic()
            self._record_seen(self._list_connected())

    def _record_seen(self, peers: Collection[PeerName]) -> None:
        self._last_seen |= dict.fromkeys(peers, int(time.time()))
        self._stored_times.wake(self._choose_delay())

    def _restore_times(self, text: str) -> None:
        self._last_seen = {parse_peer_name(name): seen for name, seen in json.loads(text or "{}").items()}

    def _format_times(self) -> str:
        return json.dumps({format_peer_name(peer): seen for peer, seen in self._last_seen.items()})

    def _list_connected(self) -> set[PeerName]:
        router = self._core.router
        return {peer for peer in router.names() if router.states.read_state(peer) is PeerState.CONNECTED}

    def _read_presence(self) -> Presence:
        dns, ipam, router = self._core.dns, self._core.ipam, self._core.router
        connected = {
            peer: dns.list_host_addresses(router.nickname(peer), peer) if dns else () for peer in self._list_connected()
        }
        for peer in connected.keys() & self.guests.keys():
            # Either host may run without DNS. A host's bridge has its peer name as the MAC address.
            bindings = self._core.bindings.table.full_state(peer).items()
            connected[peer] += tuple(str(ip_address(each)) for each, mac in bindings if mac == peer_name_to_bytes(peer))
        return Presence(connected, ipam.ring.owners() if ipam and ipam.ready else (), self._last_seen)

    def _list_own_forms(self, peer: PeerName, text: str) -> tuple[str, ...]:
        """Return an address in each family, if it lies in the peer's ranges and no other host has it."""
        assert self._core.addresses is not None
        ipam, families = self._core.addresses.service, self._core.addresses.families()
        address = families.ring_address(ip_address(text))
        if not ipam.universe.contains(address) or ipam.ring.owner(int(address)) != peer:
            return ()
        forms = families.format_with_ipv6([address])
        hosts = {host for each in forms for host in self._core.bindings.table.claims(ip_address(each).packed)}
        return tuple(forms) if hosts <= {peer} else ()

    # --- signing ---

    def _choose_delay(self) -> float:
        """Return the seconds for which changes are batched, since every link carries every document."""
        router = self._core.router
        if any(router.knows(peer) and not addresses for peer, addresses in self.guests.items()):
            # This guest reaches nobody until the document has its address.
            return _GUEST_DELAY_S
        return 1 + len(self._replica.newest.members) / 10

    def _choose_interval(self) -> float:
        if self._authority is None:
            return _SEEN_INTERVAL_S
        delay = self._choose_delay()
        return _SEEN_INTERVAL_S if time.monotonic() - self._appeared_at > _ADDRESS_WAIT_S + delay else delay

    def _read_authority(self) -> Authority | None:
        """Return the mesh's authority if this host has it. Raises HostError."""
        path = Path(self._core.settings.key_file).with_name(AUTHORITY_FILE)
        with as_host_error(f"unable to read {path}"), contextlib.suppress(FileNotFoundError):
            status = path.stat()
            version = status.st_ino, status.st_size, status.st_mtime_ns
            if self._authority is not None and version == self._authority_version:
                return self._authority
            authority, self._authority_version = read_authority(path), version
            return authority if authority.public == self._credentials.authority else None
        return None

    async def _update_document(self, edit: _EditMembers = dict, edit_sections: _EditSections = dict) -> None:
        """Sign and spread a new document, if this host has the authority and the content has changed.

        Raises HostError.
        """
        async with self._signing:
            self._authority = authority = await asyncio.to_thread(self._read_authority)
            superseded, self._superseded = self._superseded, {}
            if authority is None:
                return
            newest, revoked = self._replica.newest, self._authenticator.revocations
            merge_members(superseded, self._replica.merged.members.values())
            book = self._core.daemon.get_component(Invitations).book
            presence = self._read_presence()
            members = signer.plan_members(
                newest,
                superseded,
                authority,
                presence,
                revoked=revoked,
                unissued=book.unissued,
                withdrawn=book.list_withdrawn(),
            )
            sections = dict(self._replica.merged.sections)
            try:
                members, sections = edit(members), edit_sections(sections)
            finally:
                if presence.owners:
                    members = confirm_guest_addresses(members, revoked, presence, self._list_own_forms)
                self._replica.publish(signer.sign_members(authority, newest, members, sections, revoked))

    # --- HTTP ---

    def add_routes(self, routes: HttpRoutes) -> None:
        routes.add("GET", "/members", self._list_members)
        routes.add("GET", "/members/document", self._get_document)
        routes.add("POST", "/members", self._refresh_members, root_only=True)
        routes.add("POST", "/members/{name}", self._rename_member, root_only=True)
        routes.add("POST", "/groups", self._regroup_members, root_only=True)

    async def _list_members(self, request: Request) -> Response:
        rows = describe_members(
            self._replica.merged.members.values(), self._authenticator.revocations, self._read_presence()
        )
        return Response(json.dumps(rows), kind=JSON)

    async def _get_document(self, request: Request) -> Response:
        return Response(b64encode(self._replica.newest.encoded).decode())

    async def _refresh_members(self, request: Request) -> Response:
        """Take a command's changes into the document, and ask the peers that have not confirmed it."""
        book = self._core.daemon.get_component(Invitations).book
        return await self._edit_document(lambda members: signer.drop_withdrawn(members, book.list_withdrawn()))

    async def _rename_member(self, request: Request) -> Response:
        def rename(members: Members) -> Members:
            old, new = request.path_variables["name"], parse_label(request.form().get("name", [""])[0])
            return signer.rename_member(members, old, new, self._authenticator.revocations, int(time.time()))

        return await self._edit_document(rename)

    async def _regroup_members(self, request: Request) -> Response:
        def regroup(members: Members) -> Members:
            form = request.form()
            names, groups = {*form.get("hosts", [""])[0].split(",")}, parse_groups(form.get("groups", ()))
            if GUESTS in groups and self._get_own_name() in names:
                raise MembershipError("the host with the authority cannot be a guest: choose other groups")
            return regroup_members(members, names, groups, self._authenticator.revocations, int(time.time()))

        return await self._edit_document(regroup)

    async def _edit_document(self, edit: _EditMembers = dict, edit_sections: _EditSections = dict) -> Response:
        try:
            await self._update_document(edit, edit_sections)
            if self._authority is None:
                raise MembershipError(
                    "this host lacks the mesh's authority, which lies beside the --key-file: use the host that invited"
                )
        except HostError as error:
            raise HttpError(409, str(error)) from error
        # The writer reports the error, and tries again.
        with contextlib.suppress(StoreError):
            await self._stored.write()
        self._core.anti_entropy.gossip.query_unconfirmed(DOCUMENT_CHANNEL)
        return Response(status=204)
