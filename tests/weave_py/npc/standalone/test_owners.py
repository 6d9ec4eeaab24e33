"""The runtime's results, and which pod owns a sandbox."""

import json
from pathlib import Path

from weave_py.npc.standalone.owners import Sandbox, SandboxOwners
from weave_py.npc.standalone.results import Attachment, read_results

A, B = bytes((10, 0, 0, 2)), bytes((10, 0, 0, 3))
OLD, NEW = Sandbox(1, "veth1", (A,), "old"), Sandbox(2, "veth2", (A,), "new")


def follow(*steps: tuple[list[str], list[Sandbox]]) -> tuple:
    owners = SandboxOwners()
    for now, step in enumerate(steps):
        owners.update(*step, now)
    return owners.owned, owners.orphans, owners.waiting


def test_sandbox_waits_for_its_pod_and_is_an_orphan_after_it() -> None:
    steps = (["new"], [OLD]), ([], [OLD]), (["old"], [OLD]), ([], [OLD]), ([], [])
    assert follow(*steps[:2]) == ({}, set(), {OLD: 0})
    assert follow(*steps[:3]) == ({"old": OLD}, set(), {})
    assert follow(*steps[:4]) == ({}, {OLD}, {})
    assert follow(*steps) == ({}, set(), {})


def test_newer_sandbox_takes_the_address_or_the_pod() -> None:
    assert follow((["old", "new"], [OLD, NEW])) == ({"new": NEW}, {OLD}, {})
    assert follow((["old"], [OLD, NEW])) == ({}, {OLD}, {NEW: 0})
    again = Sandbox(3, "veth3", (B,), "old")
    assert follow((["old"], [OLD, again])) == ({"old": again}, {OLD}, {})


def test_result_counts_once_it_is_complete_and_of_a_pod(tmp_path: Path) -> None:
    interfaces = [{"name": "cni0"}, {"name": "veth1"}, {"name": "eth0", "sandbox": "/run/netns/a"}]
    result = {"interfaces": interfaces, "ips": [{"address": "10.0.0.2/24"}]}
    arguments = [["K8S_POD_NAMESPACE", "shop"], ["K8S_POD_NAME", "web"], ["K8S_POD_UID", "a"]]
    of_pod = {"ifName": "eth0", "cniArgs": arguments, "result": result}
    for number, other in enumerate((of_pod | {"ifName": "lo"}, of_pod | {"cniArgs": None}, result, [], 1)):
        (tmp_path / str(number)).write_text(json.dumps(other))
    (tmp_path / "pod").touch()
    known = read_results(tmp_path, {})
    assert not any(known.values())
    (tmp_path / "pod").write_text(json.dumps(of_pod))
    assert read_results(tmp_path, known)["pod"] == Attachment("shop/web/a", ["cni0", "veth1"], ["10.0.0.2"])
    assert read_results(tmp_path / "absent", known) == {}
