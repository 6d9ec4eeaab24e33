"""Keeps the router's passwords in step with a Kubernetes Secret.

Each node reads the Secret by itself, so no password is sent over the mesh. A changed one is added to those that the
router accepts, and becomes the preferred one. The others are retired once every member of the mesh prefers it too.
Until then any two nodes share a password, in whatever order they see the changes.

A router without a password does the same, with `NO_PASSWORD` as the old one. Only a change of the Secret counts, so a
stale Secret does not undo `weave password rotate`, and a deleted or empty one changes nothing.
"""

import asyncio
import base64
import contextlib
import logging
import os
from http import HTTPStatus
from typing import TYPE_CHECKING

from mesh.base.config import NO_PASSWORD
from mesh.base.names import peer_label
from mesh.base.timers import Backoff
from mesh.password_changes import encrypt_connections
from weave_py.config.passwords import parse_password
from weave_py.kube.client import KubeClient
from weave_py.kube.events import EventRecorder
from weave_py.kube.informer import Change, Informer
from weave_py.kube.resource import SECRETS, Object
from weave_py.kubernetes.password_secret import SecretKey, SecretState
from weave_py.kubernetes.registry import NAMESPACE
from weave_py.links.passwords import Passwords
from weave_py.runtime.reconciler import Reconciler
from weave_py.store.passwords import SecretPasswordFile

if TYPE_CHECKING:
    from weave_py.runtime.report_types import SecretReport

_KUBE_PASSWORD_ROUND = Backoff(1.0, 15.0)  # between two queries whether all peers have a new password
_KUBE_PASSWORD_QUERY_S = 3.0  # for their responses; Weave Net sends none
_KUBE_PASSWORD_POLL_S = 0.05


class SecretFollower:
    """Follows one key of a Secret. `watch_secret` and `reconciler` run as two tasks."""

    def __init__(
        self,
        secret: SecretKey,
        passwords: Passwords,
        stored: SecretPasswordFile,
        events: EventRecorder,
        log: logging.Logger,
    ) -> None:
        self._secret = secret
        self._passwords = passwords
        self._router, self._rotation = passwords.router, passwords.rotation
        self._stored = stored
        self._events = events
        self._log = log
        self._informer = Informer(SECRETS, self._read_password, namespace=NAMESPACE, name=secret.name)
        # The Secret's password: None until the API server has answered, and empty if there is none.
        self._password: bytes | None = None
        # Whether the router's password came from the Secret. The variable may also be a literal, or another Secret's.
        self._is_source = not stored.source
        self.reconciler = Reconciler("kube-password", self._converge, log)
        # The number of runs since the Secret last changed.
        self._rounds = 0
        self._waiting: list[str] = []
        self._store_error = ""

    def _read_password(self, secret: Object) -> bytes:
        """The value byte for byte, as the kubelet puts it into a variable: a final line break is part of it."""
        return base64.b64decode((secret.get("data") or {}).get(self._secret.key) or "")

    async def watch_secret(self, client: KubeClient) -> None:
        """Watch the Secret until cancelled."""
        # A restarted task begins with a new list.
        self._informer.restart_list()
        await self._informer.run(client, self._on_secret_changed)

    def _on_secret_changed(self, change: Change) -> None:
        password = self._informer.objects.get((NAMESPACE, self._secret.name), b"")
        if not self._informer.synced or password == self._password:
            return
        self._password = password
        self._is_source |= bool(password)
        self._rounds = 0
        self.reconciler.wake()
        if self._find_state() is SecretState.MISSING:
            name, key = self._secret
            text = f"the Secret {name} or its key {key} is missing or empty: this node stays encrypted"
            self._log.warning("[kube] %s", text)
            self._events.record_node_event("PasswordSecretMissing", text)

    async def _converge(self) -> None:
        """Adopt a new password, and retire the old ones if that is safe."""
        self._rounds += 1
        self.reconciler.wake(_KUBE_PASSWORD_ROUND.delay(self._rounds))
        try:
            self._adopt_password()
            await self._retire_passwords()
            self._store_error = ""
        except OSError as error:
            if not self._store_error:
                self._log.error("[kube] unable to store the passwords in %s: %s", self._stored.path, error.strerror)
            self._store_error = str(error.strerror)

    def _adopt_password(self) -> None:
        """Store the passwords, and use the Secret's if it has changed. Raises OSError."""
        password, before = self._password, self._router.passwords
        if not password or password == self._stored.source:
            self._stored.keep(before)
            return
        passwords = self._stored.update_source(password, before)
        self._passwords.remarks = parse_password(os.fsdecode(password), f"the Secret {self._secret}").remarks
        for remark in self._passwords.remarks:
            self._log.warning("%s", remark)
        if passwords != before:
            self._rotation.set_passwords(passwords)
            old = "the old one is" if before else "unencrypted connections are"
            text = f"using the new password in the Secret {self._secret}; {old} accepted until all nodes have it"
            self._announce("PasswordChanged", text)

    async def _retire_passwords(self) -> None:
        """Query the peers, and retire the old passwords if none needs them. Raises OSError."""
        passwords, rotation = self._router.passwords, self._rotation
        if len(passwords) < 2 or passwords[0] != self._stored.source:
            self._waiting = []
            return
        rotation.query_peers()
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(_KUBE_PASSWORD_QUERY_S):
                while not rotation.all_responded():
                    await asyncio.sleep(_KUBE_PASSWORD_POLL_S)
        if passwords != self._router.passwords:
            return
        self._waiting = [peer_label(name, nickname) for name, nickname in rotation.find_lagging_members().items()]
        if self._waiting:
            encrypt_connections(self._router)
            return
        rotation.retire_old_passwords()
        if NO_PASSWORD in passwords:
            self._announce("EncryptionEnabled", "all nodes have the password: this node's links are encrypted")
        else:
            self._announce(
                "PasswordRotated", "all nodes have the new password: this node no longer accepts the old one"
            )

    def _announce(self, reason: str, text: str) -> None:
        self._log.info("[kube] %s", text)
        self._events.record_node_event(reason, text, warning=False)

    def _find_state(self) -> SecretState:
        passwords, source = self._router.passwords, self._stored.source
        if self._store_error:
            return SecretState.NOT_STORED
        if self._informer.error and self._informer.error.status == HTTPStatus.FORBIDDEN:
            return SecretState.FORBIDDEN
        if not passwords:
            return SecretState.UNUSED
        if self._password == b"" and self._is_source:
            return SecretState.MISSING
        if self._password and self._password == source != passwords[0]:
            return SecretState.STALE
        if len(passwords) > 1 and passwords[0] == source:
            return SecretState.ENCRYPTING if NO_PASSWORD in passwords else SecretState.ROTATING
        return SecretState.IN_USE if self._password else SecretState.UNUSED

    def report(self) -> "SecretReport":
        """The report's `Cluster.Secret`."""
        return {
            "Name": str(self._secret),
            "State": self._find_state().value,
            "Waiting": self._waiting,
            "Error": self._store_error or str(self._informer.error or ""),
        }
