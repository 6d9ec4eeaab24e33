"""Turns the results of a run into the text of each region of docs/performance.md and README.md. No I/O."""

import textwrap
from collections.abc import Iterator, Mapping, Sequence

from bench.all.parts import PARTS
from bench.all.results import Origin, Result
from bench.references import OURS
from bench.sleeve import ECHO, PACKET_RATE, THROUGHPUT
from bench.tables import Table, Value, format_table

_LINE_LENGTH = 120
# The row of the table "pods" that has the chart's defaults.
_DEFAULTS_ROW = "weave_py, VXLAN"
# A column of that table and the row that it is compared with, by measurement.
_POD_HEADLINES = {
    "CPU time of a request and its response between pods, µs": ("request/response", "Flannel vxlan"),
    "the same, where Flannel needs no encapsulation, µs": ("request/response", "Flannel host-gw"),
    "CPU time of a new connection between pods, µs": ("new connections", "Flannel vxlan"),
    "a new connection, against unencapsulated Flannel, µs": ("new connections", "Flannel host-gw"),
}
# A table whose columns begin with weave_py, another program and their ratio, and its row, by measurement.
_PROGRAM_HEADLINES = {
    "TCP throughput, encrypted in user space, Mbit/s": ("sleeve", THROUGHPUT),
    "64-byte packets per ms, encrypted in user space": ("sleeve", PACKET_RATE),
    "round trip, encrypted in user space, µs": ("sleeve", ECHO),
    "CNI ADD, ms": ("cni", "CNI ADD, ms"),
    "CPU time of a DNS query, µs": ("dns", "A, 100 names"),
}


def build_texts(origin: Origin, outcomes: Mapping[str, Result | str]) -> dict[str, str]:
    """Return the text of every region. `outcomes` has for each part its result, or the reason why it has none."""
    results = [outcome for outcome in outcomes.values() if isinstance(outcome, Result)]
    tables = {table.name: table for result in results for table in result.tables}
    texts = {"run": _describe_run(origin, results), "headline": _format_headlines(tables)}
    for part in PARTS:
        outcome = outcomes[part.name]
        for region in part.regions:
            texts[region] = format_table(tables[region]) if isinstance(outcome, Result) else f"Not measured: {outcome}."
        texts[part.regions[0]] = f"```sh\n{part.command}\n```\n\n{texts[part.regions[0]]}"
    return texts


def _describe_run(origin: Origin, results: Sequence[Result]) -> str:
    first, last = min(result.date for result in results), max(result.date for result in results)
    when = f"on {first}" if first == last else f"from {first} to {last}"
    return textwrap.fill(f"Measured {when} at commit {origin.commit}, on {origin.machine}.", _LINE_LENGTH)


def _format_headlines(tables: Mapping[str, Table]) -> str:
    missing = {"pods", *(name for name, _ in _PROGRAM_HEADLINES.values())} - set(tables)
    notes = [f"Not measured: {', '.join(sorted(missing))}."] if missing else []
    header = ("measurement", OURS, "other", "ratio", "compared with")
    return format_table(Table("headline", header, list(_list_headlines(tables)), notes))


def _list_headlines(tables: Mapping[str, Table]) -> Iterator[Sequence[Value]]:
    if pods := tables.get("pods"):
        for label, (title, other_row) in _POD_HEADLINES.items():
            ours, other = (pods.get_value(row, pods.header.index(title)) for row in (_DEFAULTS_ROW, other_row))
            yield label, ours, other, _divide(ours, other), other_row
    for label, (name, row) in _PROGRAM_HEADLINES.items():
        if table := tables.get(name):
            yield label, *(table.get_value(row, column) for column in (1, 2, 3)), table.header[2]


def _divide(ours: Value, other: Value) -> Value:
    return ours / other if isinstance(ours, float) and isinstance(other, float) else None
