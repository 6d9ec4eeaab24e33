"""The gateway's roster (`clusters.members`): follows the Secret, dials, and writes the ConfigMap."""

import asyncio
import logging
import time
from collections.abc import Callable, Mapping
from dataclasses import replace
from functools import lru_cache

from mesh.base.notices import Notices
from mesh.tcp import MeshService
from weave_py.kubernetes.clusters.diagnosis import Diagnosis
from weave_py.kubernetes.clusters.gateway.context import ReplicaContext
from weave_py.kubernetes.clusters.gateway.publication import follow_addresses, retry_write
from weave_py.kubernetes.clusters.links import Notice
from weave_py.kubernetes.clusters.member import MemberView
from weave_py.kubernetes.clusters.members import read_roster
from weave_py.kubernetes.clusters.members_channel import MembersChannel
from weave_py.kubernetes.clusters.names import OBJECT_NAME, ClusterError
from weave_py.kubernetes.clusters.secret import MEMBERS_KEY, encode_members, has_settings, read_settings
from weave_py.kubernetes.clusters.state import STATUS_KEY, ClusterSetStatus, ClusterStatus, Exports, encode_status
from weave_py.shared.kube_api.informer import Applied, Change, Informer
from weave_py.shared.kube_api.resource import CONFIG_MAPS, SECRETS, Object, Resource
from weave_py.shared.runtime.component import Component, Tasks
from weave_py.shared.runtime.reconciler import Reconciler
from weave_py.shared.runtime.waiting import wait_for_event

# The intervals at which the gateway reads its routes, counts the exports, and resolves names.
CHECK_INTERVAL_S = 0.2
_COUNT_INTERVAL_S = 2.0
_RESOLVE_INTERVAL_S = 5.0


class _WrittenKey:
    """One key of the Secret or the ConfigMap, which is written whenever it differs from `wanted`."""

    def __init__(self, context: ReplicaContext, resource: Resource, key: str, known: Object) -> None:
        self._client, self._namespace, self._log, _ = context
        self._resource = resource
        self._key = key
        self.is_paused = False
        # With the UID, a write fails if the object was made anew for another identity.
        self._precondition = {"metadata": {"uid": uid}} if (uid := known.get("metadata", {}).get("uid")) else {}
        self._wanted = self._stored = (known.get("data") or {}).get(key, "")
        subject = f"writing {resource.plural}/{OBJECT_NAME}"
        self.writer = Reconciler(subject, lambda: retry_write(subject, self._write_value, self._log), self._log)

    @property
    def is_current(self) -> bool:
        return bool(self._stored == self._wanted)

    def set_value(self, value: str) -> None:
        self._wanted = value
        if not self.is_current:
            self.writer.wake()

    async def watch_object(self, on_applied: Callable[[Object], None] = lambda found: None) -> None:
        """Notice the writes of others. The next `set_value` undoes them."""

        def on_change(change: Change) -> None:
            if isinstance(change, Applied):
                self._stored = (change.object.get("data") or {}).get(self._key, "")
                on_applied(change.object)

        informer = Informer(self._resource, dict, namespace=self._namespace, name=OBJECT_NAME, log=self._log)
        await informer.run(self._client, on_change)

    async def _write_value(self) -> None:
        if not (self.is_current or self.is_paused):
            value = self._wanted
            patch = {**self._precondition, "data": {self._key: value}}
            await self._client.merge(self._resource, OBJECT_NAME, patch, namespace=self._namespace)
            self._stored = value


class Members(Component):
    """Keeps the roster, the Secret and the ConfigMap in step.

    `count_exports` returns the numbers of Services and endpoints by cluster name.
    """

    def __init__(
        self, context: ReplicaContext, secret: Object, service: MeshService, is_delivering: Callable[[bytes], bool]
    ) -> None:
        """Start from `secret`, the cluster's Secret as it was at the takeover. Raises ClusterError."""
        self._context, self._service, self._log = context, service, context.log
        roster = read_roster(secret, time.time)
        self._settings = roster.settings
        self._changed, self.secret_replaced = asyncio.Event(), asyncio.Event()
        self._dialler = Reconciler("members-dial", self._dial_members, self._log, interval=_RESOLVE_INTERVAL_S)
        self._channel = MembersChannel(roster, service.router, self._changed.set)
        self.diagnosis = Diagnosis(self._channel, is_delivering)
        self.diagnosis.pod_ranges = context.pod.ranges
        self._secret = _WrittenKey(context, SECRETS, MEMBERS_KEY, secret)
        self._config_map = _WrittenKey(context, CONFIG_MAPS, STATUS_KEY, {})
        # Most checks find no change.
        self._encode_members, self._encode_status = lru_cache(1)(encode_members), lru_cache(1)(encode_status)
        self.view = self.diagnosis.build_view()  # the members
        self.count_exports: Callable[[], Mapping[str, Exports]] = dict
        self._subscribers: list[Callable[[MemberView], None]] = []
        self._exports: Mapping[str, Exports] = {}
        self._dialled: list[str] = []
        self._lookup_errors: dict[str, str] = {}
        self._service_addresses: tuple[str, ...] = ()
        self._states = Notices(self._log, logging.INFO, "[clusters] %s")
        self._problems = Notices(self._log, logging.WARNING, "[clusters] %s")
        # The revision of the settings whose effects are complete and stored.
        self._revision = 0

    def subscribe(self, callback: Callable[[MemberView], None]) -> None:
        """Have `callback(view)` called at the start, and after each change."""
        self._subscribers.append(callback)

    def has_rival(self) -> bool:
        """Whether other clusters refuse a gateway that may be our successor, because this one still answers."""
        return self._channel.links.has_notice(Notice.RIVAL)

    async def start(self) -> None:
        self._update_view(self.view)

    def list_tasks(self) -> Tasks:
        return {
            "members": self._follow_roster,
            "members-status": self._config_map.writer.run,
            "members-dial": self._dialler.run,
            "members-store": self._secret.writer.run,
            "members-settings": lambda: self._secret.watch_object(self._on_secret_changed),
            "members-status-watch": self._config_map.watch_object,
            "members-exports": self._count_exports,
            "members-nodes": lambda: follow_addresses(self._context, self._set_addresses),
        }

    # --- settings ---

    def _on_secret_changed(self, secret: Object) -> None:
        try:
            settings = read_settings(secret) if has_settings(secret) else None
        except ClusterError as error:
            self._log.error("[clusters] %s", error)
            return
        identity = settings and settings.private_key, secret["metadata"]["uid"]
        if settings is None or identity != (self._settings.private_key, self._channel.roster.uid):
            self._log.warning("[clusters] the Secret %s was replaced, so this gateway starts again", OBJECT_NAME)
            self._secret.is_paused = True
            self.secret_replaced.set()
        elif settings != self._settings:
            self._settings = settings
            self._apply_settings()

    def _set_addresses(self, addresses: tuple[str, ...]) -> None:
        if addresses != self._service_addresses:
            self._service_addresses = addresses
            self._apply_settings()

    def _apply_settings(self) -> None:
        current = self._service_addresses if self._settings.follows_service else ()
        self._channel.apply_settings(replace(self._settings, addresses=current or self._settings.addresses))

    # --- the roster's effects ---

    async def _follow_roster(self) -> None:
        channel = self._channel
        while True:
            self._changed.clear()
            channel.check_connections()
            self._secret.set_value(self._encode_members(channel.roster.build_stored()))
            if self._secret.is_current:
                self._revision = self._settings.revision
            self._publish_status()
            if channel.list_addresses() != self._dialled:
                self._dialler.wake()
            if (view := self.diagnosis.build_view()) != self.view:
                self._update_view(view)
            await wait_for_event(self._changed, CHECK_INTERVAL_S)

    def _update_view(self, view: MemberView) -> None:
        """Pass a changed view to the subscribers. If one fails, the view stays, so that the next check repeats this."""
        for callback in self._subscribers:
            callback(view)
        self.view = view

    def _publish_status(self) -> None:
        local, *others = clusters = self.diagnosis.list_clusters(self._lookup_errors, self._exports)
        pod, accepted = self._context.pod, self._channel.roster.own.accepted
        status = ClusterSetStatus(local, tuple(others), pod.name, pod.addresses, self._revision, accepted)
        self._config_map.set_value(self._encode_status(status))
        self._states.replace(*(_describe_cluster(one) for one in clusters if not one.problem))
        self._problems.replace(*(_describe_cluster(one) for one in clusters if one.problem))

    async def _count_exports(self) -> None:
        """Count the exports at intervals.

        Each write of the ConfigMap wakes all nodes, so the numbers do not follow every endpoint.
        """
        while True:
            self._exports = self.count_exports()
            await asyncio.sleep(_COUNT_INTERVAL_S)

    async def _dial_members(self) -> None:
        service, self._dialled = self._service, self._channel.list_addresses()
        resolved = service.router.connection_maker.direct_peers
        if obsolete := [address for address in resolved if address not in self._dialled]:
            service.forget(obsolete)
        # Each address is resolved by itself, so that a slow look-up delays no other address.
        new = [address for address in self._dialled if address not in resolved]
        results = await asyncio.gather(*(service.connect([address]) for address in new))
        self._lookup_errors = {address: errors[0] for address, errors in zip(new, results, strict=True) if errors}
        service.resolve_unreached_peers()


def _describe_cluster(cluster: ClusterStatus) -> str:
    aliases = f" as {', '.join(map(str, cluster.aliases))}" if cluster.aliases else ""
    return f"{cluster.name}: {cluster.state}{aliases}{f'; {cluster.problem}' if cluster.problem else ''}"
