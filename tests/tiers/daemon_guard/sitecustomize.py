"""Runs in each Python process below a quick test, and reports a router or weave-npc to `selection.DaemonGuard`.

Their programs also have short-lived commands, so one counts as a daemon only when it binds a socket to listen on.
"""

import os
import sys

_SCRIPTS = {"weaver", "weave-npc", "weave-kube"}
_AF_NETLINK = 16


def _report_listener(event, arguments):
    if event == "socket.bind" and arguments[0].family != _AF_NETLINK:
        with open(os.environ["WEAVE_TEST_DAEMONS"], "a") as report:
            print(*sys.orig_argv, file=report)


# Python 3.9, which the kubectl plugin supports, lacks `orig_argv`.
_names = [os.path.basename(word) for word in getattr(sys, "orig_argv", ())]
_is_our_program = any(name in _SCRIPTS or name.startswith("weave_py.programs.") for name in _names)
if _is_our_program and "WEAVE_TEST_DAEMONS" in os.environ:
    sys.addaudithook(_report_listener)
