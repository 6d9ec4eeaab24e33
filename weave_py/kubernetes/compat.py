"""The steps that only the shell script `kubectl-weave` calls. 0.3.0 is the last release that has it.

Each is a filter around the code that today's plugin runs on the operator's machine. All raise PluginError.
"""

import json
import random
import sys
import time

from weave_py import __version__
from weave_py.console.client import JSON_TYPE, CliError, call_router
from weave_py.kubectl.check.manifest import CheckRun, build_dns_annotations, build_manifest, choose_nodes
from weave_py.kubectl.check.report import report_checks
from weave_py.kubectl.diagnosis import merge_diagnoses, report_diagnosis
from weave_py.kubectl.objects import PluginError, build_list, find_container, serves_names
from weave_py.kubectl.plugin_input import RUNNING_STATES, parse_plugin_input
from weave_py.kubectl.redaction import redact_secrets


def summarise_doctor(*, as_json: bool, is_standalone: bool) -> int:
    if not (nodes := parse_plugin_input(sys.stdin.read()).select_sections("node")):
        raise PluginError("the nodes' results did not arrive: repeat 'kubectl weave doctor'")
    diagnosis = merge_diagnoses(nodes, __version__, "policy controller" if is_standalone else "router")
    text, code = report_diagnosis(diagnosis, as_json=as_json)
    print(text)
    return code


def redact_objects() -> int:
    print(json.dumps(redact_secrets(list(parse_plugin_input(sys.stdin.read()).objects)), indent=2))
    return 0


def print_check_manifest(name: str, namespace: str, *, all_nodes: bool) -> int:
    """Print the test objects. The script of 0.2.0 creates them, and the script of 0.3.0 reads their annotations."""
    given = parse_plugin_input(sys.stdin.read())
    if not (nodes := [node.name for node in given.select_sections("node") if node.detail in RUNNING_STATES]):
        raise PluginError("no router runs on the nodes to check; see 'kubectl weave doctor'")
    daemonset, service = (next(iter(given.select_objects(kind)), None) for kind in ("DaemonSet", "Service"))
    annotations = {}
    if service or serves_names(find_container(daemonset)):
        annotations = build_dns_annotations(_fetch_domain(), service, time.time())
    run = CheckRun(name, namespace, choose_nodes(nodes, random.Random(), all_nodes=all_nodes))
    print(json.dumps(build_list(build_manifest(run, daemonset, annotations))))
    return 0


def _fetch_domain() -> str:
    try:
        return call_router("GET", "/domain").strip()
    except CliError:
        # The router's DNS is off, which the check will show.
        return "weave.local."


def print_check_report(*, is_standalone: bool) -> int:
    given = parse_plugin_input(sys.stdin.read())
    try:
        mesh = None if is_standalone else json.loads(call_router("GET", "/status/mesh", accept=JSON_TYPE))
    except CliError:
        mesh = None
    text, code = report_checks(given, mesh, __version__, is_standalone=is_standalone)
    print(text)
    return code
