"""The table `inet weave_npc_names`, which passes the DNS responses of trusted servers to the learner's queue.

It exists only while a pod of this node has a rule with names. It is a table of its own, since it may contain an xtables
target.
"""

import errno
from collections.abc import Collection

from linux.nft import expressions as nf
from linux.nft.audit import Difference, Kind, Repair
from linux.nft.elements import SetMember
from linux.nft.own_tables import POLICY_NAMES
from linux.nft.ruleset import Description, Hook, Transaction
from linux.nft.wire import NftError, NftSession
from weave_py.policy.names.sets import ADDRESS_KEYS
from weave_py.policy.names.watchdog import add_watchdog_objects, match_expired_watchdog

TABLE = POLICY_NAMES.name
QUEUE = 6783
NODE_LOCAL_DNS = "169.254.20.10"
_COMMENT = "holds DNS responses until their addresses are allowed; written by weave-npc"
# The chain runs after source NAT, where a response has the Service's address again.
_PRIORITY = 300
_DNS_PORT = 53
_RCODE_OFFSET, _RCODE_MASK = 3, 0x0F
_RESPONSES, _SELECT, _TRUST, _HOLD = "responses", "select", "trust", "hold"
_FAMILIES = {
    4: ("pods4", nf.PacketField.DESTINATION4, "servers4", nf.PacketField.SOURCE4),
    16: ("pods6", nf.PacketField.DESTINATION6, "servers6", nf.PacketField.SOURCE6),
}


class QueueTable:
    """The table that queues DNS responses for the learner.

    The methods block for about a millisecond, and raise NftError.
    """

    def __init__(self) -> None:
        self.channel = NftSession()
        self._queue_packet = nf.queue(QUEUE)

    def close(self) -> None:
        self.channel.close()

    def write(self, pods: Collection[bytes], servers: Collection[bytes]) -> None:
        """Hold the responses from these servers to these pods. A table that does so already is not changed."""
        description = self._describe_table(pods, servers)
        if not (differences := POLICY_NAMES.compare(description, self.channel)):
            return
        # The flow cache evicts a pod's flows when it sees the pod's element, and a new server concerns all pods.
        pod_sets = [pod_set for pod_set, *_ in _FAMILIES.values()]
        if any(one.name not in pod_sets for one in differences):
            differences += [Difference(Kind.SET, name, Repair.REFILL) for name in pod_sets]
        try:
            POLICY_NAMES.repair(description, differences, self.channel)
        except NftError as error:
            if (error.errno, error.name) != (errno.ENOENT, _HOLD) or self._queue_packet == nf.xt_queue(QUEUE):
                raise
            # The kernel lacks nft_queue.
            self._queue_packet = nf.xt_queue(QUEUE)
            self.write(pods, servers)

    def _describe_table(self, pods: Collection[bytes], servers: Collection[bytes]) -> Description:
        change = POLICY_NAMES.describe(_COMMENT)
        change.add_chain(_RESPONSES, Hook.POSTROUTING, _PRIORITY)
        for chain in (_SELECT, _TRUST, _HOLD):
            change.add_chain(chain)
        add_watchdog_objects(change)
        for protocol in nf.TransportProtocol.UDP, nf.TransportProtocol.TCP:
            change.add_rule(_RESPONSES, nf.source_port(protocol, _DNS_PORT), nf.jump(_SELECT))
        for size, (pod_set, destination, server_set, source) in _FAMILIES.items():
            for name, addresses in (pod_set, pods), (server_set, servers):
                change.add_set(name, ADDRESS_KEYS[size])
                change.add_members(name, ADDRESS_KEYS[size], (SetMember(key) for key in addresses if len(key) == size))
            is_selected = nf.in_set([destination], pod_set) + nf.in_set([source], server_set)
            change.add_rule(_SELECT, is_selected, nf.jump(_TRUST))
        self._add_trust_rules(change)
        self._add_hold_rules(change)
        return change

    def _add_trust_rules(self, change: Transaction) -> None:
        """Add the rules that recognise trusted servers.

        NodeLocal DNS exempts its packets from conntrack. Where it does not run, anybody may have its address.
        """
        change.add_rule(_TRUST, nf.ip_source(NODE_LOCAL_DNS), nf.from_this_host(negate=True), nf.accept())
        change.add_rule(_TRUST, nf.ct_is_reply(), nf.jump(_HOLD))
        change.add_rule(_TRUST, nf.ct_state(nf.ConntrackState.UNTRACKED), nf.from_this_host(), nf.jump(_HOLD))

    def _add_hold_rules(self, change: Transaction) -> None:
        # The flow cache tags packets by their priority. It learns nothing from these, so later responses come here too.
        change.add_rule(_HOLD, nf.set_priority(0), comment="no flow cache")
        change.add_rule(_HOLD, match_expired_watchdog(), nf.accept(), comment="the learner does not run")
        is_successful = nf.udp_payload_bits(_RCODE_OFFSET, _RCODE_MASK, 0)
        change.add_rule(_HOLD, is_successful, self._queue_packet, comment="errors, as for the search list, never wait")
        change.add_rule(_HOLD, nf.protocol(nf.TransportProtocol.TCP), self._queue_packet)
