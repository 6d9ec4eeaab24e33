"""The hooks through which features add to reports, to `weave doctor`, and to the commands that set up a host.

They stand apart from their callers, so that a feature's file for one command does not import the code of the others.
"""

from typing import TYPE_CHECKING

from weave_py.shared.features import Hook

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Mapping, Sequence

    from weave_py.shared.config.flags import Flags
    from weave_py.shared.runtime.check import Check, CheckedHost
    from weave_py.shared.runtime.report_types import Report

# For each path below /status, the functions that return its text and its JSON.
type StatusPages = dict[str, tuple[Callable[[Report], str], Callable[[Report], object]]]

# Returns the feature's part of `weave status`.
FORMAT_OVERVIEW: Hook[Callable[[Report], str]] = Hook("report")
LIST_STATUS_PAGES: Hook[Callable[[], StatusPages]] = Hook("report")

LIST_CHECKS: Hook[Callable[[], Iterable[Check]]] = Hook("problems")
# Returns what `weave doctor` should print besides its findings, by the key in its JSON.
LIST_NOTES: Hook[Callable[[CheckedHost], Mapping[str, Sequence[str]]]] = Hook("problems")

# Runs in `weave reset` while the router still answers.
PREPARE_RESET: Hook[Callable[[Report], None]] = Hook("cleanup")
# Takes the bridge's name, removes what the feature has left on the host, and returns the names of those objects.
RESET: Hook[Callable[[str], list[str]]] = Hook("cleanup")
# Runs last in `weave reset`, with the prefix of the removed state.
FINISH_RESET: Hook[Callable[[str], None]] = Hook("cleanup")
# Like RESET, before Weave Net takes over the running containers.
HAND_BACK: Hook[Callable[[str], list[str]]] = Hook("cleanup")

# Raises HostError for flags that cannot work, before `weave launch` stops a running router.
CHECK_FLAGS: Hook[Callable[[Flags], None]] = Hook("launch")
