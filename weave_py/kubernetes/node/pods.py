"""Watches the pods of this node: registers their DNS names, corrects their records, and reports their problems."""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Iterable, Mapping
from ipaddress import IPv4Network
from typing import Any

from dns.service import NameService
from weave_py.kubernetes.node.detached import DetachedPods
from weave_py.kubernetes.node.names import FINISHED_PHASES, PodNames, PodRecord, list_ring_addresses, trim_pod
from weave_py.kubernetes.node.pod_records import PodRecords, list_host_ports
from weave_py.kubernetes.node.unapplied import list_unapplied_annotations
from weave_py.router.bridge.ports.pod_port import MAX_POD_NAME
from weave_py.shared.kube_api.client import KubeClient
from weave_py.shared.kube_api.events import EventRecorder
from weave_py.shared.kube_api.informer import Applied, Change, Deleted, Informer, Synced
from weave_py.shared.kube_api.resource import PODS, Object
from weave_py.shared.kube_api.timing import TIMING

_DETACHED = "the pod has had no network since an uninstallation, and another pod may get its address: delete it"


class LocalPods:
    """The pods of one node. `dns` is None if they get no names. `find_holders`: see `detached.map_holders`."""

    def __init__(
        self,
        node: str,
        universe: IPv4Network,
        dns: NameService | None,
        find_holders: Callable[[], Awaitable[Mapping[str, str]]],
        events: EventRecorder,
        log: logging.Logger,
        records: PodRecords | None = None,
    ) -> None:
        self._records = records
        self._node = node
        self._universe = universe
        self._dns = dns
        self._find_holders = find_holders
        self._events = events
        self._log = log
        self._names = PodNames(universe, dns.domain if dns else "")
        # The pods by NAMESPACE/NAME.
        self._pods: dict[str, Object] = {}
        self.detached = DetachedPods()
        self._is_synced = False
        self.on_changed: Callable[[], None] = lambda: None

    def count(self) -> int | None:
        """Return the number of pods that count against the node's limit, or None before the first list."""
        return len(self._pods) if self._is_synced else None

    async def run(self, client: KubeClient) -> None:
        """Run until cancelled. Raises HostError, OSError."""
        query, self._is_synced = {"fieldSelector": f"spec.nodeName={self._node}"}, False
        # A restarted task begins with a new list.
        self._pods, self._names, self.detached = {}, PodNames(self._universe, self._names.domain), DetachedPods()

        async def on_change(change: Change) -> None:
            match change:
                case Applied(pod):
                    await self._on_applied(pod)
                case Deleted(pod):
                    self._on_deleted(pod)
                case Synced():
                    if not self._is_synced:
                        self._is_synced = True
                        await self._on_first_list()
                        tasks.create_task(self._confirm_suspects())
                        tasks.create_task(self._release_unlisted())
                    if self._dns is not None:
                        stale = self._names.find_stale(self._dns.own_names())
                        self._change_records((False, record) for record in stale)
            self.on_changed()

        async with asyncio.TaskGroup() as tasks:
            await Informer(PODS, self._trim_pod, query=query).run(client, on_change)

    def _trim_pod(self, pod: Mapping[str, Any]) -> Object | None:
        if pod.get("status", {}).get("phase") in FINISHED_PHASES:
            return None
        trimmed, problems = trim_pod(pod), list_unapplied_annotations(pod, has_dns=self._dns is not None)
        metadata = {key: pod["metadata"].get(key, "") for key in ("name", "namespace", "uid")}
        states = (entry.get("state") or () for entry in pod.get("status", {}).get("containerStatuses") or ())
        return {
            "metadata": metadata,
            "status": trimmed["status"] if trimmed else {"addresses": []},
            "problems": problems,
            "hostPorts": list_host_ports(pod),
            "running": any("running" in state for state in states),
        }

    async def _on_applied(self, pod: Object) -> None:
        name = _format_name(pod)
        previous = self._pods.get(name)
        is_same = previous is not None and previous["metadata"] == pod["metadata"]
        self._pods[name] = pod
        for problem in pod["problems"]:
            if not (previous and is_same and problem in previous["problems"]):
                self._record_event(pod, "AnnotationNotApplied", problem)
        if name in self.detached.suspects:
            if is_same and self.detached.suspects[name] == list_ring_addresses(pod, self._universe):
                await self._clear_attached()
            else:
                self.detached.forget(name)
        if self._is_synced:
            self._update_names(name)

    def _on_deleted(self, pod: Object) -> None:
        self._pods.pop(_format_name(pod), None)
        self.detached.forget(_format_name(pod))
        self._change_records(self._names.on_deleted(pod))

    async def _on_first_list(self) -> None:
        # The bridge is read after the list, so it has the port of every listed pod that has one.
        addresses = {name: list_ring_addresses(pod, self._universe) for name, pod in self._pods.items()}
        if any(addresses.values()):
            holders = await self._find_holders()
            self.detached.find_suspects(addresses, holders)
            # After a reboot, a pod may still list an address that another one has. Weave Net's ports have no name.
            ports = {
                address: pod["hostPorts"]
                for name, pod in self._pods.items()
                for address in addresses[name]
                if pod["hostPorts"] and holders.get(address) in ("", name[:MAX_POD_NAME])
            }
            if ports and self._records is not None:
                await self._records.adopt_host_ports(ports)
        for name in self._pods:
            self._update_names(name)

    async def _confirm_suspects(self) -> None:
        while self.detached.suspects:
            await asyncio.sleep(TIMING.detached_pods)
            await self._clear_attached()
            for name in self.detached.confirm_suspects(lambda name: self._pods[name]["running"]):
                self._log.warning("[kube] %s: %s", name, _DETACHED)
                self._record_event(self._pods[name], "NetworkMissing", _DETACHED)

    async def _release_unlisted(self) -> None:
        while self._records is not None:
            await asyncio.sleep(TIMING.detached_pods)
            await self._records.release_unlisted(ip for pod in self._pods.values() for ip in pod["status"]["addresses"])

    async def _clear_attached(self) -> None:
        for name in self.detached.clear_attached(await self._find_holders()):
            self._update_names(name)

    def _update_names(self, name: str) -> None:
        if self._dns is None or name in self.detached.suspects:
            return
        pod = self._pods[name]
        self._change_records(self._names.on_applied(pod))
        if problem := self._names.take_new_problem(pod):
            self._record_event(pod, "InvalidDNSName", problem)

    def _change_records(self, changes: Iterable[tuple[bool, PodRecord]]) -> None:
        for registers, record in changes:
            assert self._dns is not None, "without it, no pod has records"
            try:
                if registers:
                    self._dns.add(*record)
                else:
                    self._dns.delete(hostname=record.hostname, container=record.holder, address=record.address)
            except ValueError as error:
                # A pod's name may be too long for a DNS label.
                self._log.info("unable to register a pod's DNS name: %s", error)

    def _record_event(self, pod: Object, reason: str, message: str) -> None:
        meta = pod["metadata"]
        self._events.record_pod_event(meta["namespace"], meta["name"], meta["uid"], reason, message)


def _format_name(pod: Object) -> str:
    return f"{pod['metadata']['namespace']}/{pod['metadata']['name']}"
