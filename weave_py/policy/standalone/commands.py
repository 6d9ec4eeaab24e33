"""`weave-kube standalone`: the steps of `kubectl weave` and of `helm uninstall` in a cluster without routers."""

import asyncio
import json
import os
import sys
from collections.abc import Sequence
from functools import partial

from weave_py import __version__
from weave_py.policy.commands import flows as flow_commands
from weave_py.policy.commands.client import EXIT_FAILED
from weave_py.policy.flows.gathering import FlowQuery
from weave_py.policy.standalone.flows import export_pages, merge_round
from weave_py.shared.arguments.parser import Option, Other, Syntax, UsageError, scan_arguments
from weave_py.shared.console.client import CliError
from weave_py.shared.log import configure_logging
from weave_py.shared.runtime.npc_client import find_socket

_USAGE = """\
Usage: weave-kube standalone doctor | export <npc arguments> | npc <npc arguments> | clean | uninstall
These are steps of 'kubectl weave' and of the chart, for weave-npc without the router."""
_FLOW_OPTIONS = (
    Option("--follow", "", "", aliases=["-f"]),
    *(Option(name, "", "") for name in ("--json", "--denied")),
    *(Option(name, "", "value") for name in ("--namespace", "--since", "--file-name")),
)


def run_step(arguments: Sequence[str]) -> int:
    """Run a step and return its exit code. Raises UsageError, HostError, KubeError."""
    match list(arguments):
        case ["doctor"]:
            print(json.dumps(_diagnose_node()))
        case ["export" | "npc" as step, *words]:
            try:
                return _run_flow_step(step, words)
            except CliError as error:
                print(error, file=sys.stderr)
                return EXIT_FAILED
        case ["clean" | "uninstall" as step]:
            return asyncio.run(_run_removal_step(step))
        case ["--help" | "-h"]:
            print(_USAGE)
        case _:
            raise UsageError(f"unknown step {' '.join(arguments)!r}")
    return 0


def _diagnose_node() -> dict[str, object]:
    """Return what `weave doctor --json` would, for network policy alone."""
    from weave_py.policy import problems
    from weave_py.shared.runtime.check import CheckedHost

    findings = list(problems.find_unenforced_policy(CheckedHost()))
    if not os.path.exists(find_socket()):
        findings.append(problems.NPC_NOT_ANSWERING.describe(path=find_socket(), failure="there is no socket"))
    rows = [finding.build_row() for finding in findings]
    return {"Version": __version__, "Findings": rows, "NotChecked": {}, "Repaired": []}


def _run_flow_step(step: str, words: Sequence[str]) -> int:
    operands, options = _parse_flow_arguments(words)
    if step == "npc":
        gather = partial(merge_round, sys.stdin.buffer)
        if operands[:1] == ["try"]:
            # The round precedes the file, which is read first.
            document = gather(FlowQuery(0.0))
            return flow_commands.run_subcommand(operands, options._replace(gather=lambda query: document))
        return flow_commands.run_subcommand(operands, options._replace(gather=gather))
    match operands:
        case ["learn", namespace]:
            pass
        case _:
            namespace = options.namespace if operands == ["flows"] else ""
    for line in export_pages(FlowQuery(flow_commands.parse_period(options.since), namespace)):
        print(line)
    return 0


def _parse_flow_arguments(words: Sequence[str]) -> tuple[list[str], flow_commands.FlowOptions]:
    """Raises CliError, UsageError."""
    operands, given = [], {}
    for option, word in scan_arguments(words, _FLOW_OPTIONS, Syntax.COMMAND):
        if isinstance(option, Option):
            given[option.name] = word
        elif option is Other.OPERAND or word == "-":
            operands.append(word)
        else:
            raise CliError(f"unknown option {word!r}; see 'kubectl weave --help'")
    if not operands or operands[0] not in ("flows", "try", "learn"):
        raise CliError("expected flows, try or learn")
    namespace, since, file_name = (given.get(name, "") for name in ("--namespace", "--since", "--file-name"))
    return operands, flow_commands.FlowOptions(
        "--json" in given, "--follow" in given, namespace, since, "--denied" in given, file_name
    )


async def _run_removal_step(step: str) -> int:
    from weave_py.policy.kernel.cleanup import remove_tables
    from weave_py.policy.standalone import removal
    from weave_py.shared.kube_api.client import KubeClient
    from weave_py.shared.kube_api.config import in_cluster_config

    async with KubeClient(in_cluster_config()) as client:
        if step == "uninstall":
            return 0 if await removal.clean_nodes(client, configure_logging("info")) else 1
        remove_tables()
        await removal.withdraw_addresses(client, os.environ["HOSTNAME"])
    return 0
