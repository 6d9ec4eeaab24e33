"""Handles CNI ADD and DEL: a pod starts only when its rules are in the kernel, and keeps them until its port goes.

`weave_py.policy.admitted` holds the resulting interfaces, and the controller commits their rules.
"""

import asyncio
import logging
from collections.abc import Iterable, Sequence
from typing import Protocol

from linux.nft.wire import NftError
from weave_py.policy.admitted import AdmittedPod, AdmittedPods
from weave_py.policy.catch_up import CatchUp
from weave_py.policy.fetched_pods import FetchedPods
from weave_py.policy.kernel import flows, ports
from weave_py.policy.model.objects import PodAddresses, PodKey
from weave_py.policy.review import RulesInForce

# A starting pod polls for its namespace, and repeats a refused commit, at this interval.
_POLL_INTERVAL_S = 0.03
# A sandbox whose DEL weave-npc has missed keeps its address for at most this long, unless a new pod gets it.
_PORT_CHECK_INTERVAL_S = 10.0


class CommittedRules(RulesInForce, Protocol):
    """The controller, as the admission of pods uses it."""

    all_listed: asyncio.Event
    catch_up: CatchUp
    fetched_pods: FetchedPods
    pod_addresses: dict[PodKey, PodAddresses]
    synced: bool

    @property
    def network(self) -> object | None: ...

    @property
    def is_settled(self) -> bool: ...

    def schedule_commit(self) -> None: ...

    async def commit(self) -> bool: ...


class PodAdmission:
    def __init__(self, rules: CommittedRules, admitted: AdmittedPods, log: logging.Logger) -> None:
        self._rules = rules
        self._model = rules.model
        self._node = rules.node
        self._admitted = admitted
        self._log = log
        # The addresses of new interfaces, until a commit has given them to their confirmed pods.
        self._starting: set[bytes] = set()
        # The new addresses whose rules are being written before their sandbox runs.
        self.preparing: set[bytes] = set()

    async def prepare_pod(self, key: PodKey, uid: str, addresses: Sequence[bytes], interface: str) -> None:
        """Commit the rules that `admit` will need, while the pod's port is created. Anything unusual is left to it."""
        pod = self._model.find_pod(key, uid)
        if not (
            self._rules.synced and uid and pod and pod.runs_on(self._node) and pod.namespace in self._model.namespaces
        ):
            return
        if interface in self._admitted.list_interfaces():
            # A repeated ADD may fail, and the running pod must then have the rules of its own addresses.
            return
        name = ports.propose_port_name(interface)
        if ports.is_port_id(interface) and name not in self._model.ports:
            self._admitted.set_port_name(self._add_interface(key, uid, interface, addresses), interface, name)
            self.preparing.update(addresses)
            try:
                await self._rules.commit()
            finally:
                self.preparing.difference_update(addresses)

    async def admit(self, namespace: str, name: str, uid: str, addresses: Iterable[bytes], interface: str = "") -> bool:
        """Commit the rules for a starting pod, and return once they are in the kernel. False if the pod is unknown.

        A pod may have several interfaces in the overlay; the addresses of all of them count.
        """
        key = namespace, name
        if self._admitted.is_bound(interface):
            # A repeated ADD that fails must leave the running sandbox its rules.
            await self._rules.all_listed.wait()
            if self._model.find_pod(key, uid) is None:
                return False
        admitted = self._add_interface(key, uid, interface, addresses)
        if ports.is_port_id(interface):
            try:
                self._admitted.set_port_name(admitted, interface, ports.find_port_name(interface))
            except OSError as error:
                self._log.error("unable to find the port of %s/%s: %s", namespace, name, error)
        if not all(map(self._model.in_pod_networks, admitted.all_addresses())):
            # The bridge gets its address with the node's first pod.
            await self._read_pod_networks()
        elif self._is_in_force(admitted, interface) and not self._rules.catch_up.describe_obstacle(key):
            return True
        await self._rules.all_listed.wait()
        await self._rules.fetched_pods.fetch_if_missing(key, uid)
        if (pod := self._model.find_pod(key, uid)) and pod.runs_on(self._node):
            # With --startup=open the pod starts even if the wait does not end, and needs the rules that are known.
            self._rules.schedule_commit()
            await self._rules.catch_up.track_pod(pod, has_run=bool(pod.addresses)).done.wait()
            uid = pod.uid
        while self._model.find_pod(key, uid) is not None and namespace not in self._model.namespaces:
            await asyncio.sleep(_POLL_INTERVAL_S)
        self._rules.schedule_commit()
        if (pod := self._model.find_pod(key, uid)) is None or not pod.node:
            return False
        admitted.uid = pod.uid
        if pod.node == self._node:
            # From now on the sandbox gets its rules even if its Pod goes before the commit.
            self._admitted.bind(admitted, pod, self._model)
        while not await self._rules.commit():
            await asyncio.sleep(_POLL_INTERVAL_S)
        return True

    def track_pods(self, keys: Iterable[PodKey]) -> None:
        gone = []
        for key in keys:
            if (pod := self._model.pods.get(key)) and pod.runs_on(self._node):
                # An address in the status shows an earlier ADD, but another plugin's ADD waits for nothing.
                self._rules.catch_up.track_pod(pod, has_run=bool(pod.addresses) and self._rules.network is None)
            else:
                gone.append(key)
        self._rules.catch_up.forget_pods(gone)

    def _add_interface(self, key: PodKey, uid: str, interface: str, addresses: Iterable[bytes]) -> AdmittedPod:
        is_new = interface not in self._admitted.list_interfaces()
        admitted = self._admitted.add_interface(key, uid, interface, addresses)
        if is_new:
            self._starting.update(admitted.addresses[interface])
        return admitted

    def select_starting_addresses(self) -> set[bytes]:
        """Return the addresses of starting pods that are confirmed.

        Before that, a packet may pass for lack of a policy.
        """
        pods = self._rules.pod_addresses.items() if self._starting else ()
        owners = {address: key for key, pod in pods for address in pod.addresses if address in self._starting}
        return {address for address, key in owners.items() if not self._rules.catch_up.describe_obstacle(key)}

    async def forget_early_packets(self, addresses: set[bytes]) -> None:
        """Delete the entries of packets that came before a pod's rules: its own packets would pass as their replies."""
        self._starting -= addresses
        if filtered := addresses & self._rules.planner.plan.frames.filtered:
            try:
                await asyncio.to_thread(flows.delete_unanswered, filtered)
            except (NftError, OSError) as error:
                self._rules.statistics.count_failure(error)
                self._log.error("%s; a new pod may answer packets that its policies deny", error)

    def _is_in_force(self, admitted: AdmittedPod, interface: str) -> bool:
        """Whether the last commit has written the rules of this interface, for its present port and Pod."""
        if self._admitted.changed or not self._rules.is_settled:
            return False
        owner = self._rules.pod_addresses.get(admitted.key)
        if owner is None or owner.uid != admitted.uid or self._model.find_pod(admitted.key, admitted.uid) is None:
            return False
        return self._model.ports.get(admitted.port_names.get(interface, "")) == admitted.addresses[interface]

    async def release(self, namespace: str, name: str, uid: str, interface: str = "") -> None:
        """Handle the removal of a local pod's interface. An unknown one is ignored: a running pod keeps its rules."""
        if self._admitted.remove_interface((namespace, name), uid, interface):
            self._rules.schedule_commit()
            # A commit of an incomplete model would replace the previous process's table and stop filtering.
            if self._rules.all_listed.is_set():
                await self._rules.commit()

    async def run_port_checks(self) -> None:
        await self._rules.all_listed.wait()
        while self._rules.network is None:
            await asyncio.sleep(_PORT_CHECK_INTERVAL_S)
            await self.read_bridge()
            if self._admitted.changed:
                self._rules.schedule_commit()

    async def read_bridge(self) -> None:
        await self._reconcile_ports()
        await self._read_pod_networks()

    async def _read_pod_networks(self) -> None:
        try:
            networks = await asyncio.to_thread(ports.list_pod_networks, self._rules.options.bridge)
        except OSError as error:
            self._log.error("unable to read the addresses of bridge %s: %s", self._rules.options.bridge, error)
            return
        # A bridge that is being restored has no address for a moment.
        if networks and networks != self._model.pod_networks:
            self._model.set_pod_networks(networks)
            self._rules.schedule_commit()

    async def _reconcile_ports(self) -> None:
        """Apply the ADDs and DELs that happened while weave-npc did not run."""
        earlier = self._admitted.begin_port_check()
        try:
            present = await asyncio.to_thread(ports.list_ports)
        except OSError as error:
            self._log.error("unable to list the ports of pods: %s", error)
            return
        # This spares most checks a pass over all pods of the cluster.
        has_unknown_ports = not present.keys() <= earlier
        running = [pod for pod in self._model.pods.values() if pod.runs_on(self._node)] if has_unknown_ports else []
        self._admitted.reconcile_ports(present, earlier, running)
