"""Turns the entries of the router's journal, which include the doctor's findings, into Events on its Node."""

from collections import Counter
from collections.abc import Callable

from weave_py.kube.events import EventRecorder
from weave_py.kubernetes.node_status import strip_quantities
from weave_py.monitor.changes import format_finding, has_data_path
from weave_py.monitor.wire import truncate_text
from weave_py.runtime.finding import DEFAULT_EVENT_REASON, Finding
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
        # The journal replaces a finding when a number in it changes, which is no new Event.
        self._findings: Counter[str] = Counter()

    def on_entry(self, entry: StoredEvent) -> None:
        """Record the Event for a new entry, if it deserves one."""
        match entry.kind:
            case "link":
                self._on_link(entry)
            case "finding":
                self._on_finding(entry)

    def _on_link(self, entry: StoredEvent) -> None:
        text = f"{self._find_nickname(entry.peer) or entry.peer}: {entry.text}"
        if not entry.after:
            self._lost_peers.add(entry.peer)
            self._events.record_node_event("LinkDown", text)
        elif entry.peer in self._lost_peers and has_data_path(entry):
            # A link's first start is no Event: a new cluster would write one for each pair of nodes.
            self._lost_peers.remove(entry.peer)
            self._events.record_node_event("LinkUp", text, warning=False)

    def _on_finding(self, entry: StoredEvent) -> None:
        line = entry.text if entry.after else entry.text.removeprefix("no longer ")
        key, message = strip_quantities(line.partition("; remedy: ")[0]), line.partition(": ")[2]
        self._findings[key] += 1 if entry.after else -1
        if entry.after and self._findings[key] == 1:
            self._events.record_node_event(self._find_reason(line), message)
        elif self._findings[key] <= 0:
            del self._findings[key]
            self._events.record_node_event("ProblemResolved", f"resolved: {message}", warning=False)

    def _find_reason(self, line: str) -> str:
        """The journal stores no codes, so look for the current finding from which it has made this line."""
        for finding in self._list_findings():
            if line == format_finding(finding.check, truncate_text(finding.what), truncate_text(finding.remedy)):
                return finding.event_reason
        return DEFAULT_EVENT_REASON
