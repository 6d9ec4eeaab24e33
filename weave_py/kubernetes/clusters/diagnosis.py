"""Derives the state of each cluster, with the reason and the remedy of each fault, from the roster and the router.

Sans-IO.
"""

from collections.abc import Callable, Iterable, Mapping
from dataclasses import replace

from weave_py.kubernetes.clusters.admission import find_refusal, find_unaccepted
from weave_py.kubernetes.clusters.aliases import is_within
from weave_py.kubernetes.clusters.fields import Network
from weave_py.kubernetes.clusters.keys import derive_peer_name
from weave_py.kubernetes.clusters.links import NOT_A_MEMBER, Notice
from weave_py.kubernetes.clusters.member import MemberView
from weave_py.kubernetes.clusters.members import Roster
from weave_py.kubernetes.clusters.members_channel import MembersChannel
from weave_py.kubernetes.clusters.names import JOIN_IN_REVERSE, SIGNAL_PORT
from weave_py.kubernetes.clusters.records import Record
from weave_py.kubernetes.clusters.removals import CLOSED, MAX_CLUSTERS
from weave_py.kubernetes.clusters.state import ClusterStatus, Exports, GatewayProblem, State
from weave_py.router.links.problems.failures import classify_failure

# A member counts as faulty after this time without a route, which is longer than a failover takes.
_UNREACHABLE_GRACE_S = 12.0
_WRONG_SECRET = "refuses the secret"
_FAULTS_BY_CODE = {"password-mismatch": _WRONG_SECRET, "connection-refused": "refuses connections"}
_REJOIN = "get a new token with 'kubectl weave cluster invite' in a member, and join again"
_END_COPY = "run 'kubectl weave cluster leave' in the copy, or 'kubectl weave cluster adopt' if the original is gone"


class Diagnosis:
    """Finds the state and the problem of each cluster.

    It keeps since when clusters are unreachable, and the last fault of each address. `is_delivering` returns for a
    member's key whether the packets of pods pass to it and back.
    """

    def __init__(self, channel: MembersChannel, is_delivering: Callable[[bytes], bool]) -> None:
        self._is_delivering = is_delivering
        self._channel = channel
        self._roster, self._router, self._has_notice = channel.roster, channel.router, channel.links.has_notice
        self._unreachable_since: dict[bytes, float] = {}
        self._faults: dict[str, str] = {}
        # The cluster's actual ranges. A kept or restored Secret may have others.
        self.pod_ranges: tuple[Network, ...] = ()
        self.get_values_problem: Callable[[], GatewayProblem | None] = lambda: None
        self.find_cut_off: Callable[[bytes], str] = lambda key: ""

    def list_clusters(self, lookup_errors: Mapping[str, str], exports: Mapping[str, Exports]) -> list[ClusterStatus]:
        """This cluster, then the others by name. `lookup_errors` are by address, and `exports` by name."""
        self._update_faults(lookup_errors)
        view, roster = self._channel.build_view(), self._roster
        aliases = {member.key: member.aliases for member in (view.local, *view.others) if member is not None}
        # A cluster that is no member routes to nobody, so it lists nobody.
        others = sorted(roster.list_present(), key=lambda record: record.name) if view.local else []
        clusters = []
        for record in (roster.own, *others):
            is_member = record.key in aliases
            state, problem = (
                self._judge_own(is_member) if record is roster.own else self._judge_other(record, is_member)
            )
            if record is roster.own:
                problem = self.get_values_problem() or problem or self._explain_ranges() or _explain_limit(roster)
            elif record.key in roster.oversized:
                remedy = f"run 'kubectl weave cluster remove {record.name}'"
                problem = GatewayProblem("limit", f"the record of {record.name} is too large, and is ignored", remedy)
            counts = exports.get(record.name, Exports()) if is_member else Exports()
            clusters.append(ClusterStatus(record.name, state, aliases.get(record.key, ()), counts, problem))
        return clusters

    def build_view(self) -> MemberView:
        """The channel's view, with the results of the probes."""
        view, records = self._channel.build_view(), self._roster.records
        keys = {one.gateway: one.key for one in view.others if one.is_reachable}
        failing = (peer for peer, key in keys.items() if self.find_cut_off(key) or not self._is_connected(records[key]))
        return replace(view, undelivered=frozenset(failing))

    def is_isolated(self) -> bool:
        """Whether there are other members or an inviter, and this gateway reaches none."""
        # The standby would be refused, too, and a copy needs time to learn what it is.
        if self._roster.is_copy or any(map(self._has_notice, (Notice.DUPLICATE, Notice.UNKNOWN_KEY, Notice.FULL))):
            return False
        if others := self._channel.build_view().others:
            return all(member.key in self._unreachable_since for member in others)
        return bool(self._channel.list_addresses()) and not self._router.connections

    def _is_connected(self, record: Record) -> bool:
        """Return whether packets reach a member."""
        return self._channel.is_reachable(record) and self._is_delivering(record.key)

    def _update_faults(self, lookup_errors: Mapping[str, str]) -> None:
        maker, now = self._router.connection_maker, self._router.now()
        errors = {given: error for ip, error in maker.list_errors().items() for given in maker.find_direct_peers(ip)}
        self._faults = {address: _describe_fault(error) for address, error in errors.items()}
        self._faults |= dict.fromkeys(lookup_errors, "cannot be resolved")
        unreachable = (record.key for record in self._roster.members if not self._is_connected(record))
        self._unreachable_since = {key: self._unreachable_since.get(key, now) for key in unreachable}

    def _judge_own(self, is_member: bool) -> tuple[State, GatewayProblem | None]:
        roster, inviter = self._roster, self._roster.settings.inviter
        if roster.settings.is_leaving:
            return State.LEFT, self._explain_departure()
        if roster.remover is not None:
            cause = "was restored from before it left" if roster.own.has_left else "was removed from"
            if not roster.own.has_left and roster.own.key not in roster.remover.removed:
                cause = "was unknown to a member that ran 'remove' or 'revoke', and so was dropped from"
            return State.REMOVED, GatewayProblem("removed", f"this cluster {cause} the mesh", _REJOIN)
        if roster.is_copy:
            reason = f"this cluster is refused as a copy of {roster.own.name}, such as a restored backup"
            return State.REFUSED, GatewayProblem("copy", reason, _END_COPY)
        problem = self._explain_faults(inviter, roster.settings.inviter_addresses) if roster.is_joining else None
        if is_member:
            return State.MEMBER, problem or self._explain_copy(roster.own)
        if refusal := find_refusal(roster.own, roster.members):
            return State.REFUSED, refusal
        if not inviter:
            return State.WAITING, None
        if not self._has_notice(Notice.FULL):
            return State.JOINING, problem
        reason = f"{inviter} has not admitted this cluster, although the token is right"
        remedy = f"check 'kubectl weave cluster status' there; a mesh has at most {MAX_CLUSTERS} clusters"
        return State.REFUSED, GatewayProblem("not-admitted", reason, remedy)

    def _explain_ranges(self) -> GatewayProblem | None:
        """Explain pod ranges that differ from the stored ones.

        The aliases were chosen for the stored ranges, and the others' policies rely on them, so they stay.
        """
        settings = self._roster.settings
        if settings.is_leaving or all(is_within(pods, settings.pods) for pods in self.pod_ranges):
            return None
        old, new = (",".join(map(str, ranges)) for ranges in (settings.pods, self.pod_ranges))
        reason = f"this cluster has the pod range {new}, but its Secret was made for {old}"
        return GatewayProblem("pod-range", reason, "run 'kubectl weave cluster leave', and then join or invite again")

    def _explain_copy(self, record: Record) -> GatewayProblem | None:
        problem = GatewayProblem("copied", f"a copy of {record.name} has its key, and is refused", _END_COPY)
        return problem if self._has_notice(Notice.COPY, derive_peer_name(record.key)) else None

    def _explain_departure(self) -> GatewayProblem | None:
        """Explain a departure that is not complete.

        One cluster that has received the last record is enough, since it relays that to all others.
        """
        own, present = self._roster.own, self._roster.list_present()
        is_excluded = self._roster.remover is not None or self._roster.is_copy or self._has_notice(Notice.DUPLICATE)
        # A cluster that has never known this one does not list it either.
        unaware = {other.key for other in present if own.key not in other.known}
        if is_excluded or len(unaware) == len(present) or unaware & self._roster.known_by:
            return None
        remedy = f"run 'kubectl weave cluster remove {own.name}' in one of them"
        return GatewayProblem("unreachable", "no other cluster could be notified that this one leaves", remedy)

    def _judge_other(self, record: Record, is_member: bool) -> tuple[State, GatewayProblem | None]:
        name = record.name
        if not is_member:
            own, members = self._roster.own, self._roster.members
            refusal = find_unaccepted(own, record) if record in members else find_refusal(record, members)
            return State.JOINING if refusal is None else State.REFUSED, refusal
        if record.key not in self._unreachable_since and (end := self.find_cut_off(record.key)):
            reason = f"no DNS pods on other nodes answer the gateway of {end}, so the link may serve only its node"
            remedy = f"run 'kubectl weave doctor' in {end}; policies must allow UDP 53 from its gateways to those pods"
            return State.UNREACHABLE, GatewayProblem("no-delivery", reason, remedy)
        if problem := self._explain_copy(record):
            return State.UNREACHABLE if record.key in self._unreachable_since else State.CONNECTED, problem
        if (since := self._unreachable_since.get(record.key)) is None:
            if {pods.version for pods in record.plan.pods} & {pods.version for pods in self._roster.own.plan.pods}:
                return State.CONNECTED, None
            reason = f"the pods of {name} have no address family in common with those of this cluster"
            remedy = "make one of them dual-stack, and join it again"
            return State.CONNECTED, GatewayProblem("no-common-family", reason, remedy)
        if self._router.now() - since < _UNREACHABLE_GRACE_S:
            return State.UNREACHABLE, None
        if self._channel.is_reachable(record):
            reason = f"the gateway of {name} answers, but packets between the clusters' pods do not arrive"
            remedy = f"run 'kubectl weave doctor' in both; policies must allow UDP {SIGNAL_PORT} to the gateways' pods"
            return State.UNREACHABLE, GatewayProblem("no-delivery", reason, remedy)
        if problem := self._explain_faults(name, record.addresses):
            return State.UNREACHABLE, problem
        remedy = (
            "check 'kubectl weave cluster status' there; if it reaches no member, join it with a new token; "
            f"if it is gone, run 'kubectl weave cluster remove {name}'"
        )
        reason = f"no gateway of {name} is connected to the mesh"
        return State.UNREACHABLE, GatewayProblem("unreachable", reason, remedy)

    def _explain_faults(self, name: str, addresses: Iterable[str]) -> GatewayProblem | None:
        """Why none of a cluster's addresses works; None while one may still do."""
        faults = {address: self._faults.get(address) for address in addresses}
        refusing = [address for address, fault in faults.items() if fault == _WRONG_SECRET]
        if refusing or (faults and self._has_notice(Notice.UNKNOWN_KEY)):
            cause, remedy = "refuses the token, which is wrong, expired, used up or revoked", _REJOIN
            if not self._roster.is_joining:
                cause = "does not know this cluster: a 'remove' or 'revoke' has dropped it, or a backup was restored"
                remedy += f"; if {name} has only missed that this cluster has joined, run 'join' there instead"
            return GatewayProblem("wrong-token", f"{name} at {next(iter(refusing or faults))} {cause}", remedy)
        if self._has_notice(Notice.DUPLICATE):
            return GatewayProblem("copy", f"{name} reaches another gateway with this cluster's key", _END_COPY)
        if not faults or not all(faults.values()):
            return None
        reason = f"{name} cannot be reached ({', '.join(f'{address} {fault}' for address, fault in faults.items())})"
        remedy = (
            "open that port for TCP and UDP and check its gateway pods, "
            f"or join with the token of 'kubectl weave cluster invite --address HOST:PORT' in {name}; "
            "if its Service was recreated with another port, join with any new token; "
            "if it has left or was removed, join with a token of another member"
        )
        if self._roster.own.removed:
            remedy += f" that is listed here; if none remains, {JOIN_IN_REVERSE}"
        return GatewayProblem("closed-port", reason, remedy)


def _explain_limit(roster: Roster) -> GatewayProblem | None:
    if not roster.is_member or not (roster.is_closed or roster.is_out_of_room):
        return None
    reason = "the records of departed clusters leave no room for a new one"
    return CLOSED if roster.is_closed else GatewayProblem("limit", reason, "run 'kubectl weave cluster revoke'")


def _describe_fault(error: str) -> str:
    """Return constant words for a router's error, whose text has changing port numbers."""
    if error == NOT_A_MEMBER:
        return "is the gateway of an unknown cluster"
    problem, _, while_dialling = classify_failure(error)
    if problem is None:
        return "is this cluster's own gateway"
    return _FAULTS_BY_CODE.get(problem.code, "does not answer" if while_dialling else "is not a gateway's port")
