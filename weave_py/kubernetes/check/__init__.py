"""`weave-kube check`: the steps of `kubectl weave check` that run in each test pod, in their order.

| step | does |
| --- | --- |
| `serve` | answers the probes |
| `probe` | tests the paths to the other pods, their Services and names, and the MTU |
| `probe-flow` | tests a UDP flow, before and after the plugin replaces its Service's endpoint |
| `probe-policy` | tests the NetworkPolicy, after the plugin has labelled the pods for it |

The test objects come on standard input. Only older plugins call `manifest` and `report`, which are in `compat`.
"""

import json
import sys
from collections.abc import Sequence

from weave_py.kubectl.objects import PluginError
from weave_py.kubectl.plugin_input import PluginInput, parse_plugin_input

_USAGE = """\
Usage: weave-kube check manifest <run> <namespace> [--all-nodes] | serve | probe[-flow|-policy] <pod> | report
These are steps of 'kubectl weave check'."""


def run_check(arguments: Sequence[str]) -> int:
    """Run a step and return its exit code."""
    try:
        match list(arguments):
            case ["manifest", run, namespace, *options] if options in ([], ["--all-nodes"]):
                from weave_py.kubernetes.compat import print_check_manifest

                return print_check_manifest(run, namespace, all_nodes=bool(options))
            case ["serve"]:
                from weave_py.kubernetes.check.server import ProbeServer

                ProbeServer().serve_forever()
                return 0
            case ["probe" | "probe-policy" as step, pod]:
                from weave_py.kubernetes.check.probes import run_probes

                print(json.dumps({"Results": run_probes(_read_input(), pod, policy=step == "probe-policy")}))
                return 0
            case ["probe-flow", pod]:
                from weave_py.kubernetes.check.probes import run_flow_probes

                print(json.dumps({"Results": run_flow_probes(_read_input(), pod)}))
                return 0
            case ["report", *options] if options in ([], ["--standalone"]):
                from weave_py.kubernetes.compat import print_check_report

                return print_check_report(is_standalone=bool(options))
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
