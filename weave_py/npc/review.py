"""Ends the established connections that policy no longer allows.

The rules judge only a connection's first packet. So after a commit, the tracked connections of the addresses that may
have lost a permission are judged again by the model. The replies of an ended connection are blocked.

A review also judges a remote end, since an entry that stayed here would accept the server's packets without any rule.
It uses only what that end's node sees, such as the source after NAT. The other node's entry may stay nevertheless, if
its own rules have not changed or a DNS name decides. So the block of such a connection is renewed.

If the connection is allowed again, the client's next packet reopens it in spite of the block. The server's must not:
conntrack would swap the roles, and later reviews would judge the wrong direction. So a block is lifted early only where
the server's packets can be a flow of their own, or an address has another owner.
"""

import asyncio
import contextlib
import logging
import socket
import time
from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping
from ipaddress import ip_address
from typing import Protocol

from linux.netlink.conntrack import FiveTuple
from linux.nft.wire import NftError
from weave_py.npc.compiler.base_chains import Options
from weave_py.npc.compiler.planner import Planner
from weave_py.npc.kernel import bridge, flows
from weave_py.npc.model.cluster import Model
from weave_py.npc.model.verdict import Ends, PolicyConnection, Verdict, judge
from weave_py.npc.slices import iterate_in_slices
from weave_py.npc.statistics import Statistics

# The minimum time between two reviews of established connections, each of which dumps the conntrack table.
_REVIEW_INTERVAL_S = 1.0
# A review gives way to commits after this many seconds, since a connection may have to be tried against many rules.
_REVIEW_SLICE_S = 0.01
# Most of a block's time is left for weave-npc to restart.
_RENEWAL_INTERVAL_S = flows.BLOCK_REPLIES_S / 10


class RulesInForce(Protocol):
    """The controller, as a review uses it."""

    model: Model
    node: str
    options: Options
    planner: Planner
    statistics: Statistics

    async def refresh_learned(self) -> None: ...


class ConnectionReview:
    """With `keep_established` it ends no connection, and only unblocks those that an earlier process has ended."""

    def __init__(self, rules: RulesInForce, log: logging.Logger, *, keep_established: bool) -> None:
        self._rules = rules
        self.recall_names: Callable[[set[bytes]], Awaitable[Mapping[bytes, tuple[str, ...]]]] | None = None
        self._log = log
        self._keep_established = keep_established
        self._due = asyncio.Event()
        self._to_review: set[bytes] = set()
        # The UIDs of the client and the server of each ended connection; None until the kernel's list has been read.
        self._ended: dict[FiveTuple, tuple[str, str]] | None = None
        self._renew_at = 0.0

    def schedule(self, addresses: Iterable[bytes]) -> None:
        """Review the connections of these addresses, and the ended ones. Call this after every commit."""
        if not self._keep_established:
            self._to_review.update(addresses)
        if self._to_review or self._ended != {}:
            self._due.set()

    async def run(self) -> None:
        """Review connections until cancelled."""
        while True:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(_RENEWAL_INTERVAL_S if self._ended else None):
                    await self._due.wait()
            self._due.clear()
            addresses, self._to_review = self._to_review, set()
            try:
                await self._review_flows(addresses)
            except (NftError, OSError) as error:
                self._rules.statistics.count_failure(error)
                self._log.error("%s; connections that policy no longer allows may continue", error)
                self._to_review |= addresses
                self._due.set()
            await asyncio.sleep(_REVIEW_INTERVAL_S)

    async def _review_flows(self, addresses: set[bytes]) -> None:
        """End the connections of these addresses that are now denied, and lift the blocks that are needless."""
        node_addresses, bridge_addresses, known, blocked = await asyncio.to_thread(
            lambda: (
                bridge.list_node_addresses(),
                bridge.list_bridge_addresses(self._rules.options.bridge),
                flows.list_tracked_flows(addresses) if addresses else [],
                flows.list_blocked_replies(),
            )
        )
        # In this order, every address that a listed connection was allowed by name is known.
        await self._rules.refresh_learned()
        earlier = self._ended or {}
        # From now on every commit is followed by a review, so none is missed while this one runs.
        self._ended = None if known or blocked else {}
        candidates = {entry.flow for entry in known} | {*blocked.values()}
        denied = await self._select_denied(candidates, node_addresses, bridge_addresses, {})
        # An address that has expired or was evicted still has its names for the connections that it had.
        if self.recall_names and (names := await self.recall_names({flow.destination for flow in denied})):
            denied = await self._select_denied(denied, node_addresses, bridge_addresses, names)
        ended = {
            reply: denied[flow]
            for reply, flow in blocked.items()
            if flow in denied and earlier.get(reply, denied[flow]) == denied[flow]
        }
        expiring = {
            reply: owners
            async for reply in iterate_in_slices(blocked.keys() - ended.keys(), _REVIEW_SLICE_S)
            if (owners := self._identify_owners(blocked[reply])) == earlier.get(reply, owners)
            and (reply.protocol == socket.IPPROTO_TCP or self._may_bypass_policies(reply))
        }
        if obsolete := blocked.keys() - ended.keys() - expiring.keys():
            await asyncio.to_thread(flows.unblock_replies, obsolete)
        if stale := [entry for entry in known if entry.flow in denied]:
            if reopened := blocked.keys() & {entry.reply_tuple for entry in stale}:
                await asyncio.to_thread(flows.renew_blocks, reopened)
            cut = await asyncio.to_thread(flows.terminate_flows, stale, node_addresses)
            self._rules.statistics.flows_cut += cut
            self._log.info("%d connections that policy no longer allows were ended", cut)
        self._ended = expiring | ended | {entry.reply_tuple: denied[entry.flow] for entry in stale}
        if time.monotonic() >= self._renew_at:
            self._renew_at = time.monotonic() + _RENEWAL_INTERVAL_S
            replies = iterate_in_slices(ended, _REVIEW_SLICE_S)
            if lasting := [reply async for reply in replies if self._may_bypass_policies(reply)]:
                await asyncio.to_thread(flows.renew_blocks, lasting)

    def _may_bypass_policies(self, reply: FiveTuple) -> bool:
        """Whether another node's conntrack entry could let a former server's packets bypass the policies."""
        model, options = self._rules.model, self._rules.options
        server, client = model.owner(reply.source), model.owner(reply.destination)
        if client is None:
            # A node may have masqueraded any of its pods.
            return model.in_pod_networks(reply.destination) or bool(model.node_of(reply.destination))
        if server is None or server.node == client.node:
            return False
        if reply.protocol == socket.IPPROTO_TCP:
            return True
        # Between fixed ports, datagrams in the other direction may be an allowed flow of their own.
        reverse = PolicyConnection(reply.source, reply.destination, reply.protocol, reply.destination_port)
        return not judge(model, reverse, multicast=options.multicast, closed=options.closed).allowed

    async def _select_denied(
        self,
        candidates: Iterable[flows.Flow],
        node_addresses: Collection[bytes],
        bridge_addresses: Collection[bytes],
        names: Mapping[bytes, tuple[str, ...]],
    ) -> dict[flows.Flow, tuple[str, str]]:
        """Return the denied connections, with the UIDs of their ends."""
        return {
            flow: self._identify_owners(flow)
            async for flow in iterate_in_slices(candidates, _REVIEW_SLICE_S)
            if self._is_link_local_bypass(flow, node_addresses, bridge_addresses)
            or not self._is_allowed(flow, node_addresses, names.get(flow.destination, ()))
        }

    def _identify_owners(self, flow: flows.Flow) -> tuple[str, str]:
        client, server = map(self._rules.model.owner, (flow.source, flow.destination))
        return client.uid if client else "", server.uid if server else ""

    def _is_link_local_bypass(
        self, flow: flows.Flow, node_addresses: Collection[bytes], bridge_addresses: Collection[bytes]
    ) -> bool:
        """Whether the link-local filter forbids a connection.

        Conntrack does not record the interface. Multicast and connections to the node's other addresses may therefore
        be those of its neighbours, such as BGP sessions, and are left alone.
        """
        if not self._rules.planner.link_local.drops(flow.source, flow.destination) or flow.source in node_addresses:
            return False
        if flow.destination in node_addresses:
            return self._rules.planner.link_local.to_node and flow.destination in bridge_addresses
        return not ip_address(flow.destination).is_multicast

    def _is_allowed(self, flow: flows.Flow, node_addresses: Collection[bytes], names: tuple[str, ...]) -> bool:
        """Whether no node is known to deny a connection. Between a node and its pods, only cluster policies apply."""
        model = self._rules.model
        if flow.source in node_addresses:
            return True
        if flow.source in model.orphaned or flow.destination in model.orphaned:
            # Its packets are dropped anyway. The Pod may return, as the mirror of a static pod does.
            return True
        verdict = self._judge_flow(flow, flow.source, names)
        own = verdict.restrict_to(self._rules.node)
        if flow.destination in node_addresses:
            return not own.egress.denied_by_tier
        if not own.allowed:
            return False
        client, server = verdict.egress.pod, verdict.ingress.pod
        knows_egress = client is not None and not (flow.is_redirected or model.name_patterns_of(client))
        if client is not None and knows_egress and not verdict.restrict_to(client.node).allowed:
            return False
        if server is None or server.node == self._rules.node:
            return True
        seen = self._judge_flow(flow, flow.masqueraded_to, names) if flow.masqueraded_to else verdict
        return seen.restrict_to(server.node).allowed

    def _judge_flow(self, flow: flows.Flow, source: bytes, names: tuple[str, ...]) -> Verdict:
        model, options = self._rules.model, self._rules.options
        connection = PolicyConnection(source, flow.destination, flow.protocol, flow.port)
        ends = Ends(model.owner(source), model.owner(flow.destination), names)
        return judge(model, connection, multicast=options.multicast, closed=options.closed, ends=ends)
