"""What `weave doctor` says of guards that had something to do, and what it keeps to itself."""

from typing import Any

import pytest

from tests.weave_py.status import captures
from weave_py.doctor import containers, http, mesh
from weave_py.doctor.check import Host
from weave_py.doctor.checks import CHECKS
from weave_py.status import metrics


def host(**parts: Any) -> Host:
    return Host(report={**captures.report("uniform-3"), **parts})


def pods(*counts: int) -> dict[str, Any]:
    rows = [{"Port": f"vethwepl{at}", "Alias": "", "AnySource": False, "Dropped": {"ipv4": count, "arp": 1}}
            for at, count in enumerate(counts)]  # fmt: skip
    return {"CNI": {"Calls": {}, "Guards": {"Problem": "", "Ports": rows}}}


def router(**parts: Any) -> dict[str, Any]:
    return {"Router": {**captures.report("uniform-3")["Router"], **parts}}


def link(count: int) -> dict[str, Any]:
    return router(Sleeve={"Links": [{"Peer": "0a:1", "Counts": {"foreign-address": count}}]})


@pytest.mark.parametrize(
    ("look", "quiet", "loud", "words"),
    [
        (containers.forged_sources, pods(1, 2), pods(1, 99), ("100 frames", "vethwepl1", "weave npc drops")),
        (containers.forged_sources, {}, {"CNI": {"Guards": {"Problem": "no BPF"}}}, ("no BPF",)),
        (containers.mesh_ports, {"Exposure": {"Drops": {"to-mesh-ports": 3}}},
         {"Exposure": {"Drops": {"to-mesh-ports": 30}}}, ("30 packets",)),
        (containers.foreign_frames, link(9), link(10), ("0a:1", "password")),
        (http.refused, {"HTTP": {"Refused": {"connections": 0}, "ForeignHost": None}},
         {"HTTP": {"Refused": {"connections": 0, "foreign-host": 2}, "ForeignHost": "node.example:80"}},
         ("2 HTTP requests", "--http-names node.example:80".removesuffix(":80"))),
        (http.refused, {}, {"HTTP": {"Refused": {"not-root": 3}}}, ("3 changes", "as root", "--http-users all")),
        (containers.many_addresses, router(Frames={"mac-evicted": 9}), router(Frames={"mac-evicted": 70}),
         ("70 MAC addresses", "'weave report'")),
        (mesh.guards, router(Guards={"callers-refused": 9, "namesakes-refused": 9}),
         router(Guards={"messages-refused": 2}), ("malformed or too large", "2 times")),
        (mesh.guards, {}, router(Guards={"slow-peers": 1}), ("did not read",)),
        (mesh.name_service, {"DNS": {"Counts": {"names-refused": 0}}}, {"DNS": {"Counts": {"names-refused": 5}}},
         ("5 names", "'weave status dns'")),
    ],
)  # fmt: skip
def test_a_guard_speaks_where_somebody_can_act(look: Any, quiet: Any, loud: Any, words: tuple[str, ...]) -> None:
    assert any(check.look is look for check in CHECKS)
    assert list(look(host(**quiet))) == []
    (finding,) = look(host(**loud))
    assert all(word in f"{finding.what} {finding.remedy}" for word in words)


@pytest.mark.parametrize(
    ("said", "line"),
    [
        (link(7), 'weave_sleeve_events_total{event="foreign-address"} 7.0'),
        (router(Guards={"calls-refused": 7}), 'weave_mesh_guards_total{guard="calls-refused"} 7.0'),
        (router(Frames={"mac-evicted": 7}), 'weave_frames_total{event="mac-evicted"} 7.0'),
        ({"HTTP": {"Connections": 1, "Refused": {"templates": 7}}}, 'weave_http_refused_total{reason="templates"} 7.0'),
        ({"Exposure": {"Drops": {"to-mesh-ports": 7}}}, 'weave_container_drops_total{reason="to-mesh-ports"} 7.0'),
        (pods(3, 4), 'weave_container_drops_total{reason="source-ipv4"} 7.0'),
        ({"Log": {"LeftOut": 7}}, "weave_log_left_out_total 7.0"),
    ],
    ids=lambda value: value.partition("{")[0] if isinstance(value, str) else "",
)
def test_what_is_refused_is_in_the_metrics(said: dict[str, Any], line: str) -> None:
    report = {**captures.report("uniform-3"), **said}
    assert line in metrics.text(lambda: report, None, None).decode()
