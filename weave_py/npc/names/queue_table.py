"""The table `inet weave_npc_names`, which passes the DNS responses of trusted servers to the learner's queue.

It exists only while a pod of this node has a rule with names. It is a table of its own, since it may contain an xtables
target. Its base chains are never replaced without need, because removing one drops the responses that wait.
"""

import errno
from collections.abc import Collection

from linux.nft import audit
from linux.nft import expressions as nf
from linux.nft.elements import SetMember
from linux.nft.readback import list_tables
from linux.nft.ruleset import Hook, Transaction
from linux.nft.wire import NftError, NftSession
from weave_py.npc.names.lease import RENEWALS_CHAIN, add_lease_objects, match_expired_lease
from weave_py.npc.names.sets import ADDRESS_KEYS

TABLE = "weave_npc_names"
QUEUE = 6783
NODE_LOCAL_DNS = "169.254.20.10"
_COMMENT = "holds DNS responses until their addresses are allowed; written by weave-npc"
# After source NAT, where a response has the Service's address again.
_PRIORITY = 300
_DNS_PORT = 53
_RCODE_OFFSET, _RCODE_MASK = 3, 0x0F
_RESPONSES, _SELECT, _TRUST, _HOLD = "responses", "select", "trust", "hold"
_FAMILIES = {
    4: ("pods4", nf.PacketField.DESTINATION4, "servers4", nf.PacketField.SOURCE4),
    16: ("pods6", nf.PacketField.DESTINATION6, "servers6", nf.PacketField.SOURCE6),
}


class QueueTable:
    """The methods block for about a millisecond, and raise NftError."""

    def __init__(self) -> None:
        self._channel = NftSession()
        self._queue_packet = nf.queue(QUEUE)
        self._written: tuple[Collection[bytes], Collection[bytes], audit.TableContents] | None = None

    def close(self) -> None:
        self._channel.close()

    def exists(self) -> bool:
        return TABLE in list_tables(channel=self._channel)

    def write(self, pods: Collection[bytes], servers: Collection[bytes]) -> None:
        """Hold the responses from these servers to these pods. A table that does so already is not changed."""
        if self._written == (pods, servers, self._read_table()):
            return
        try:
            self._commit_table(pods, servers, replace=False)
        except NftError:
            self._commit_table(pods, servers, replace=True)
        if self._read_table().chains.keys() != {_RESPONSES, _SELECT, _TRUST, _HOLD, RENEWALS_CHAIN}:
            # Another program has added a chain.
            self._commit_table(pods, servers, replace=True)
        self._written = (pods, servers, self._read_table())

    def remove(self) -> None:
        if self.exists():
            transaction = Transaction(TABLE)
            transaction.delete_table()
            self._channel.commit(transaction.messages)

    def _read_table(self) -> audit.TableContents:
        return audit.read_table(self._channel, TABLE)

    def _commit_table(self, pods: Collection[bytes], servers: Collection[bytes], *, replace: bool) -> None:
        try:
            self._channel.commit(self._build_table(pods, servers, replace=replace).messages)
        except NftError as error:
            if (error.errno, error.name) != (errno.ENOENT, _HOLD) or self._queue_packet == nf.xt_queue(QUEUE):
                raise
            # The kernel lacks nft_queue.
            self._queue_packet = nf.xt_queue(QUEUE)
            self._commit_table(pods, servers, replace=replace)

    def _build_table(self, pods: Collection[bytes], servers: Collection[bytes], *, replace: bool) -> Transaction:
        change = Transaction(TABLE)
        change.replace_table(_COMMENT) if replace else change.ensure_table(_COMMENT)
        change.add_chain(_RESPONSES, Hook.POSTROUTING, _PRIORITY)
        for chain in (_SELECT, _TRUST, _HOLD):
            change.add_chain(chain)
        change.flush_table()
        add_lease_objects(change)
        for protocol in nf.TransportProtocol.UDP, nf.TransportProtocol.TCP:
            change.add_rule(_RESPONSES, nf.source_port(protocol, _DNS_PORT), nf.jump(_SELECT))
        for size, (pod_set, destination, server_set, source) in _FAMILIES.items():
            for name, addresses in (pod_set, pods), (server_set, servers):
                change.add_set(name, ADDRESS_KEYS[size])
                change.flush_set(name)
                change.add_members(name, ADDRESS_KEYS[size], (SetMember(key) for key in addresses if len(key) == size))
            is_selected = nf.in_set([destination], pod_set) + nf.in_set([source], server_set)
            change.add_rule(_SELECT, is_selected, nf.jump(_TRUST))
        self._add_trust_rules(change)
        self._add_hold_rules(change)
        return change

    def _add_trust_rules(self, change: Transaction) -> None:
        """NodeLocal DNS exempts its packets from conntrack. Where it does not run, anybody may have its address."""
        change.add_rule(_TRUST, nf.ip_source(NODE_LOCAL_DNS), nf.from_this_host(negate=True), nf.accept())
        change.add_rule(_TRUST, nf.ct_is_reply(), nf.jump(_HOLD))
        change.add_rule(_TRUST, nf.ct_state(nf.ConntrackState.UNTRACKED), nf.from_this_host(), nf.jump(_HOLD))

    def _add_hold_rules(self, change: Transaction) -> None:
        # The flow cache tags packets by their priority. It learns nothing from these, so later responses come here too.
        change.add_rule(_HOLD, nf.set_priority(0), comment="no flow cache")
        change.add_rule(_HOLD, match_expired_lease(), nf.accept(), comment="the learner does not run")
        is_successful = nf.udp_payload_bits(_RCODE_OFFSET, _RCODE_MASK, 0)
        change.add_rule(_HOLD, is_successful, self._queue_packet, comment="errors, as for the search list, never wait")
        change.add_rule(_HOLD, nf.protocol(nf.TransportProtocol.TCP), self._queue_packet)
