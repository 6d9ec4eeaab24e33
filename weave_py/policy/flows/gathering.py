"""Gathers the histories of all nodes, page by page, and merges them. Sans-IO.

Both nodes of a flow between two pods record it, because the source's node alone sees a client that is masqueraded
later, and the destination's node alone knows the verdict. The flow counts once: provisional records are used only if no
final one exists.

Records with equal endpoints, address family, protocol, port, verdict and finality are added up. A provisional record
remains if the destination's node does not answer, or has seen a masquerading node as the client. The record of a packet
that the source's node has dropped is final. Only that node knows DNS names, so its record supplies them, with its
rules.

A node that exceeds a limit (100 pages, 40,000 records, 15 busy answers) or sends an invalid page is reported as
incomplete, and its earlier pages are kept.
Source: docs/protocol/flows.md.
"""

from collections.abc import Iterable, Mapping
from dataclasses import asdict, dataclass, replace
from typing import Any, NamedTuple

from weave_py.policy.flows import wire
from weave_py.policy.flows.records import MAX_RECORDS, FlowKey, FlowRecord

MAX_MERGED_RECORDS = 100_000
_MAX_PAGES, _MAX_BUSY_ANSWERS = 100, 15
_MAX_SERIAL = 2**63


class FlowQuery(NamedTuple):
    """Asks for the page beyond the serial `after`: flows of the last `seconds`, of one namespace if that is given.

    A node that is not done in time answers `busy`. The same query, with the same random `nonce`, then fetches the page.
    """

    seconds: float
    namespace: str = ""
    after: int = 0
    nonce: int = 0

    @classmethod
    def parse(cls, arguments: Mapping[str, Any]) -> FlowQuery:
        """Raises FormatError."""
        numbers = (wire.read_number(arguments.get(name, 0), _MAX_SERIAL) for name in ("after", "nonce"))
        return cls(
            wire.read_seconds(arguments.get("seconds")), wire.read_text(arguments.get("namespace", "")), *numbers
        )


@dataclass(slots=True)
class NodeReport:
    """How complete a node's flows are. `Coverage` explains the times and losses."""

    node: str
    problem: str = ""  # why some or all flows are missing
    since: float = 0.0
    allowed_lost: bool = False
    denied_lost: bool = False
    # False if the period includes history that lacks the flows that conntrack does not track.
    counts_untracked: bool = True

    @property
    def lacks_allowed_flows(self) -> bool:
        return bool(self.problem) or self.allowed_lost or not self.counts_untracked


class ClusterFlows:
    """The merged records of all nodes, with a report for each node."""

    def __init__(self) -> None:
        self.reports: list[NodeReport] = []
        self._records: dict[FlowKey, FlowRecord] = {}

    def add_record(self, record: FlowRecord) -> bool:
        """Returns False if there is no room."""
        if (known := self._records.get(record.key)) is not None:
            known.absorb(record)
        elif len(self._records) < MAX_MERGED_RECORDS:
            self._records[record.key] = record
        else:
            return False
        return True

    def report_absent_nodes(self, names: Iterable[str], problem: str) -> None:
        """Record a problem for each of these nodes that has no report yet."""
        reported = {report.node for report in self.reports}
        self.reports += [NodeReport(name, problem) for name in names if name not in reported]

    def list_records(self) -> list[FlowRecord]:
        """Return each flow once for each verdict, sorted by its endpoints."""
        records = []
        for key, record in self._records.items():
            if key.provisional:
                final = key._replace(provisional=False)
                if final in self._records or final._replace(denied=not key.denied) in self._records:
                    continue
            at_source = None if key.provisional else self._records.get(key._replace(provisional=True))
            records.append(_adopt_names(record, at_source) if at_source and at_source.dns_names else record)
        return sorted(records, key=lambda record: _sort_key(record.key))

    def encode(self) -> dict[str, Any]:
        reports = sorted(self.reports, key=lambda report: report.node)
        return {"nodes": [asdict(report) for report in reports], **wire.encode_table(self.list_records())}


def _adopt_names(final: FlowRecord, at_source: FlowRecord) -> FlowRecord:
    """Merge the source's record into the final one.

    Only the source's node knows the destination's DNS names, so only its evaluation covers rules by name.
    """
    rule, last = at_source.rule or final.rule, max(at_source.last, final.last)
    return replace(final, dns_names=at_source.dns_names, rule=rule, audit_rule=at_source.audit_rule, last=last)


def _sort_key(key: FlowKey) -> tuple[object, ...]:
    return not key.source.namespace, key.source, not key.destination.namespace, key[1:]


def decode_cluster_flows(document: Any) -> tuple[list[FlowRecord], list[NodeReport]]:
    """Decode the result of `ClusterFlows.encode`. Raises FormatError."""
    return wire.decode_table(document, MAX_MERGED_RECORDS), [NodeReport(**report) for report in document["nodes"]]


class NodePages:
    """Reads one node's pages into `flows`. Send `query` and pass the answer to `add_page`, until `query` is None."""

    def __init__(self, flows: ClusterFlows, node: str, query: FlowQuery) -> None:
        self.query: FlowQuery | None = query
        self._flows = flows
        self._report = NodeReport(node)
        self._run: int | None = None
        self._pages = self._records = self._busy_answers = 0
        flows.reports.append(self._report)

    def fail(self, problem: str) -> None:
        self._report.problem, self.query = problem, None

    def add_page(self, answer: Any, skew: float = 0.0) -> None:
        """Merge a node's answer. `skew` is the seconds by which that node's clock is ahead."""
        try:
            if not isinstance(answer, dict):
                raise wire.FormatError("expected an object")
            if "error" in answer:
                self.fail(wire.read_text(answer["error"]))
            elif "busy" in answer:
                self._busy_answers += 1
                if self._busy_answers == _MAX_BUSY_ANSWERS:
                    self.fail("it is too busy to answer")
            else:
                self._merge_page(answer, skew)
        except wire.FormatError as error:
            self.fail(f"its answer is invalid: {error}")

    def _merge_page(self, page: Mapping[str, Any], skew: float) -> None:
        assert self.query is not None
        report, records = self._report, wire.decode_table(page)
        run, after = (wire.read_number(page.get(field), _MAX_SERIAL) for field in ("run", "next"))
        if self._run not in (None, run):
            self.fail("weave-npc restarted while it answered")
            return
        report.node, report.since = wire.read_text(page.get("node")), wire.read_seconds(page.get("since")) - skew
        report.allowed_lost, report.denied_lost = bool(page.get("allowed_lost")), bool(page.get("denied_lost"))
        report.counts_untracked = bool(page.get("counts_untracked"))
        self._run, self._pages, self._records = run, self._pages + 1, self._records + len(records)
        self.query = self.query._replace(after=after) if after else None
        for record in records:
            record.first, record.last = (wire.shift_time(at, -skew) for at in (record.first, record.last))
            if not self._flows.add_record(record):
                self.fail(f"the cluster has more than {MAX_MERGED_RECORDS} flows: select a namespace or a shorter time")
        # A history can change while it is read, so the limit has a margin.
        if self.query is not None and (self._pages >= _MAX_PAGES or self._records > 2 * MAX_RECORDS):
            self.fail("its answer is too long: select a namespace or a shorter time")
