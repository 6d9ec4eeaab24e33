"""`weave-kube http-off`, the chart's hook: has every node remove its proxies before the DaemonSet weave-http goes.

A signal cannot show weave-http whether it is replaced or removed, and a proxy must outlive a replaced one. So this
hook rolls the DaemonSet out once more, with `--off`. Those pods are ready when their node has no proxy left.
"""

import asyncio
import logging
import time
from collections.abc import Sequence
from functools import partial

from linux.errors import HostError
from weave_py.kubernetes.node.subcommand import find_object, parse_subcommand, run_with_retries
from weave_py.shared.arguments.parser import UsageError
from weave_py.shared.kube_api.client import KubeClient
from weave_py.shared.kube_api.resource import DAEMON_SETS, Object
from weave_py.shared.log import configure_logging

_NAME, _NAMESPACE = "weave-http", "kube-system"
# The timeout is within Helm's five minutes.
_TIMEOUT_S, _POLL_INTERVAL_S = 120.0, 1.0


def run_turn_off(arguments: Sequence[str]) -> int:
    """Run the sub-command. Raises UsageError, KubeError, and HostError if a node does not answer."""
    operands, _ = parse_subcommand("http-off", "", "remove the proxies of HTTPPolicy from all pods", [], arguments)
    if operands:
        raise UsageError(f"unexpected argument {operands[0]!r}")
    log = configure_logging("info")
    asyncio.run(run_with_retries(partial(_remove_proxies, log=log), log))
    return 0


async def _remove_proxies(client: KubeClient, log: logging.Logger) -> None:
    if (daemon_set := await find_object(client, DAEMON_SETS, _NAME, _NAMESPACE)) is None:
        return
    arguments = daemon_set["spec"]["template"]["spec"]["containers"][0]["args"]
    if "--off" not in arguments:
        arguments.append("--off")
    template = {"spec": {"containers": [{"name": _NAME, "args": arguments}]}}
    patch = {"spec": {"updateStrategy": {"rollingUpdate": {"maxSurge": "100%"}}, "template": template}}
    await client.patch_unowned(DAEMON_SETS, _NAME, patch, namespace=_NAMESPACE)
    deadline = time.monotonic() + _TIMEOUT_S
    while not _is_rolled_out(await client.get(DAEMON_SETS, _NAME, _NAMESPACE)):
        if time.monotonic() > deadline:
            raise HostError(
                f"proxies may remain on the nodes whose {_NAME} is not ready after {_TIMEOUT_S:.0f} s: repeat the helm "
                "command, or add --no-hooks and recreate the pods whose ports then refuse connections; the other "
                "nodes enforce no HTTPPolicy until you upgrade with httpPolicy.enabled=true; after an uninstall, "
                "first run 'helm rollback' with the number of the newest revision, which 'helm history' shows as "
                "uninstalling"
            )
        await asyncio.sleep(_POLL_INTERVAL_S)
    log.info("No pod has a proxy any more")


def _is_rolled_out(daemon_set: Object) -> bool:
    status = daemon_set["status"]
    counts = {status.get(field, 0) for field in ("desiredNumberScheduled", "updatedNumberScheduled", "numberReady")}
    return status.get("observedGeneration") == daemon_set["metadata"]["generation"] and len(counts) == 1
