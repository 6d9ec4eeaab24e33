"""Keeps the router's passwords in step with a Kubernetes Secret: the operator's, or else `weave-mesh`.

Each node reads the Secret by itself, so no password is sent over the mesh. A changed one is added to those that the
router accepts, and becomes the preferred one. The others are retired once every member of the mesh prefers it too.
Until then any two nodes share a password, in whatever order they see the changes.

A router without a password does the same, with `NO_PASSWORD` as the old one. Only a change of the Secret counts, so a
stale Secret does not undo `weave password rotate`, and a deleted or empty one changes nothing.

Routers copy the operator's password to `weave-mesh`, so that deleting the operator's Secret brings back no old one.
"""

import asyncio
import contextlib
import logging
import os
from functools import partial
from http import HTTPStatus
from typing import TYPE_CHECKING

from mesh.base.config import NO_PASSWORD
from mesh.base.names import peer_label
from mesh.base.timers import Backoff
from mesh.password_changes import encrypt_connections
from weave_py.kubernetes.node.environment import KubeEnvironment
from weave_py.kubernetes.node.mesh_secret import edit_mesh_secret, read_password
from weave_py.kubernetes.node.password_secret import MESH_SECRET, SecretKey, SecretState
from weave_py.kubernetes.node.reclaim import PeerRegistry
from weave_py.kubernetes.node.registry import NAMESPACE, RegistryEntry, SecurityRecord, read_security
from weave_py.router.daemon.core import Core
from weave_py.shared.config.flags import Flags
from weave_py.shared.config.passwords import generate_password, parse_password
from weave_py.shared.kube_api.client import KubeClient
from weave_py.shared.kube_api.errors import KubeError
from weave_py.shared.kube_api.events import EventRecorder
from weave_py.shared.kube_api.informer import Change, Informer
from weave_py.shared.kube_api.resource import SECRETS, Object
from weave_py.shared.runtime.reconciler import Reconciler
from weave_py.shared.store.passwords import SecretPasswordFile

if TYPE_CHECKING:
    from weave_py.shared.runtime.report_types import SecretReport

_KUBE_PASSWORD_ROUND = Backoff(1.0, 15.0)  # between two queries whether all peers have a new password
_KUBE_PASSWORD_QUERY_S = 3.0  # for their responses; Weave Net sends none
_KUBE_PASSWORD_POLL_S = 0.05


class SecretFollower:
    """Follows the Secrets of a node. `watch_secrets` and `reconciler` run as two tasks."""

    def __init__(
        self,
        environment: KubeEnvironment,
        core: Core,
        stored: SecretPasswordFile,
        own_entry: RegistryEntry,
        events: EventRecorder,
        log: logging.Logger,
    ) -> None:
        assert environment.password_secret is not None
        self._own_secret = environment.password_secret
        self._encrypts = environment.encrypts
        self._core = core
        self._router, self._rotation = core.router, core.passwords.rotation
        self._stored = stored
        # The last password of a Secret that the router has adopted. The file has it a moment earlier.
        self._adopted = stored.source
        self._own_entry = own_entry
        self._events = events
        self._log = log
        self._client: KubeClient | None = None
        self._informers = {
            secret: Informer(SECRETS, partial(read_password, secret), namespace=NAMESPACE, name=secret.name)
            for secret in (self._own_secret, MESH_SECRET)
        }
        # The Secret in use, and its password: None until the API server has answered, and empty if there is none.
        self._secret = self._own_secret
        self._password: bytes | None = None
        # Whether the router's password is from a Secret that it follows. WEAVE_PASSWORD may also be a literal.
        self._is_source = not os.environ.get(Flags.password.variable)
        self._was_cleartext = stored.is_cleartext
        self._recorded: SecurityRecord | None = None
        self._cluster_encrypts = False
        self.reconciler = Reconciler("kube-password", self._converge, log)
        # The number of runs since the Secret last changed.
        self._rounds = 0
        self._waiting: list[str] = []
        self._store_error = self._write_error = ""

    async def watch_secrets(self, client: KubeClient) -> None:
        """Watch the Secrets until cancelled."""
        self._client = client
        async with asyncio.TaskGroup() as tasks:
            for informer in self._informers.values():
                # A restarted task begins with a new list.
                informer.restart_list()
                tasks.create_task(informer.run(client, self._on_secret_changed))

    def _get_password(self, secret: SecretKey) -> bytes | None:
        """Return a Secret's password: None until it is listed, and empty if it has none."""
        informer = self._informers[secret]
        return informer.objects.get((NAMESPACE, secret.name), b"") if informer.synced else None

    def _on_secret_changed(self, change: Change) -> None:
        self.reconciler.wake()
        own = self._get_password(self._own_secret)
        self._is_source |= bool(own)
        self._secret = MESH_SECRET if own == b"" and self._is_source else self._own_secret
        if (password := self._get_password(self._secret)) != self._password:
            self._password, self._rounds = password, 0
            self._core.passwords.secret = str(self._own_secret) if password else ""

    async def _converge(self) -> None:
        """Adopt a new password, retire the old ones if that is safe, and update the cluster's records."""
        self._rounds += 1
        self.reconciler.wake(_KUBE_PASSWORD_ROUND.delay(self._rounds))
        try:
            await self._core.passwords.changes.run(self._adopt_password)
            await self._update_cluster()
            await self._retire_passwords()
            self._store_error = ""
        except OSError as error:
            if not self._store_error:
                self._log.error("[kube] unable to store the passwords in %s: %s", self._stored.path, error.strerror)
            self._store_error = str(error.strerror)

    async def _adopt_password(self) -> None:
        """Store the passwords, and use the Secret's if it has changed. Raises OSError."""
        secret, password, before, stored = self._secret, self._password, self._router.passwords, self._stored
        is_chosen = bool(password) and secret != MESH_SECRET
        if stored.is_cleartext and (is_chosen or self._cluster_encrypts):
            stored.is_cleartext = False
            self._core.passwords.encrypt_frames()
        if not password or password == stored.source:
            await asyncio.to_thread(stored.keep, before)
            return
        passwords = await asyncio.to_thread(stored.update_source, password, before)
        self._core.passwords.remarks = parse_password(os.fsdecode(password), f"the Secret {secret}").remarks
        for remark in self._core.passwords.remarks:
            self._log.warning("%s", remark)
        if passwords != before:
            await self._rotation.set_passwords(passwords)
            old = "the old one is" if before else "known peers without one are"
            text = f"using the new password in the Secret {secret}; {old} accepted until all nodes have it"
            self._announce("PasswordChanged", text)
        self._adopted = password

    async def _update_cluster(self) -> None:
        """Record how the password is used, and then fill `weave-mesh`. A failure is retried in the next round."""
        if self._client is None or self._password is None:
            return
        passwords, present = self._router.passwords, self._get_password(MESH_SECRET)
        if not passwords and self._router.config.password_optional:
            return
        ours = SecurityRecord(self._stored.is_cleartext, NO_PASSWORD in (passwords or (NO_PASSWORD,)))
        try:
            if ours != self._recorded:
                peers = PeerRegistry(self._client, self._own_entry, log=self._log)
                record = await peers.record_security(partial(self._merge_record, ours))
                self._recorded, self._cluster_encrypts = ours, not record.is_cleartext
                self.reconciler.wake()
            if self._is_source and present is not None and (not present or present != self._password):
                await edit_mesh_secret(self._client, self._choose_shared_password)
            self._write_error = ""
        except KubeError as error:
            if not self._write_error:
                text = f"unable to update the Secret {MESH_SECRET.name} or the ConfigMap: {error}"
                self._log.warning("[kube] %s", text)
                self._events.record_node_event("PasswordSecretMissing", text)
            self._write_error = str(error)

    def _merge_record(self, ours: SecurityRecord, document: Object) -> SecurityRecord:
        """Merge the cluster's record with ours.

        Only WEAVE_ENCRYPTION=0 makes it less strict, so that a node with an old state changes nothing.
        """
        # A cluster without a record is new, unless it is about to get its first password.
        theirs = read_security(document) or SecurityRecord(ours.is_migrating, ours.is_migrating)
        is_cleartext = ours.is_cleartext and (theirs.is_cleartext or self._encrypts is False)
        return SecurityRecord(is_cleartext, ours.is_migrating and theirs.is_migrating)

    def _choose_shared_password(self, present: bytes) -> bytes:
        own, passwords = self._get_password(self._own_secret), self._router.passwords
        return own or present or (passwords[0] if passwords else generate_password())

    async def _retire_passwords(self) -> None:
        """Query the peers, and retire the old passwords if none needs them. Raises OSError."""
        passwords, rotation = self._router.passwords, self._rotation
        # The ring lists the members. A new node that lacks it would miss those that have no password.
        is_premature = NO_PASSWORD in passwords and not self._core.readiness.has_ring()
        if len(passwords) < 2 or passwords[0] != self._adopted or is_premature:
            self._waiting = []
            return
        rotation.query_peers()
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(_KUBE_PASSWORD_QUERY_S):
                while not rotation.all_responded():
                    await asyncio.sleep(_KUBE_PASSWORD_POLL_S)
        await self._core.passwords.changes.run(partial(self._retire_unless_needed, passwords))

    async def _retire_unless_needed(self, passwords: tuple[bytes, ...]) -> None:
        """Act on the responses to a query that was sent while the router had these passwords. Raises OSError."""
        rotation = self._rotation
        if passwords != self._router.passwords:
            return
        self._waiting = [peer_label(name, nickname) for name, nickname in rotation.find_lagging_members().items()]
        if self._waiting:
            encrypt_connections(self._router)
            return
        await rotation.retire_old_passwords()
        self.reconciler.wake()
        if NO_PASSWORD in passwords and self._stored.is_cleartext:
            self._announce("PasswordRequired", "all nodes have the password: this node refuses peers without it")
        elif NO_PASSWORD in passwords or self._was_cleartext != self._stored.is_cleartext:
            self._was_cleartext = False
            self._announce("EncryptionEnabled", "all nodes have the password: this node's links are encrypted")
        else:
            self._announce(
                "PasswordRotated", "all nodes have the new password: this node no longer accepts the old one"
            )

    def _announce(self, reason: str, text: str) -> None:
        self._log.info("[kube] %s", text)
        self._events.record_node_event(reason, text, warning=False)

    def _find_state(self) -> SecretState:
        passwords, source = self._router.passwords, self._adopted
        if self._store_error:
            return SecretState.NOT_STORED
        if (error := self._informers[self._secret].error) and error.status == HTTPStatus.FORBIDDEN:
            return SecretState.FORBIDDEN
        if self._password == b"" and self._is_source and self._write_error:
            return SecretState.MISSING
        if not passwords:
            return SecretState.UNUSED
        if self._password and self._password == source != passwords[0]:
            return SecretState.STALE
        if len(passwords) > 1 and passwords[0] == source:
            return SecretState.ENCRYPTING if NO_PASSWORD in passwords else SecretState.ROTATING
        return SecretState.IN_USE if self._password else SecretState.UNUSED

    def report(self) -> SecretReport:
        """The report's `Cluster.Secret`."""
        return {
            "Name": str(self._secret),
            "State": self._find_state().value,
            "Waiting": self._waiting,
            "Error": self._store_error or self._write_error or str(self._informers[self._secret].error or ""),
        }
