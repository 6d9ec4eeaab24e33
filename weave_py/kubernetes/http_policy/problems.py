"""The problems of HTTPPolicy. weave-npc sets them, and stays ready: its own rules are in force."""

from weave_py.shared.runtime.finding import Severity
from weave_py.shared.runtime.problems import ProblemType

PROXIES_MISSING = ProblemType(
    "http-guards-missing",
    "policy",
    Severity.ERROR,
    "HTTPPolicy is not fully in force, and may close ports of {pods}: {error}",
    "correct that, or read the log: kubectl -n kube-system logs -l name=weave-http",
)
AGENT_ABSENT = ProblemType(
    "http-agent-absent",
    "policy",
    Severity.WARNING,
    "weave-http does not run: ports that are under HTTPPolicy, or were when it ended, are closed",
    "see why: kubectl -n kube-system describe pods -l name=weave-http",
)
POLICIES_FAULTY = ProblemType(
    "http-policies-faulty",
    "policy",
    Severity.WARNING,
    "the HTTPPolicy {policy} has a fault: {error}",
    "correct it; 'weave npc status' lists all faults",
)
POLICIES_UNREAD = ProblemType(
    "http-policies-unread",
    "policy",
    Severity.ERROR,
    "changes of HTTPPolicies are not received: {error}",
    "upgrade the chart with httpPolicy.enabled=true, which lets weave-npc read them",
    event_reason="PolicyNotEnforced",
)
TURNED_OFF = ProblemType(
    "http-policies-off",
    "policy",
    Severity.ERROR,
    "HTTPPolicies are not enforced, since the feature is being turned off",
    "finish the chart's upgrade, or upgrade with httpPolicy.enabled=true; after a failed uninstall, first run "
    "'helm rollback' with the number of the newest revision, which 'helm history' shows as uninstalling",
    event_reason="PolicyNotEnforced",
)
