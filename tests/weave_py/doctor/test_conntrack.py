"""The doctor names the conntrack setting that the flow cache has changed, and does not count it as a finding."""

from types import SimpleNamespace

from weave_py.doctor.examine import CheckResult, build_document, format_document
from weave_py.doctor.kernel import describe_conntrack

LIBERAL = "net.netfilter.nf_conntrack_tcp_be_liberal"


def format_doctor(**cache) -> str:
    lines = describe_conntrack(SimpleNamespace(sections={"FlowCache": {"Mode": "on", **cache}}))
    return format_document(build_document(CheckResult((), {}, conntrack=lines)))


def test_changed_sysctl_is_named_without_a_finding() -> None:
    first, last = format_doctor(PreviousSysctls={LIBERAL: 0}).splitlines()
    assert first.startswith(f"conntrack: the flow cache has changed {LIBERAL} from 0, so")
    assert last.endswith("no findings") and format_doctor(PreviousSysctls={}) == f"{last}\n"
