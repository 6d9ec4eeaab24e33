"""`script/bench all`: the tables' format, and that the pages show the results of one run and nothing stale."""

import os
import re
import shutil
from pathlib import Path
from types import SimpleNamespace

import pytest

from bench import cni, dns, sleeve
from bench.all import __main__ as program
from bench.all.parts import PARTS, ROUTER, SUMMARIES, Part, list_missing
from bench.all.results import Result
from bench.peers import cases
from bench.references import OURS
from bench.regions import fill_regions, read_regions, read_rows
from bench.tables import Table, Value, format_table, format_value
from bench.tunnels import Tunnel
from weave_py import __version__

NAMES = [part.name for part in PARTS]
PERFORMANCE, README = (page.read_text() for page in program.PAGES)


@pytest.mark.parametrize(
    ("value", "text"),
    [(0.050049, "0.0500"), (9.996, "10.0"), (3045.9, "3,050"), (-0.25, "-0.250"), (0.0, "0"), (4639, "4,639")],
)
def test_measurements_have_three_digits_and_counts_all(value: Value, text: str) -> None:
    assert format_value(value) == text


def test_table_aligns_numbers_to_the_right() -> None:
    table = Table("name", ("load", "ms"), [("UDP", 12.0), ("stream", None)], ["A note."])
    assert (
        format_table(table) == "| load   |   ms |\n| ------ | ---: |\n| UDP    | 12.0 |\n| stream |      |\n\nA note."
    )


def test_region_without_a_text_is_an_error() -> None:
    with pytest.raises(KeyError, match="headline"):
        fill_regions(README, {})


def test_pages_have_a_region_for_each_table() -> None:
    assert list(read_regions(README)) == ["headline"]
    measured = [name for part in PARTS if part.name not in SUMMARIES for name in part.regions]
    assert sorted(read_regions(PERFORMANCE)) == sorted(["run", "clusters", "encryption", "summaries", *measured])


def test_prose_has_no_measured_figure() -> None:
    prose = fill_regions(PERFORMANCE, dict.fromkeys(read_regions(PERFORMANCE), "")).partition("## Measured sep")[0]
    assert re.findall(r"\d+\.\d+|\d+ (?:[mµ]s|[kMG]B|times|\u00d7)", prose) == []


def test_missing_prerequisites_are_named(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    part = Part("name", (), "", "", 0, ("no-such-program",), (ROUTER,))
    monkeypatch.setenv(ROUTER, str(tmp_path))
    *_, install, variable = list_missing(part)
    assert (install, variable.split()[:2]) == ("install no-such-program", ["set", ROUTER])
    monkeypatch.setenv(ROUTER, "/bin/sh")
    assert list(list_missing(part))[-1] == install


def make_tables(ours: float) -> list[Table]:
    """Return the tables that README quotes, made by their benchmarks. The other programs' figures are all 8."""
    figures = {OURS: ours, "Weave Net 2.8": 8.0}
    tunnels = [
        Tunnel(name, None, ("", ""), "", [None], [], {metric: [value] for metric in sleeve._METRICS})  # type: ignore[arg-type, list-item]
        for name, value in figures.items()
    ]
    queries = {(name, 100): {f"{kind} cpu": [value] for kind in dns._KINDS} for name, value in figures.items()}
    calls = {(name, command): [(value, 0.0, 0.0)] for name, value in figures.items() for command in ("ADD", "DEL")}
    cells = [SimpleNamespace(samples=[1000 * value] * 6, faults=[], wire_format="") for value in figures.values()]
    return [
        cases.build_table(dict.fromkeys(cases.CASES, cells)),
        *sleeve.build_tables(tunnels),
        dns.build_table("dns", "", "cpu", queries),
        *cni._build_tables(calls),
    ]


class Machine:
    """Stands in for the benchmarks and the checkout. Every figure of weave_py is `figure`."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch, directory: Path) -> None:
        self.figure, self.commit, self.kernel = 2.0, "0123abcd", "7.3.0"
        self.changes: list[str] = []
        self.faults: dict[str, str] = {}
        self.ran: list[str] = []
        self.pages = [Path(shutil.copy(page, directory)) for page in program.PAGES]
        monkeypatch.delenv(ROUTER, raising=False)
        monkeypatch.setattr(program.platform, "release", lambda: self.kernel)
        replacements = {
            "PAGES": self.pages,
            "_RESULTS": directory / "results",
            "_prepare_environment": lambda: None,
            "require_root": lambda: None,
            "read_product_commit": lambda: self.commit,
            "list_product_changes": lambda: self.changes,
            "list_missing": lambda part: ["install it"] if self.faults.get(part.name) == "missing" else [],
            "run_part": self._run_part,
        }
        for name, replacement in replacements.items():
            monkeypatch.setattr(program, name, replacement)

    def _run_part(self, part: Part, *, quick: bool) -> tuple[Result | str, bool]:
        fault = self.faults.get(part.name)
        if fault == "interrupt":
            raise KeyboardInterrupt
        self.ran.append(part.name)
        if fault == "commit":
            self.commit = "4567cdef"
        quoted = {table.name: table for table in make_tables(self.figure)}
        labels = re.findall(r"{0\[(.*?)\]", SUMMARIES.get(part.name, "")) or ["row"]
        rows = [(label, *[self.figure] * 4) for label in labels]
        tables = [quoted.get(name, Table(name, "abcde", rows)) for name in part.regions]
        tables.append(Table("another-unit", "abcde", [(label, *[7.0] * 4) for label in labels]))
        return "the benchmark failed" if fault == "fail" else Result(tables, "2026-12-27", 1.0), not fault

    def run(self, *arguments: str, **faults: str) -> int:
        self.ran, self.faults = [], faults
        return program.main(arguments)

    def read_regions(self) -> dict[str, str]:
        return read_regions("\n".join(page.read_text() for page in self.pages))

    def has_written(self) -> bool:
        return [page.read_text() for page in self.pages] != [PERFORMANCE, README]


@pytest.fixture
def machine(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Machine:
    return Machine(monkeypatch, tmp_path)


def test_run_rewrites_every_region_of_both_pages(machine: Machine) -> None:
    assert machine.run() == 0
    regions = machine.read_regions()
    assert f"on 2026-12-27 for release {__version__}" in regions.pop("run")
    for name in ("clusters", "encryption"):
        assert regions.pop(name) == read_regions(PERFORMANCE)[name]
    assert [" 2.00 " in line for line in regions.pop("summaries").splitlines()] == [True] * len(SUMMARIES)
    assert [name for name, text in regions.items() if " 2.00 |" not in text] == []
    _, _, *lines = regions["headline"].splitlines()
    defaults, headlines = lines[:3], lines[3:]
    measured = [(row[1], row[3], row[6]) for row in read_rows(read_regions(PERFORMANCE)["encryption"])]
    assert [tuple(row[1:4]) for row in read_rows(regions["headline"])[1:4]] == [measured[row] for row in (1, 3, 7)]
    assert all("Flannel wireguard" in line for line in defaults)
    assert [line for line in headlines if not re.search(r" 2\.00 \| +8\.00 \| 0\.250 \| (Flannel|Weave)", line)] == []
    assert len(headlines) == 3


def test_interrupted_run_resumes(machine: Machine) -> None:
    assert (machine.run(dns="interrupt"), machine.has_written()) == (1, False)
    assert (machine.run(), machine.ran) == (0, NAMES[NAMES.index("dns") :])
    assert " 2.00 |" in machine.read_regions()["pods"]


@pytest.mark.parametrize("changed", ["commit", "kernel"])
def test_results_of_another_origin_are_not_used(machine: Machine, changed: str) -> None:
    machine.run()
    setattr(machine, changed, "other")
    assert (machine.run(), machine.ran) == (0, NAMES)


def test_truncated_result_is_measured_again(machine: Machine, tmp_path: Path) -> None:
    machine.run()
    os.truncate(next(tmp_path.glob("results/start-*")), 10)
    assert (machine.run(), machine.ran) == (0, ["start"])


def test_failed_part_replaces_its_old_figures_and_runs_next_time(machine: Machine) -> None:
    machine.run()
    assert (machine.run("--again", "cni", cni="fail"), machine.ran) == (1, ["cni"])
    regions = machine.read_regions()
    assert regions["cni"].endswith("```\n\nNot measured: the benchmark failed.")
    assert "CNI" not in regions["headline"]
    assert regions["headline"].endswith("Not measured: cni.")
    assert (machine.run(), machine.ran) == (0, ["cni"])


def test_figures_that_miss_a_target_are_published(machine: Machine) -> None:
    assert machine.run(sites="target") == 1
    assert " 2.00 |" in machine.read_regions()["sites"]


def test_missing_prerequisite_is_refused_unless_skipped(machine: Machine, capsys: pytest.CaptureFixture[str]) -> None:
    assert (machine.run(docker="missing"), machine.ran, machine.has_written()) == (1, [], False)
    assert capsys.readouterr().err == "script/bench all: install it; or use --skip docker\n"
    assert machine.run("--skip", "docker", docker="missing") == 0
    assert "docker --rounds 9`: Not measured: the benchmark was skipped.\n" in machine.read_regions()["summaries"]


def test_source_must_be_that_of_the_named_commit(machine: Machine) -> None:
    machine.changes = ["sleeve/link.py"]
    assert (machine.run(), machine.ran) == (1, [])
    machine.changes = []
    assert (machine.run(sleeve="commit"), machine.ran, machine.has_written()) == (1, ["peers", "sleeve"], False)


def test_quick_run_writes_and_saves_nothing(machine: Machine) -> None:
    assert (machine.run("--quick"), machine.ran, machine.has_written()) == (0, NAMES, False)
    assert (machine.run(), machine.ran) == (0, NAMES)


@pytest.mark.release
@pytest.mark.root
@pytest.mark.parametrize("arguments", ["--nodes 30", "--no-such-flag"])
def test_part_runs_in_its_own_namespaces(arguments: str) -> None:
    part = next(part for part in PARTS if part.name == "scale")._replace(quick=arguments)
    outcome, met_targets = program.run_part(part, quick=True)
    if arguments == "--no-such-flag":
        assert (outcome, met_targets) == ("the benchmark failed", False)
    else:
        assert isinstance(outcome, Result)
        assert (outcome.tables[0].get_value("an idle minute", 1), met_targets) == (pytest.approx(60), True)
