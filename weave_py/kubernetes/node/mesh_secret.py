"""Gives a cluster a password when its operator has set none.

The chart ships the Secret `weave-mesh` without data, and the first router that finds it empty fills it. The API server
lets one writer win. Routers may not create Secrets, since that right can obtain a token of any service account.

A cluster that has run without a password keeps its frames in the clear, because encrypting them loses packets and can
change the data path. The ConfigMap records this for later nodes, and whether nodes without the password remain.
"""

import asyncio
import base64
import logging
from collections.abc import Callable
from functools import partial

from mesh.base.config import NO_PASSWORD
from weave_py.kubernetes.node import registry
from weave_py.kubernetes.node.environment import KubeEnvironment
from weave_py.kubernetes.node.password_secret import MESH_SECRET, SecretKey
from weave_py.kubernetes.node.reclaim import PeerRegistry
from weave_py.kubernetes.node.registry import NAMESPACE, RegistryEntry, SecurityRecord
from weave_py.router.links.datapaths.encryption import forwards_cleartext
from weave_py.shared.config.passwords import PasswordError, generate_password
from weave_py.shared.config.settings import Settings, SettingsError
from weave_py.shared.kube_api.client import KubeClient
from weave_py.shared.kube_api.config import ApiConfig
from weave_py.shared.kube_api.errors import ApiError, KubeError
from weave_py.shared.kube_api.resource import SECRETS, Object
from weave_py.shared.kube_api.retry import retry_request
from weave_py.shared.runtime.timing import TIMING
from weave_py.shared.store.passwords import SecretPasswordFile, read_newest_password
from weave_py.shared.store.store import Store


def read_password(key: SecretKey, secret: Object) -> bytes:
    """Return the value byte for byte, as the kubelet puts it into a variable: a final line break is part of it."""
    return base64.b64decode((secret.get("data") or {}).get(key.key) or "")


async def edit_mesh_secret(client: KubeClient, choose: Callable[[bytes], bytes]) -> bytes:
    """Store and return the password that `choose` derives from the present one, which may be empty. Raises KubeError.

    If another router writes first, `choose` is called again with that router's password.
    """
    while True:
        secret = await client.get(SECRETS, MESH_SECRET.name, NAMESPACE)
        present = read_password(MESH_SECRET, secret)
        if (password := choose(present)) == present:
            return password
        content = {**(secret.get("data") or {}), MESH_SECRET.key: base64.b64encode(password).decode()}
        try:
            await client.update(SECRETS, {**secret, "data": content}, manager=registry.MANAGER)
        except ApiError as error:
            if not error.conflict:
                raise
        else:
            return password


class PasswordSource:
    """Finds the passwords with which a node's router starts. `config` is None if there is no cluster."""

    def __init__(
        self,
        environment: KubeEnvironment,
        config: ApiConfig | None,
        own_entry: RegistryEntry,
        settings: Settings,
        store: Store,
        log: logging.Logger,
    ) -> None:
        self._environment = environment
        self._config = config
        self._own_entry = own_entry
        self._settings = settings
        self._store = store
        self._log = log
        self._has_run = store.ring() is not None

    def open_passwords(self) -> SecretPasswordFile | None:
        """Return the passwords, unless the router follows no Secret. Call it before the node's peer is registered.

        Raises SettingsError, KubeError.
        """
        if self._settings.password or self._settings.password_file:
            self._log.info("No Secret is followed, since a flag gives the password")
            return None
        if self._config is None or not self._environment.password_secret:
            if not (self._settings.passwords or self._settings.password_optional or self._has_run):
                raise SettingsError(
                    "this node has no password: apply this release's manifest, set WEAVE_PASSWORD, or set "
                    "WEAVE_PASSWORD_OPTIONAL=1 for a mesh that everybody may join"
                )
            return None
        try:
            return self._open_file(self._config)
        except PasswordError as error:
            raise SettingsError(str(error)) from None

    def _open_file(self, config: ApiConfig) -> SecretPasswordFile:
        settings, path = self._settings, self._store.path
        open_file = partial(SecretPasswordFile, path, optional=settings.password_optional)
        if settings.passwords:
            stored = open_file(settings.passwords[0], was_unencrypted=lambda: forwards_cleartext(settings))
            stored.is_cleartext = False
            return stored
        if read_newest_password(path) not in (None, NO_PASSWORD):
            stored = open_file(b"", was_unencrypted=lambda: False)
        else:
            password, record = asyncio.run(self._query_cluster(config))
            stored = open_file(password, was_unencrypted=lambda: self._has_run or record.is_migrating)
            stored.is_cleartext = record.is_cleartext
        if self._environment.encrypts is not None:
            stored.is_cleartext = not self._environment.encrypts
        return stored

    async def _query_cluster(self, config: ApiConfig) -> tuple[bytes, SecurityRecord]:
        """Ask the cluster for the password.

        A new node waits for it. One that has run without it goes on, and gets it while it runs.
        """
        async with KubeClient(config) as api:
            query = partial(self._agree_on_password, api)
            if not (self._has_run or self._settings.password_optional):
                task = f"get the password from the Secret {MESH_SECRET.name}, which this release's manifest has"
                return await retry_request(query, task, TIMING.kube_api_timeout, self._log)
            try:
                async with asyncio.timeout(TIMING.kube_api_timeout_with_ring):
                    return await query()
            except (TimeoutError, KubeError) as error:
                self._log.warning("Starting without a password: %s", str(error) or "the API server does not answer")
                return b"", SecurityRecord(is_cleartext=True, is_migrating=True)

    async def _agree_on_password(self, api: KubeClient) -> tuple[bytes, SecurityRecord]:
        password = read_password(MESH_SECRET, await api.get(SECRETS, MESH_SECRET.name, NAMESPACE))
        if not password and self._settings.password_optional:
            return b"", SecurityRecord(is_cleartext=True, is_migrating=True)

        def choose_record(document: Object) -> SecurityRecord:
            # A router records this before it lists its peer, so those that are listed now have had no password.
            is_migrating = not password and bool(registry.listed_peers(document))
            encrypts = not is_migrating if self._environment.encrypts is None else self._environment.encrypts
            record = registry.read_security(document)
            # This node has run without the password since the record was written, so the cluster was rolled back.
            if record and self._has_run:
                return record._replace(is_migrating=True)
            return record or SecurityRecord(not encrypts, is_migrating)

        record = await PeerRegistry(api, self._own_entry, log=self._log).record_security(choose_record)
        return password or await edit_mesh_secret(api, lambda present: present or generate_password()), record
