"""`weave-kube check`: the steps of `kubectl weave check` that run in each test pod, in their order.

| step | does |
| --- | --- |
| `serve` | answers the probes |
| `probe` | tests the paths to the other pods, their Services and names, and the MTU |
| `probe-flow` | tests a UDP flow, before and after the plugin replaces its Service's endpoint |
| `probe-policy` | tests the NetworkPolicy, after the plugin has labelled the pods for it |

The test objects come on standard input.
"""

import json
import sys
from collections.abc import Sequence

from weave_py.kubernetes.plugin.objects import PluginError
from weave_py.kubernetes.plugin.plugin_input import PluginInput, parse_plugin_input

_USAGE = """\
Usage: weave-kube check serve | probe[-flow|-policy] <pod>
These are steps of 'kubectl weave check'."""


def run_check(arguments: Sequence[str]) -> int:
    """Run a step and return its exit code."""
    try:
        match list(arguments):
            case ["serve"]:
                from weave_py.kubernetes.node.check.server import ProbeServer

                ProbeServer().serve_forever()
                return 0
            case ["probe" | "probe-policy" as step, pod]:
                from weave_py.kubernetes.node.check.probes import run_probes

                print(json.dumps({"Results": run_probes(_read_input(), pod, policy=step == "probe-policy")}))
                return 0
            case ["probe-flow", pod]:
                from weave_py.kubernetes.node.check.probes import run_flow_probes

                print(json.dumps({"Results": run_flow_probes(_read_input(), pod)}))
                return 0
            case ["--help" | "-h"]:
                print(_USAGE)
                return 0
    except PluginError as error:
        print(error, file=sys.stderr)
        return 1
    print(_USAGE, file=sys.stderr)
    return 2


def _read_input() -> PluginInput:
    return parse_plugin_input(sys.stdin.read())
