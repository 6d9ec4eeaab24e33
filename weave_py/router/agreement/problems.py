"""Peers whose clock or replicated state differs from ours. Sans-IO."""

from collections.abc import Iterator

from weave_py.router.agreement.gossip import describe_prefix_difference
from weave_py.shared.runtime.check import CheckedHost
from weave_py.shared.runtime.finding import Finding, Severity
from weave_py.shared.runtime.problems import ProblemType

# The clock skews at which logs become hard to compare, and at which Weave Net closes connections.
_SKEW_S, _FATAL_SKEW_S = 5.0, 900.0

CLOCK_SKEW = ProblemType(
    "clock-skew",
    "clock",
    Severity.WARNING,
    "{subject} is {offset}",
    "run chrony or systemd-timesyncd on that host",
    summary="a clock is ahead or behind",
    group="clock",
)
FATAL_CLOCK_SKEW = ProblemType(
    "fatal-clock-skew",
    "clock",
    Severity.ERROR,
    "{subject} is {offset}; that host and the others do not resolve each other's names,"
    " and Weave Net 2.8 routers close its connections",
    CLOCK_SKEW.remedy,
    group="clock",
)
PEER_DIVERGED = ProblemType(
    "peer-diverged",
    "agreement",
    Severity.ERROR,
    "{name}({nick_name}) {what}{counts}",
    "{remedy}",
    summary="a peer's replicated state differs from ours",
)


def find_clock_skew(host: CheckedHost) -> Iterator[Finding]:
    """Report clock skew between this host and its peers."""
    peers = host.sections.get("Agreement", {}).get("Peers", [])
    skews: dict[str, float] = {peer["Name"]: peer["ClockSkew"] for peer in peers if peer["ClockSkew"] is not None}
    # For routers that answer no query, DNS gossip reveals only large skews.
    skews = {**(host.sections.get("DNS", {}).get("ClockSkews") or {}), **skews}
    labels = {peer["Name"]: f"{peer['Name']}({peer['NickName']})" for peer in peers}
    skewed = {name: skew for name, skew in skews.items() if abs(skew) > _SKEW_S}
    # If most clocks have the same skew, it is this host's clock that is wrong.
    median = sorted(skews.values())[len(skews) // 2] if skews else 0.0
    alike = sum(abs(skew - median) <= _SKEW_S for skew in skewed.values())
    if len(skews) > 1 and abs(median) > _SKEW_S and alike > len(skews) / 2:
        yield _describe_skew("the clock of this host", -median)
        skewed = {name: skew for name, skew in skewed.items() if abs(skew - median) > _SKEW_S}
    for name, skew in sorted(skewed.items()):
        yield _describe_skew(f"the clock of {labels.get(name, name)}", skew)


def _describe_skew(clock: str, seconds: float) -> Finding:
    offset = f"{abs(seconds):.0f} s {'ahead' if seconds > 0 else 'behind'}"
    return (FATAL_CLOCK_SKEW if abs(seconds) > _FATAL_SKEW_S else CLOCK_SKEW).describe(clock, offset=offset)


def find_diverged_peers(host: CheckedHost) -> Iterator[Finding]:
    """Report peers whose replicated state has not converged with ours. That of a silent peer is merely outdated."""
    remedies = {
        "topology": "compare 'weave status connections' on both hosts: updates of one do not reach the other",
        "ring": "see 'weave status ipam' and the log on both hosts; they describe the conflict and its remedy",
        "names": "compare 'weave status dns' and the clocks on both hosts",
        "prefix": "start all hosts with the same --ipalloc-range6 and --ip-families",
        "bindings": "check 'weave status connections' on both hosts: updates of some host do not reach one of them",
        "view": "compare 'weave status mesh' on both hosts: updates of some host do not reach one of them",
        "revocations": "run 'weave doctor' on both hosts: one of them may be unable to write its state",
        "members": "run 'weave doctor' on both hosts: one may be unable to write its state, or have another authority",
    }
    silent = host.silent_peers
    for peer in host.sections.get("Agreement", {}).get("Peers", ()):
        for difference in peer["Differs"]:
            if difference["Lasting"] and peer["Name"] not in silent:
                subject, theirs, ours = difference["Subject"], difference["Theirs"], difference["Ours"]
                what = f"has disagreed about the {subject} since {difference['Since']}"
                counts = f" ({theirs['Count']} entries, ours {ours['Count']})"
                if subject == "prefix":
                    # For prefixes `Count` is 0 or 1.
                    what, counts = describe_prefix_difference(theirs["Count"], ours["Count"]), ""
                yield PEER_DIVERGED.describe(
                    f"{subject} of {peer['Name']}",
                    name=peer["Name"],
                    nick_name=peer["NickName"],
                    what=what,
                    counts=counts,
                    remedy=remedies[subject],
                )
