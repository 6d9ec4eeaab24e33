"""Turns the results of a run into the text of each region of docs/performance.md and README.md. No I/O."""

import textwrap
from collections.abc import Iterator, Mapping, Sequence

from bench.all.parts import PARTS, SUMMARIES, Part
from bench.all.results import Origin, Result
from bench.encryption import LOADS, TITLES
from bench.peers.cases import CASES
from bench.references import OURS
from bench.regions import read_rows
from bench.sleeve import THROUGHPUT
from bench.tables import Table, Value, format_table, format_value
from weave_py import __version__

_LINE_LENGTH = 120
# By measurement: a table with a row for each network, its column, our row, and how the other row's label begins.
_NETWORK_HEADLINES = {
    "TCP throughput, encrypted in user space, Mbit/s": ("tunnels", THROUGHPUT, OURS, "Weave Net"),
}
# By case of `script/bench peers`.
_APPLICATION_HEADLINES = {
    "nginx": "with encryption turned off: CPU time of a request to nginx, 1,000 connections, µs",
}
# The loads of `script/bench encryption`, which has the defaults.
_DEFAULT_HEADLINES = ("stream", "nginx", "nginx-close")
_CNI_ROW = "CNI ADD, ms"


def build_texts(origin: Origin, outcomes: Mapping[str, Result | str], encryption: str) -> dict[str, str]:
    """Return the text of every region. `outcomes` has for each part its result, or the reason why it has none.

    `encryption` is the text of the region that `script/bench encryption` has written.
    """
    results = [outcome for outcome in outcomes.values() if isinstance(outcome, Result)]
    tables = {table.name: table for result in results for table in result.tables}
    texts = {"run": _describe_run(origin, results), "headline": _format_headlines(tables, encryption)}
    summaries = []
    for part in PARTS:
        outcome = outcomes[part.name]
        if part.name in SUMMARIES:
            summaries.append(f"- `{part.command}`: {_summarise(part, outcome)}")
            continue
        for region in part.regions:
            texts[region] = format_table(tables[region]) if isinstance(outcome, Result) else f"Not measured: {outcome}."
        texts[part.regions[0]] = f"```sh\n{part.command}\n```\n\n{texts[part.regions[0]]}"
    return texts | {"summaries": "\n".join(summaries)}


def _summarise(part: Part, outcome: Result | str) -> str:
    if not isinstance(outcome, Result):
        return f"Not measured: {outcome}."
    tables = (table for table in outcome.tables if table.name in part.regions)
    return SUMMARIES[part.name].format({row[0]: [*map(format_value, row)] for table in tables for row in table.rows})


def _describe_run(origin: Origin, results: Sequence[Result]) -> str:
    first, last = min(result.date for result in results), max(result.date for result in results)
    when = f"on {first}" if first == last else f"from {first} to {last}"
    return textwrap.fill(f"Measured {when} for release {__version__}, on {origin.machine}.", _LINE_LENGTH)


def _format_headlines(tables: Mapping[str, Table], encryption: str) -> str:
    missing = {"applications", "cni", *(name for name, *_ in _NETWORK_HEADLINES.values())} - set(tables)
    notes = [f"Not measured: {', '.join(sorted(missing))}."] if missing else []
    header = ("measurement", OURS, "other", "ratio", "compared with")
    return format_table(Table("headline", header, [*_list_defaults(encryption), *_list_headlines(tables)], notes))


def _list_defaults(encryption: str) -> Iterator[Sequence[Value]]:
    header, *rows = read_rows(encryption)
    cells = {row[0]: dict(zip(header, row, strict=True)) for row in rows}
    for title in (LOADS[name][0].title for name in _DEFAULT_HEADLINES):
        columns = (TITLES["esp"], TITLES["wireguard"], "ESP / wireguard")
        figures = (float(cells[title][column].replace(",", "")) for column in columns)
        yield f"{title}, {header[0]}", *figures, TITLES["wireguard"]


def _list_headlines(tables: Mapping[str, Table]) -> Iterator[Sequence[Value]]:
    if applications := tables.get("applications"):
        for case, label in _APPLICATION_HEADLINES.items():
            figures = [applications.get_value(CASES[case].title, column) for column in (2, 3, 4)]
            yield label, *figures, f"{applications.header[3]}, unencrypted"
    for label, (name, title, our_row, prefix) in _NETWORK_HEADLINES.items():
        if table := tables.get(name):
            other_row = next(str(row[0]) for row in table.rows if str(row[0]).startswith(prefix))
            ours, other = (table.get_value(row, table.header.index(title)) for row in (our_row, other_row))
            yield label, ours, other, _divide(ours, other), other_row
    if cni := tables.get("cni"):
        figures = [cni.get_value(_CNI_ROW, column) for column in (1, 2, 3)]
        yield "CNI ADD without the policy controller, ms", *figures, cni.header[2]


def _divide(ours: Value, other: Value) -> Value:
    return ours / other if isinstance(ours, float) and isinstance(other, float) else None
