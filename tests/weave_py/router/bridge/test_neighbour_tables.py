"""The neighbour tables' sizes. Their sysctls belong to the whole machine, so files stand in for them."""

import logging

import pytest

from linux import sysctl
from weave_py.router.bridge.neighbour_tables import enlarge_neighbour_tables
from weave_py.router.bridge.problems.neighbours import find_full_tables
from weave_py.shared.runtime.check import CheckedHost


@pytest.mark.parametrize(
    ("before", "after"),
    [("512 1024", "32768 65536"), ("512 2048", "512 2048")],
    ids=["default", "the operator's size"],
)
@pytest.mark.parametrize("family", ["ipv4", "ipv6"])
def test_only_a_table_of_the_default_size_is_enlarged(tmp_path, monkeypatch, family, before, after):
    monkeypatch.setattr(sysctl, "_ROOT", str(tmp_path))
    files = [tmp_path / family / f"neigh/default/gc_thresh{number}" for number in (2, 3)]
    files[0].parent.mkdir(parents=True)
    for file, value in zip(files, before.split(), strict=True):
        file.write_text(f"{value}\n")
    enlarge_neighbour_tables(logging.getLogger())
    assert [file.read_text().strip() for file in files] == after.split()


@pytest.mark.parametrize(
    ("limit", "entries", "overflows", "is_reported"),
    [(2048, 2000, 11, True), (256, 20, 11, True), (256, 200, 0, False), (65536, 2000, 11, False)],
    ids=["full", "too small for the peers", "peers behind a gateway", "enlarged since"],
)
@pytest.mark.parametrize(("family", "table"), [("ipv4", "arp_cache"), ("ipv6", "ndisc_cache")])
def test_doctor_reports_a_table_that_has_overflowed_until_it_is_enlarged(
    tmp_path, monkeypatch, family, table, limit, entries, overflows, is_reported
):
    monkeypatch.setattr(sysctl, "read", {f"{family}/neigh/default/gc_thresh3": str(limit)}.get)
    (tmp_path / table).write_text(f"entries allocs table_fulls\n{entries:x} ff 0\n{entries:x} ff {overflows:x}\n")
    findings = find_full_tables(CheckedHost({"Router": {"Paths": [{}] * 500}}), tmp_path)
    assert [f"{family}.neigh.default.gc_thresh3 to 65536" in found.remedy for found in findings] == [True] * is_reported
