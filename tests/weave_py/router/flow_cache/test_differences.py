"""The doctor names how the flow cache differs from the plain bridge on this host, and counts that as no finding."""

from types import SimpleNamespace

import pytest

from weave_py.router.daemon.examine import CheckResult, build_document, format_document
from weave_py.router.flow_cache.problems import describe_differences

LIBERAL = "net.netfilter.nf_conntrack_tcp_be_liberal"


def format_doctor(**cache) -> str:
    lines = describe_differences(SimpleNamespace(sections={"FlowCache": {"Mode": "on", "Protocols": [], **cache}}))
    return format_document(build_document(CheckResult((), {}, flow_cache=lines)), verbose=True)


def test_changed_sysctl_is_named_without_a_finding():
    first, last = format_doctor(PreviousSysctls={LIBERAL: 0}).splitlines()
    assert first.startswith(f"flow cache: it has changed {LIBERAL} from 0, so")
    assert last.endswith("no findings") and format_doctor(PreviousSysctls={}) == f"{last}\n"


@pytest.mark.parametrize("protocols", [["udp"], ["tcp"], ["tcp", "udp"]])
def test_differences_are_those_of_the_cached_protocols(protocols):
    first, last = format_doctor(Protocols=protocols, Ports=["vethwepl1"]).splitlines()
    assert "2 s late" in first and last.endswith("no findings")
    assert ("overtake" in first, "IP options" in first) == ("udp" in protocols, "tcp" in protocols)


@pytest.mark.parametrize("cache", [{"Protocols": ["udp"], "Ports": []}, {"Protocols": [], "Ports": ["vethwepl1"]}])
def test_nothing_is_named_while_nothing_is_cached(cache):
    assert "flow cache:" not in format_doctor(**cache)


def test_ports_that_keep_the_full_path_are_counted():
    text = format_doctor(Protocols=["udp"], UncachedPorts={"vethwepl1": "its MTU 1300 is below the bridge's"})
    assert text.startswith("flow cache: it leaves out 1 port; ") and text.endswith("no findings\n")
