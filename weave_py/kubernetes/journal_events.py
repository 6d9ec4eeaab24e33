"""Turns the entries of the router's journal, which include the doctor's findings, into Events on its Node."""

from collections import Counter
from collections.abc import Callable

from weave_py.kube.events import EventRecorder
from weave_py.monitor.changes import has_data_path
from weave_py.monitor.collect import MAX_FINDINGS_PER_CHECK
from weave_py.monitor.wire import truncate_text
from weave_py.runtime.finding import Finding
from weave_py.store.events import StoredEvent


class JournalEvents:
    """`find_nickname` takes a formatted peer name, and also knows peers that have left."""

    def __init__(
        self, events: EventRecorder, find_nickname: Callable[[str], str], list_findings: Callable[[], list[Finding]]
    ) -> None:
        self._events = events
        self._find_nickname = find_nickname
        self._list_findings = list_findings
        self._lost_peers: set[str] = set()
        # By code and key, since a change of a finding's values is no new Event.
        self._recorded: dict[tuple[str, str], Finding] = {}

    def on_entry(self, entry: StoredEvent) -> None:
        """Record the Event for a new entry, if it deserves one."""
        match entry.kind:
            case "link":
                self._on_link(entry)
            case "finding":
                self._compare_findings()

    def _on_link(self, entry: StoredEvent) -> None:
        text = f"{self._find_nickname(entry.peer) or entry.peer}: {entry.text}"
        if not entry.after:
            self._lost_peers.add(entry.peer)
            self._events.record_node_event("LinkDown", text)
        elif entry.peer in self._lost_peers and has_data_path(entry):
            # A link's first start is no Event: a new cluster would write one for each pair of nodes.
            self._lost_peers.remove(entry.peer)
            self._events.record_node_event("LinkUp", text, warning=False)

    def _compare_findings(self) -> None:
        current = {(finding.code, finding.key): finding for finding in self._list_findings()}
        resolved = [finding for key, finding in self._recorded.items() if key not in current]
        self._recorded = {key: current[key] for key in self._recorded if key in current}
        counts = Counter(finding.check for finding in self._recorded.values())
        for key, finding in current.items():
            if key not in self._recorded and counts[finding.check] < MAX_FINDINGS_PER_CHECK:
                self._recorded[key] = finding
                counts[finding.check] += 1
                text = f"{truncate_text(finding.what)}; remedy: {truncate_text(finding.remedy)}"
                self._events.record_node_event(finding.event_reason, text)
        for finding in resolved:
            self._events.record_node_event("ProblemResolved", f"resolved: {truncate_text(finding.what)}", warning=False)
