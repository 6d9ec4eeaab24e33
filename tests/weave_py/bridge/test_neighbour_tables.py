"""The neighbour tables' sizes. Their sysctls belong to the whole machine, so files stand in for them."""

import logging

import pytest

from linux import sysctl
from weave_py.bridge.neighbour_tables import enlarge_neighbour_tables


@pytest.mark.parametrize(
    ("peers", "before", "after"),
    [(5, "512 1024", "512 1024"), (500, "512 1024", "32768 65536"), (500, "512 2048", "512 2048")],
    ids=["small mesh", "large mesh", "the operator's size"],
)
@pytest.mark.parametrize("family", ["ipv4", "ipv6"])
def test_only_a_large_mesh_enlarges_a_table_of_the_default_size(tmp_path, monkeypatch, family, peers, before, after):
    monkeypatch.setattr(sysctl, "_ROOT", str(tmp_path))
    files = [tmp_path / family / f"neigh/default/gc_thresh{number}" for number in (2, 3)]
    files[0].parent.mkdir(parents=True)
    for file, value in zip(files, before.split(), strict=True):
        file.write_text(f"{value}\n")
    enlarge_neighbour_tables(peers, logging.getLogger())
    assert [file.read_text().strip() for file in files] == after.split()
