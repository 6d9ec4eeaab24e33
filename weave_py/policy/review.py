"""Ends the established connections that policy no longer allows.

The rules judge only a connection's first packet. So after a commit, the tracked connections of the addresses that may
have lost a permission are judged again by the model. A node judges only what its own rules enforce, which
include `remote_ingress` and `hidden_clients`. They accept what a conntrack helper has announced, so such a connection
is allowed as long as its control connection is.

The packets of a denied connection are dropped in both directions, until it is allowed again or conntrack has forgotten
it. Its entry stays, since only that distinguishes the client from the server: any later review reaches the same
verdict, also after the loss of all rules. An entry is deleted only where it would hold up allowed traffic:

    its server's packets are an allowed flow of their own    nothing is dropped, and the rules judge both directions
    DNAT has chosen its server                               the client's next packet may get another endpoint

Another endpoint lacks the session, so that entry stays for a while: the denial may only be a step in a change.

A UDP exchange is over when it has no entry, and has been silent for conntrack's timeout. The server's next datagram
then opens a connection of its own, which the rules judge.
"""

import asyncio
import contextlib
import itertools
import logging
import math
import socket
import time
from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping
from dataclasses import replace
from ipaddress import ip_address
from typing import Protocol

from linux.nft.wire import NftError
from weave_py.policy.compiler.base_chains import Options
from weave_py.policy.compiler.plan import Change, Hook
from weave_py.policy.compiler.planner import Planner
from weave_py.policy.kernel import bridge, flows
from weave_py.policy.kernel.expectations import delete_expectations
from weave_py.policy.model.cluster import Model
from weave_py.policy.model.pods import DirtyKeys
from weave_py.policy.model.traffic import PortRange
from weave_py.policy.model.verdict import Ends, PolicyConnection, Verdict, judge, list_egress_ports
from weave_py.policy.review_queue import ReviewQueue
from weave_py.policy.slices import iterate_in_slices
from weave_py.policy.statistics import Statistics

# The minimum time between two reviews of established connections, each of which dumps the conntrack table.
_REVIEW_INTERVAL_S = 1.0
# A review gives way to commits after this many seconds, since a connection may have to be tried against many rules.
_REVIEW_SLICE_S = 0.01
# At most this many conntrack entries are in memory at a time, apart from those that may be denied.
_BATCH_SIZE = 500
# Ended connections are judged this often, since a DNS response can allow one without a commit.
_RECHECK_INTERVAL_S = 10.0
# An ended connection is forgotten when two checks in a row find no entry. TCP gives up on a silent peer sooner.
_EXPIRY_INTERVAL_S = 1200.0
# The policies of one change arrive one by one, and a default deny may come this long before its exceptions.
_ENDPOINT_RETENTION_S = 30.0
_STREAM_PROTOCOLS = (socket.IPPROTO_TCP, socket.IPPROTO_SCTP)
# This is Linux's default range. Datagrams to such a port are taken for replies.
_EPHEMERAL_PORTS = range(32768, 61000)
# Outside the cluster, other systems and NAT gateways give a client any port from this one (RFC 6056, section 3.2).
_FIRST_UNPRIVILEGED_PORT = 1024
# Clients of NFS, GlusterFS and other RPC services bind a privileged port from this one (bindresvport(3)).
_FIRST_CLIENT_PORT = 512


class RulesInForce(Protocol):
    """The controller, as a review uses it."""

    cleared: bool
    model: Model
    node: str
    options: Options
    planner: Planner
    statistics: Statistics

    async def refresh_learned(self) -> None: ...


class ConnectionReview:
    """Ends denied connections, and releases them when they are allowed again.

    With `keep_established` it ends no connection, and only unblocks those that an earlier process has ended.
    """

    def __init__(self, rules: RulesInForce, log: logging.Logger, *, keep_established: bool) -> None:
        self._rules = rules
        self.recall_names: Callable[[set[bytes]], Awaitable[Mapping[bytes, tuple[str, ...]]]] | None = None
        self._log = log
        self._keep_established = keep_established
        self._due = asyncio.Event()
        self._queue = ReviewQueue()
        self._round_timer: asyncio.TimerHandle | None = None
        # The addresses of the ended connections, and of the pods that have changed since a review began.
        self._ended_addresses: set[bytes] = set()
        self._changed_addresses: set[bytes] = set()
        # The ended connections, each with the UIDs that its client and its server had when it was ended.
        self._ended: dict[flows.FlowConnection, tuple[str, str]] = {}
        # The control connections of the ended connections that a helper had admitted.
        self._masters: dict[flows.FlowConnection, tuple[flows.Flow, ...]] = {}
        # The flows by which the ended connections are judged (`_get_judged_flow`).
        self._judged: dict[flows.FlowConnection, flows.Flow] = {}
        # The ended connections that only the server's node denies, and the sources with which all of them arrive there.
        self._remote: set[flows.FlowConnection] = set()
        self._sources: dict[flows.FlowConnection, bytes] = {}
        # The ended connections whose client their server sees as a node.
        self._hidden: set[flows.FlowConnection] = set()
        # Whether no connection is ended, and no running review may end one.
        self._is_idle = False
        self._untracked: set[flows.FlowConnection] = set()
        # The ended UDP exchanges, each with the time of its last datagram, or else of its end.
        self._active_at: dict[flows.FlowConnection, float] = {}
        # The ended connections that still have the endpoint that DNAT chose, each with the time at which it loses that.
        self._retained: dict[flows.FlowConnection, float] = {}
        self._expire_at = 0.0

    def schedule(self, addresses: Iterable[bytes]) -> None:
        """Review the connections of these addresses, and the ended ones."""
        if not self._keep_established:
            self._queue.urgent.update(addresses)
        if self._queue.urgent or not self._is_idle:
            self._due.set()

    def follow_commit(self, dirty: DirtyKeys, change: Change, unstarted: Collection[bytes] = ()) -> None:
        """Review the connections that a commit may have denied, or allowed again. `unstarted` pods have none yet."""
        model, node = self._rules.model, self._rules.node
        if not self._keep_established:
            started = {one for one in change.assigned if (pod := model.owner(one)) and pod.node != node}
            self._queue.notice_owners(change.assigned)
            self._queue.add(change.review, started.union(unstarted), change.released, time.monotonic())
        if not self._is_idle:
            self._changed_addresses.update(change.released, *map(model.addresses, dirty.pods))
        if dirty != DirtyKeys(dirty.pods):
            self.schedule(())
        self._plan_next_review()

    def _plan_next_review(self) -> None:
        if self._queue.urgent or not self._ended_addresses.isdisjoint(self._changed_addresses):
            self._due.set()
        if self._round_timer:
            self._round_timer.cancel()
        if (delay := self._queue.next_round - time.monotonic()) < math.inf:
            self._round_timer = asyncio.get_running_loop().call_later(delay, self._due.set)

    async def run(self) -> None:
        """Review connections until cancelled."""
        try:
            await self._review_when_due()
        finally:
            self._release_udp_endpoints()

    def _release_udp_endpoints(self) -> None:
        """Delete the retained conntrack entries of ended UDP exchanges.

        While no weave-npc runs, a client would keep renewing its entry, and the rules would never judge it again.
        """
        if retained := {one for one in self._retained if one.flow.protocol == socket.IPPROTO_UDP}:
            try:
                tracked = flows.list_tracked_flows({one.flow.source for one in retained})
                flows.delete_entries(one for one in tracked if one.connection in retained)
            except NftError as error:
                self._log.warning("%s; ended UDP exchanges keep their endpoints", error)

    async def _review_when_due(self) -> None:
        while True:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(_RECHECK_INTERVAL_S if self._ended else None):
                    await self._due.wait()
            self._due.clear()
            self._changed_addresses.clear()
            addresses = self._queue.take_due(time.monotonic())
            try:
                await self._review_flows(addresses)
            except (NftError, OSError) as error:
                self._rules.statistics.count_failure(error)
                self._log.error("%s; connections that policy no longer allows may continue", error)
                self.schedule(addresses)
            self._ended_addresses = {end for flow, _ in self._ended for end in (flow.source, flow.destination)}
            self._plan_next_review()
            await asyncio.sleep(_REVIEW_INTERVAL_S)

    async def _review_flows(self, addresses: set[bytes]) -> None:
        """End the connections of these addresses that are now denied, and release the ended ones that are not."""
        self._is_idle = False
        node_addresses, bridge_addresses, in_kernel = await asyncio.to_thread(
            lambda: (
                bridge.list_node_addresses(),
                bridge.list_bridge_addresses(self._rules.options.bridge),
                flows.list_ended(),
            )
        )
        earlier = self._ended.keys() | in_kernel
        tracked = await self._list_suspects(addresses, earlier, node_addresses, bridge_addresses) if addresses else []
        # In this order, every address that a listed connection was allowed by name is known.
        await self._rules.refresh_learned()
        earlier = await self._expire_ended(earlier)
        connections = earlier | {one.connection for one in tracked}
        masters = self._masters | {one.connection: one.masters for one in tracked if one.masters}
        judged = {one: self._judged.get(one, one.flow) for one in earlier}
        judged |= {one.connection: self._get_judged_flow(one) for one in tracked}
        candidates = set(judged.values()).union(*masters.values())
        denied = await self._select_denied(candidates, node_addresses, bridge_addresses, {})
        # An address that has expired or was evicted still has its names for the connections that it had.
        if self.recall_names and (names := await self.recall_names({flow.destination for flow in denied})):
            denied = await self._select_denied(denied, node_addresses, bridge_addresses, names)
        sources = {one: source for one, source in self._sources.items() if one in earlier}
        sources |= {one.connection: one.entry.reply.destination for one in tracked if not one.masters}
        connections = {one for one in connections if judged[one] in denied and denied.issuperset(masters.get(one, ()))}
        connections -= await self._select_unidentified(connections - earlier)
        hidden = await self._select_denied_hidden(self._list_hidden(tracked) | (self._hidden & earlier))
        connections |= hidden
        remote = await self._select_denied_by_server(sources) - connections
        connections |= remote
        ended = {one async for one in iterate_in_slices(connections, _REVIEW_SLICE_S) if not self._is_two_way(*one)}
        two_way = connections - ended
        now = time.monotonic()
        overdue = {one for one, until in self._retained.items() if until <= now}
        tracked += await _list_entries((two_way & earlier) | (overdue & ended))
        # IPVS keeps a connection's endpoint in a table of its own.
        uses_ipvs = self._rules.options.hook is Hook.POSTROUTING
        redirected = set() if uses_ipvs else ended & {one.connection for one in tracked if one.is_redirected}
        retained = (redirected.union(self._retained) & ended) - overdue
        unwanted = two_way | (redirected - retained)
        obstacles = [one for one in tracked if one.connection in unwanted]
        if self._rules.cleared:
            return
        # Equal elements do not suffice: the rules may have emptied the sets themselves.
        is_written = ended == in_kernel == self._ended.keys() and remote & ended == self._remote
        # If a write fails, the next review must know the connections whose entries are gone.
        self._ended = {one: self._ended.get(one) or self._identify_owners(one.flow) for one in ended}
        self._hidden, self._judged = hidden & ended, {one: judged[one] for one in ended}
        self._masters = {one: masters[one] for one in ended & masters.keys()}
        self._sources = {one: sources[one] for one in (ended & sources.keys()) - unwanted}
        self._active_at = {
            one: self._active_at.get(one, now) for one in ended if one.flow.protocol == socket.IPPROTO_UDP
        }
        if obstacles:
            await asyncio.to_thread(flows.delete_entries, obstacles)
        self._retained = {one: self._retained.get(one, now + _ENDPOINT_RETENTION_S) for one in retained}
        filters_node = uses_ipvs or any(one.flow.destination in node_addresses for one in ended)
        if is_written and ended:
            is_written = await asyncio.to_thread(flows.has_intact_rules, filters_node=filters_node)
        if obstacles or not is_written:
            await asyncio.to_thread(flows.replace_ended, ended, remote & ended, filters_node=filters_node)
            self._remote = remote & ended
        # An entry keeps its expectations, and the rules would accept their connections.
        if entries := [one.entry for one in tracked if one.connection in ended]:
            await asyncio.to_thread(delete_expectations, entries)
        self._is_idle = not ended
        self._untracked &= ended
        if cut := len(connections - earlier):
            self._rules.statistics.flows_cut += cut
            self._log.info("%d connections that policy no longer allows were ended", cut)

    async def _list_suspects(
        self,
        addresses: set[bytes],
        ended: set[flows.FlowConnection],
        node_addresses: Collection[bytes],
        bridge_addresses: Collection[bytes],
    ) -> list[flows.TrackedFlow]:
        """Return those connections of these addresses that are ended or seem to be denied. The others are not kept."""
        await self._rules.refresh_learned()
        entries, suspects = flows.stream_tracked_flows(addresses), list[flows.TrackedFlow]()
        while batch := await asyncio.to_thread(lambda: list(itertools.islice(entries, _BATCH_SIZE))):
            batch = [orient_flow(self._rules.model, one) for one in batch]
            judged = list(map(self._get_judged_flow, batch))
            denied = await self._select_denied(set(judged), node_addresses, bridge_addresses, {})
            remote = await self._select_denied_by_server({one.connection: one.entry.reply.destination for one in batch})
            remote |= await self._select_denied_hidden(self._list_hidden(batch))
            suspects += (
                one
                for one, flow in zip(batch, judged, strict=True)
                if flow in denied or one.connection in remote or one.connection in ended
            )
        return suspects

    def _get_judged_flow(self, tracked: flows.TrackedFlow) -> flows.Flow:
        """A joined host judges a published port as its own, and a node as the pod's."""
        return tracked.dialled if self._rules.model.is_joined else tracked.flow

    async def _expire_ended(self, ended: set[flows.FlowConnection]) -> set[flows.FlowConnection]:
        """Return the ended connections that may still exist."""
        # The router deletes the entries of a released address, and its next owner inherits nothing.
        inherited = {one for one, owners in self._ended.items() if owners != self._identify_owners(one.flow)}
        doubtful = inherited | await self._list_silent_exchanges()
        ended = (ended - doubtful) | {one.connection for one in await _list_entries(doubtful)}
        if time.monotonic() < self._expire_at:
            return ended
        untracked = ended - {one.connection for one in await _list_entries(ended)}
        gone, self._untracked = untracked & self._untracked, untracked
        self._expire_at = time.monotonic() + _EXPIRY_INTERVAL_S
        return ended - gone

    async def _list_silent_exchanges(self) -> set[flows.FlowConnection]:
        """Return the ended UDP exchanges whose entries on other nodes, which would accept replies, have expired."""
        if not self._active_at:
            return set()
        silences = await asyncio.to_thread(flows.measure_silences)
        model, now = self._rules.model, time.monotonic()
        async for one, at in iterate_in_slices(self._active_at.items(), _REVIEW_SLICE_S):
            client = one.flow.source
            # Only a client within the cluster renews such an entry.
            is_inside = model.owner(client) or model.in_pod_networks(client) or model.node_of(client)
            senders = (one, one.reverse()) if is_inside else (one,)
            self._active_at[one] = max([at, *(now - silences[sender] for sender in senders if sender in silences)])
        timeout = flows.read_udp_timeout()
        return {one for one, at in self._active_at.items() if now - at >= timeout}

    def _is_two_way(self, flow: flows.Flow, client_port: int) -> bool:
        """Whether the server's packets are a flow of their own: without ports, or allowed UDP between fixed ones."""
        if flow.protocol in _STREAM_PROTOCOLS:
            return False
        if flow.protocol != socket.IPPROTO_UDP:
            return True
        model = self._rules.model
        opposite = flows.Flow(flow.destination, flow.source, flow.protocol, client_port)
        if model.owner(flow.source) is not None:
            is_fixed = client_port == flow.port or client_port not in _EPHEMERAL_PORTS
        elif model.in_pod_networks(flow.source) or model.node_of(flow.source):
            # A node may have masqueraded any of its pods.
            return False
        else:
            is_fixed = self._is_fixed_outside_port(opposite, flow.port)
        # Both ends count here, since the other node's entry accepts these packets as replies.
        return is_fixed and self._judge_flow(opposite, ()).allowed

    def _is_fixed_outside_port(self, flow: flows.Flow, pod_port: int) -> bool:
        """Whether a pod's datagrams go to a server outside the cluster, although that has sent the first one."""
        if flow.port < _FIRST_UNPRIVILEGED_PORT or flow.port == pod_port:
            return True
        if pod_port in _EPHEMERAL_PORTS and flow.port not in _EPHEMERAL_PORTS:
            # The pod is the client, and its entry had expired.
            return True
        connection = PolicyConnection(flow.source, flow.destination, flow.protocol, flow.port)
        return not all(map(_covers_ephemeral_ports, list_egress_ports(self._rules.model, connection)))

    async def _select_denied(
        self,
        candidates: Iterable[flows.Flow],
        node_addresses: Collection[bytes],
        bridge_addresses: Collection[bytes],
        names: Mapping[bytes, tuple[str, ...]],
    ) -> set[flows.Flow]:
        return {
            flow
            async for flow in iterate_in_slices(candidates, _REVIEW_SLICE_S)
            if self._is_link_local_bypass(flow, node_addresses, bridge_addresses)
            or not self._is_allowed(flow, node_addresses, names.get(flow.destination, ()))
        }

    async def _select_unidentified(self, denied: set[flows.FlowConnection]) -> set[flows.FlowConnection]:
        """Return those whose remote pod may still run, with labels that are forgotten. Only a Deny rule ends them."""
        is_unidentified = self._rules.model.is_unidentified
        verdicts = {
            one: self._judge_flow(one.flow, ())
            async for one in iterate_in_slices(denied, _REVIEW_SLICE_S)
            if is_unidentified(one.flow.source) or is_unidentified(one.flow.destination)
        }
        return {one for one, verdict in verdicts.items() if not verdict.denied_by_tier}

    async def _select_denied_by_server(
        self, sources: Mapping[flows.FlowConnection, bytes]
    ) -> set[flows.FlowConnection]:
        """Return the connections that `remote_ingress` would refuse. Each comes with its source after SNAT."""
        covers = self._rules.planner.remote_ingress.covers
        arriving = {
            one: replace(one.flow, source=source)
            async for one, source in iterate_in_slices(sources.items(), _REVIEW_SLICE_S)
            if covers(one.flow.source, one.flow.destination, one.flow.protocol)
        }
        denied = {
            flow
            async for flow in iterate_in_slices(set(arriving.values()), _REVIEW_SLICE_S)
            if not self._judge_flow(flow, ()).ingress.allowed
        }
        return {one for one, flow in arriving.items() if flow in denied}

    def _list_hidden(self, tracked: Iterable[flows.TrackedFlow]) -> set[flows.FlowConnection]:
        """Return the connections that `hidden_clients` judges."""
        rules, hidden = self._rules, set()
        for one in tracked:
            if one.is_redirected and rules.planner.hidden_clients.covers(one.flow.destination):
                node = rules.model.node_of(one.flow.source)
                if node != rules.node and (node or one.entry.reply.destination != one.flow.source):
                    hidden.add(one.connection)
        return hidden

    async def _select_denied_hidden(self, hidden: set[flows.FlowConnection]) -> set[flows.FlowConnection]:
        def is_denied(flow: flows.Flow) -> bool:
            is_node = bool(model.node_of(flow.source))
            connection = PolicyConnection(flow.source, flow.destination, flow.protocol, flow.port, may_hide_pod=is_node)
            return judge(model, connection).ingress.denied_by_tier

        model = self._rules.model
        return {one async for one in iterate_in_slices(hidden, _REVIEW_SLICE_S) if is_denied(one.flow)}

    def _identify_owners(self, flow: flows.Flow) -> tuple[str, str]:
        client, server = map(self._rules.model.owner, (flow.source, flow.destination))
        return client.uid if client else "", server.uid if server else ""

    def _is_link_local_bypass(
        self, flow: flows.Flow, node_addresses: Collection[bytes], bridge_addresses: Collection[bytes]
    ) -> bool:
        """Whether the link-local filter forbids a connection.

        Conntrack does not record the interface. Multicast and connections to the node's other addresses may therefore
        come from its neighbours, such as BGP sessions, and are left alone.
        """
        if not self._rules.planner.link_local.drops(flow.source, flow.destination) or flow.source in node_addresses:
            return False
        if flow.destination in node_addresses:
            return self._rules.planner.link_local.to_node and flow.destination in bridge_addresses
        return not ip_address(flow.destination).is_multicast

    def _is_allowed(self, flow: flows.Flow, node_addresses: Collection[bytes], names: tuple[str, ...]) -> bool:
        """Whether this node's rules allow a connection. Between a node and its pods, only cluster policies apply."""
        model = self._rules.model
        # A group never replies, so the rules judge each of its datagrams.
        if flow.source in node_addresses or model.is_group(flow.destination):
            return True
        if model.is_joined:
            return self._rules.options.audits or self._is_allowed_in_mesh(flow, node_addresses)
        ends = (flow.source, flow.destination)
        via_gateway = any(model.is_external_address(end) and end not in node_addresses for end in ends)
        verdict = self._judge_flow(flow, names, via_gateway=via_gateway).restrict_to(self._rules.node)
        return not verdict.egress.denied_by_tier if flow.destination in node_addresses else verdict.allowed

    def _is_allowed_in_mesh(self, flow: flows.Flow, node_addresses: Collection[bytes]) -> bool:
        """Whether a joined host allows a connection. Conntrack lacks the interface, so the source must show that."""
        model, node = self._rules.model, self._rules.node
        source, destination = model.owner(flow.source), model.owner(flow.destination)
        if not (source or model.node_of(flow.source) or model.in_pod_networks(flow.source)):
            return True
        host = None if destination else model.find_host(node)
        ends = Ends(source, destination, host=host, is_routed=flow.destination not in node_addresses)
        connection = PolicyConnection(flow.source, flow.destination, flow.protocol, flow.port)
        return judge(model, connection, ends=ends).restrict_to(node).allowed

    def _judge_flow(self, flow: flows.Flow, names: tuple[str, ...], *, via_gateway: bool = False) -> Verdict:
        model, options = self._rules.model, self._rules.options
        connection = PolicyConnection(flow.source, flow.destination, flow.protocol, flow.port, via_gateway=via_gateway)
        ends = Ends(model.owner(flow.source), model.owner(flow.destination), names)
        return judge(model, connection, closed=options.closed, ends=ends)


def orient_flow(model: Model, tracked: flows.TrackedFlow) -> flows.TrackedFlow:
    """Reverse a TCP connection that conntrack has picked up from its server's side, as after a flush.

    Ranges of ports alone do not show that: a client may have the port 20000, and its server 50051.
    """
    if not tracked.may_be_reversed:
        return tracked
    flow, port = tracked.connection
    is_reply = flow.port in _EPHEMERAL_PORTS and not _is_server_port(model, flow.destination, flow.port)
    return tracked.reverse() if is_reply and _is_server_port(model, flow.source, port) else tracked


def _is_server_port(model: Model, address: bytes, port: int) -> bool:
    if model.is_joined:
        # Nothing declares a port there.
        return port not in _EPHEMERAL_PORTS
    pod = model.owner(address)
    return port < _FIRST_CLIENT_PORT or (pod is not None and port in (*pod.tcp_ports, *pod.probed_ports))


def _covers_ephemeral_ports(ports: PortRange) -> bool:
    """Whether a range covers all ephemeral ports. Such a range, as in a rule for all of UDP, names no server's port."""
    return ports.first <= _EPHEMERAL_PORTS[0] and ports.last >= _EPHEMERAL_PORTS[-1]


async def _list_entries(connections: Collection[flows.FlowConnection]) -> list[flows.TrackedFlow]:
    def select_entries() -> list[flows.TrackedFlow]:
        return [
            one
            for tracked in flows.stream_tracked_flows({one.flow.source for one in connections})
            for one in ((tracked, tracked.reverse()) if tracked.may_be_reversed else (tracked,))
            if one.connection in connections
        ]

    return await asyncio.to_thread(select_entries) if connections else []
