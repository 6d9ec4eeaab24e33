"""Gives the controller what the router would supply: the pods' addresses and ports, and the nodes' gateways.

Before each commit, the sandboxes are recorded as CNI ADD and DEL would be (`weave_py.policy.admitted`). After it, the
gate opens the ports whose rules are now in force, and these stay open until DEL. While no policy is enforced, there is
no gate and no conntrack entry is deleted, so that pods do not depend on weave-npc.
"""

import asyncio
import math
import time
from collections.abc import Iterable, Iterator, Set
from dataclasses import replace
from functools import partial
from ipaddress import IPv4Network, IPv6Network, collapse_addresses, ip_address
from itertools import chain
from typing import Any

from linux.netlink.rtnetlink.events import watch_interfaces
from linux.nft.wire import NftError
from weave_py.policy.compiler.plan import Hook
from weave_py.policy.extension import Extension, NpcParts
from weave_py.policy.kernel import borrowed_bridges
from weave_py.policy.kernel.bridge import drop_queued_packets
from weave_py.policy.kernel.cleanup import GATE_TABLE
from weave_py.policy.model.objects import Node, Pod, PodAddresses, PodKey
from weave_py.policy.model.ranges import Network
from weave_py.policy.settings import NpcSettings
from weave_py.policy.standalone import problems
from weave_py.policy.standalone.attachments import AttachmentWatch
from weave_py.policy.standalone.gate import Gate, GatePlan, GateRules
from weave_py.policy.standalone.ports import PortTracker, identify_pod
from weave_py.policy.standalone.releases import ReleasedAddresses
from weave_py.policy.standalone.results import parse_pod_id
from weave_py.policy.standalone.wiring import (
    ROUTED,
    Sandbox,
    Wiring,
    is_pod_port_name,
    list_other_controllers,
    read_wiring,
)
from weave_py.shared.runtime.component import Tasks
from weave_py.shared.runtime.finding import abbreviate_names
from weave_py.shared.runtime.problems import Problem
from weave_py.shared.runtime.waiting import wait_for_event

# The pause bounds the work if another program keeps changing the gate.
_CHECK_PAUSE_S, _CHECK_INTERVAL_S = 0.2, 4.8
_WAITING_AFTER_S = 60.0
_MASQUERADE_MEMORY_S = 600.0
_NO_BRIDGE = "none"
_LIMITED_BROADCAST = b"\xff" * 4


class StandaloneNetwork(Extension):
    """Finds and gates the pods on another plugin's network (`weave_py.policy.controller.ForeignNetwork`)."""

    def __init__(self, watch: AttachmentWatch, parts: NpcParts) -> None:
        settings, controller, node, log = parts.settings, parts.controller, parts.node, parts.log
        self.has_synced = False
        self._watch = watch
        self._controller = controller
        self._model = controller.model
        self._node = node
        self._log = log
        self._expected_bridge = settings.texts.get(NpcSettings.bridge, "")
        self._closes_new_pods = settings.startup_closed
        self._gate = Gate()
        # The sandboxes that have not lost their address to a newer one.
        self._sandboxes: list[Sandbox] = []
        # The pod of each sandbox, as of the last commit; None before the first. Other sandboxes wait for their Pod,
        # each since a certain time.
        self._owners: dict[Sandbox, Pod] | None = None
        self._waiting: dict[Sandbox, float] = {}
        # A new sandbox passes these stages in order. `weave_py.policy.catch_up` confirms it.
        self._confirmed: set[Sandbox] = set()
        self._purged: set[Sandbox] = set()
        self._open: set[Sandbox] = set()
        self._released = ReleasedAddresses(self._model, controller.schedule_commit, log)
        self._events = watch_interfaces()
        self._nodes: dict[str, Node] = {}
        self._pods: dict[PodKey, Pod] = {}
        self._addresses: dict[PodKey, PodAddresses] = {}
        self._wiring = Wiring()
        self._borrowed: set[str] = set()
        self._is_survey_due = self._has_new_nodes = True
        # Whether the gate may have to change. It does not for the pods of other nodes, unless a sandbox is closed.
        self._is_gate_due = True
        self._has_policies = False
        self._ports = PortTracker(self._gate.select_unopened)
        self._remote_networks: tuple[Network, ...] = ()
        self._check_due = asyncio.Event()
        self._masqueraded: tuple[int | None, float] = None, -math.inf
        controller.network = self
        node.change_bridge(ROUTED)

    async def start(self) -> None:
        await self._watch.start()
        # This comes last, so that DNS responses are already held when a port opens.
        self._controller.after_commit.append(self._write_gate)
        asyncio.get_running_loop().add_reader(self._events.fileno(), self._read_events)

    async def stop(self) -> None:
        asyncio.get_running_loop().remove_reader(self._events.fileno())
        self._events.close()
        self._gate.close()

    def list_tasks(self) -> Tasks:
        return {
            "network": self._run_checks,
            "released-addresses": self._released.run,
            "attachments": partial(self._watch.run, self._schedule_survey),
        }

    def remove_rules(self) -> None:
        self._gate.remove()
        borrowed_bridges.restore_bridges()

    def list_awaited_pods(self, before: float) -> set[PodKey]:
        return {parse_pod_id(one.pod_id)[0] for one, since in self._waiting.items() if since < before}

    def notice_table_changes(self, tables: Set[str]) -> None:
        if tables & {"", GATE_TABLE}:
            self._check_due.set()

    def list_rule_faults(self) -> Iterable[str]:
        lines = self._controller.degraded | self._controller.warnings
        return (lines[one.group] for one in problems.RULE_FAULTS if one.group in lines)

    def extend_status(self, status: dict[str, Any]) -> None:
        bridge = self._node.options.bridge
        if self._ports.is_recognised:
            wiring = "routed veth pairs" if bridge == ROUTED else f"the bridge {bridge}"
        else:
            wiring = "an unknown network" if self._ports.is_unrecognised else "a network without pods on this node"
        limits = problems.describe_limits(self._wiring, bridge, self._networks, closes_new_pods=self._closes_new_pods)
        status["network"] = {"wiring": wiring, "limits": limits, "closesNewPods": self._closes_ports}

    # --- nodes ---

    @property
    def _networks(self) -> tuple[Network, ...]:
        return self._controller.own_node.pod_cidrs if self._controller.own_node else ()

    def complete_node(self, node: Node) -> Node:
        """Add the addresses of tunnel and gateway. All nodes are taken to be connected as this one is."""
        self._nodes[node.name] = node
        if self._ports.is_unrecognised:
            return node
        reserved = frozenset(network[offset].packed for network in node.pod_cidrs for offset in (0, 1))
        # A node's sockets also receive broadcast.
        reserved |= {network[-1].packed for network in node.pod_cidrs if network.version == 4}
        if node.name == self._controller.node:
            reserved |= {_LIMITED_BROADCAST}
        tunnelled = self._wiring.tunnel_versions
        sources = {network[0].packed for network in node.pod_cidrs if network.version in tunnelled}
        sources |= {one for one in node.addresses - node.external_addresses if ip_address(one).version not in tunnelled}
        return replace(node, bridge_addresses=reserved, source_addresses=frozenset(sources))

    def _update_nodes(self) -> None:
        self._nodes = {name: node for name, node in self._nodes.items() if name in self._model.nodes}
        for node in self._nodes.values():
            self._model.put_node(self.complete_node(node))
        others = (node for name, node in self._nodes.items() if name != self._controller.node)
        self._remote_networks = _collapse_networks([network for node in others for network in node.pod_cidrs])
        self._model.set_pod_networks(() if self._ports.is_unrecognised else self._networks + self._remote_networks)

    # --- around a commit ---

    def locate_pods(self) -> dict[PodKey, PodAddresses]:
        model, dirty = self._model, self._model.peek_dirty()
        # A sandbox's condition changes no rule, so the model does not mark its pod.
        for key in {*dirty.pods, *(key for key, pod in self._pods.items() if model.pods.get(key) is not pod)}:
            self._is_survey_due |= self._pods.pop(key, None) is not None
            if (pod := model.pods.get(key)) and pod.runs_on(self._controller.node) and not pod.is_lingering:
                self._pods[key], self._is_survey_due = pod, True
        self._has_new_nodes |= bool(dirty.nodes)
        # The first policy must find every running sandbox, or its gate would close one.
        may_add_gate = not self._has_policies and (dirty.policies or dirty.cluster_policies)
        self._is_survey_due |= bool(dirty.nodes or may_add_gate)
        self._is_gate_due |= self._is_survey_due or bool(dirty.policies or dirty.cluster_policies)
        with Problem(problems.PORTS_UNREAD, self._log).catch_errors(NftError, OSError):
            if self._is_survey_due:
                self._survey_node(time.monotonic())
                self._is_survey_due = self._has_new_nodes = False
            self._addresses = self._controller.admitted.apply_to(model, self._controller.node)
            if self._is_gate_due:
                self._find_owners(time.monotonic())
        if dirty.policies or dirty.cluster_policies:
            kinds = model.policies, model.cluster_policies
            self._has_policies = any(not policy.audit for policies in kinds for policy in policies.values())
        released = self._released.track_pods(dirty.pods)
        if self._has_policies:
            self._released.add(released)
        return self._addresses

    def _survey_node(self, now: float) -> None:
        earlier = self._wiring.tunnel_versions, self._ports.is_unrecognised
        wiring = self._wiring = read_wiring(self._networks, self._watch.attachments, self._wiring.sandboxes)
        self._ports.update(wiring, {one.pod_id for one in self._watch.attachments}, self._pods.values(), now)
        if self._has_new_nodes or earlier != (wiring.tunnel_versions, self._ports.is_unrecognised):
            self._update_nodes()
        self._record_sandboxes()
        if wiring.bridge:
            borrowed_bridges.record_bridge(wiring.bridge, self._borrowed)
            self._node.change_bridge(wiring.bridge)
        self._report_wiring(now)

    def _record_sandboxes(self) -> None:
        """Record the current sandboxes. Of two with one address, the older has outlasted its CNI DEL."""
        admitted, taken, self._sandboxes = self._controller.admitted, set[bytes](), []
        for one in sorted(self._wiring.sandboxes, reverse=True):
            if taken.isdisjoint(one.addresses):
                taken.update(one.addresses)
                self._sandboxes.append(one)
                record = admitted.add_interface(*parse_pod_id(one.pod_id), one.port, one.addresses)
                record.port_names[one.port] = one.port
        interfaces, connected = [one.port for one in self._sandboxes], {one.pod_id for one in self._sandboxes}
        ports = self._ports
        # A pod whose port is unknown keeps the addresses of its status, for those packets that meet the rules. Any
        # other status without a sandbox is stale. The pod's ID stands for the interface.
        missing = ports.missing_pods if self._closes_new_pods else ports.list_missing_pods(self._wiring.other_ports)
        for pod in sorted(self._pods.values(), key=lambda pod: pod.created, reverse=True):
            if pod.addresses and (pod_id := identify_pod(pod)) not in connected:
                addresses = pod.addresses if pod_id in missing and taken.isdisjoint(pod.addresses) else ()
                taken.update(addresses)
                interfaces.append(pod_id)
                admitted.add_interface(pod.key, pod.uid, pod_id, addresses)
        admitted.retain_interfaces(interfaces)

    def _find_owners(self, now: float) -> None:
        pods = {identify_pod(pod): pod for pod in (self._model.pods[key] for key in self._addresses)}
        owners = {one: pods[one.pod_id] for one in self._sandboxes if one.pod_id in pods}
        # Neither a start of weave-npc nor the first policy closes a running pod.
        if new := set(owners).difference(self._owners or ()):
            closed = self._gate.select_unopened(one.port for one in new)
            self._open.update(one for one in new if one.port not in closed)
        self._owners = owners
        self._open.intersection_update(owners)
        self._waiting = {one: self._waiting.get(one, now) for one in self._sandboxes if one not in owners}
        track = self._controller.catch_up.track_pod
        self._confirmed = {one for one, pod in owners.items() if track(pod, has_run=one in self._open).done.is_set()}

    # --- the gate ---

    @property
    def _has_gate(self) -> bool:
        """Whether the gate is needed.

        A node without pods needs the gate for its first one, and so does one whose pods ended with a reboot.
        """
        has_foreign_pods = self._ports.is_unrecognised and any(map(is_pod_port_name, self._ports.settled))
        return self._has_policies and bool(self._networks) and not has_foreign_pods

    @property
    def _closes_ports(self) -> bool:
        return self._closes_new_pods and self._has_gate

    async def _write_gate(self) -> None:
        # Before any port is known, this would close them all.
        if self._owners is None or not self._is_gate_due:
            return
        # The plugin may have created its bridge just now.
        await self._node.ensure_bridge_filtering()
        with Problem(problems.GATE_REFUSED, self._log).catch_errors(NftError, OSError):
            if self._closes_ports:
                self._purge_new_sandboxes()
                self._open.update(one for one in self._purged if self._can_open(one, self._owners[one]))
            else:
                self._open.update(self._owners)
            self._gate.write(self._plan_gate() if self._has_gate else None)
            self.has_synced = True
            self._is_gate_due = not self._open.issuperset(self._sandboxes)

    def _purge_new_sandboxes(self) -> None:
        """Delete the conntrack entries of new sandboxes' addresses.

        Packets to an unused address leave entries, by which its next pod's packets would be replies.
        """
        # Packets to an unconfirmed pod leave entries too, since conntrack confirms a routed packet before the bridge
        # drops it.
        closed = self._confirmed - self._open
        if addresses := [address for one in closed - self._purged for address in one.addresses]:
            drop_queued_packets(self._node.options.bridge, addresses)
            self._released.purge(addresses)
        self._purged = closed

    def _can_open(self, sandbox: Sandbox, pod: Pod) -> bool:
        """Whether a pod's port may open.

        Other nodes must be able to know the pod, or they could take it for the previous owner of its address.
        """
        node = self._controller.own_node
        entry = node.pod_addresses.get(pod.key) if node and node.pod_addresses else None
        announced = {*pod.addresses, *(entry.addresses if entry and entry.uid == pod.uid else ())}
        return not announced.isdisjoint(sandbox.addresses) and self._released.pending.isdisjoint(sandbox.addresses)

    def _plan_gate(self) -> GatePlan:
        options, wiring = self._node.options, self._wiring
        # Conntrack does not show IPVS's DNAT, so the clients of node ports would count as masqueraded pods.
        remote = self._remote_networks if options.hook is Hook.FORWARD else ()
        rules = GateRules(
            self._networks, remote, options.bridge, wiring.vxlan_ports, wiring.has_ipip, self._closes_new_pods
        )
        return GatePlan(rules, frozenset(one.port for one in self._open), self._ports.settled)

    # --- checks ---

    def _read_events(self) -> None:
        if list(self._events.read_notifications()):
            self._schedule_survey()

    def _schedule_survey(self) -> None:
        self._is_survey_due = True
        self._controller.schedule_commit()

    async def _run_checks(self) -> None:
        while True:
            self._check_due.clear()
            try:
                others = await asyncio.to_thread(list_other_controllers)
                Problem(problems.SECOND_CONTROLLER, self._log).set_error(", ".join(others))
                dropping = await asyncio.to_thread(borrowed_bridges.list_dropping_chains)
                Problem(problems.BRIDGE_FIREWALLED, self._log).set_error(", ".join(dropping))
                self._check_masquerading(time.monotonic())
                self._gate.audit()
            except (NftError, OSError) as error:
                self._log.error("unable to check the node's rules: %s", error)
            self._schedule_survey()
            await asyncio.sleep(_CHECK_PAUSE_S)
            await wait_for_event(self._check_due, _CHECK_INTERVAL_S)

    def _check_masquerading(self, now: float) -> None:
        (earlier, seen_at), count = self._masqueraded, self._gate.count_masqueraded()
        if earlier is not None and count > earlier:
            seen_at = now
        self._masqueraded = count, seen_at
        problem = Problem(problems.PODS_MASQUERADED, self._log)
        problem.set() if now - seen_at < _MASQUERADE_MEMORY_S else problem.clear()

    def _report_wiring(self, now: float) -> None:
        Problem(problems.UNTESTED_NETWORK, self._log).set_error("; ".join(self._list_faults()))
        Problem(problems.RESULTS_MISSING, self._log).set_error(_abbreviate_values(self._ports.overdue))
        found, expected = self._wiring.bridge.replace(ROUTED, _NO_BRIDGE), self._expected_bridge
        wrong = Problem(problems.WRONG_BRIDGE, self._log)
        wrong.set(found=found, expected=expected) if found and expected not in ("", found) else wrong.clear()
        overdue = (one.addresses for one, since in self._waiting.items() if now - since >= _WAITING_AFTER_S)
        closed = chain(*overdue) if self._closes_ports else ()
        Problem(problems.SANDBOXES_WAITING, self._log).set_error(_abbreviate_values(map(ip_address, closed)))

    def _list_faults(self) -> Iterator[str]:
        yield from self._wiring.faults
        if not self._networks:
            yield f"the Node {self._controller.node} has no spec.podCIDRs"
            return
        if self._ports.overdue:
            # That is reported, and explains the missing pods.
            return
        if pods := [pod for pod in self._pods.values() if identify_pod(pod) in self._ports.missing_pods]:
            networks = _abbreviate_values(self._networks)
            yield f"no port of a tested plugin in {networks} leads to {_abbreviate_values(pods)}"


def _abbreviate_values(values: Iterable[object]) -> str:
    return abbreviate_names(sorted(map(str, values)))


def _collapse_networks(networks: list[Network]) -> tuple[Network, ...]:
    return (
        *collapse_addresses(one for one in networks if isinstance(one, IPv4Network)),
        *collapse_addresses(one for one in networks if isinstance(one, IPv6Network)),
    )
