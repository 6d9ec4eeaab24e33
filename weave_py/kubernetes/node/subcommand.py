"""What the sub-commands of `weave-kube` share: their command line, and short tasks against the API server."""

import asyncio
import logging
import os
from collections.abc import Awaitable, Callable, Sequence
from pathlib import Path
from random import Random

from weave_py.shared.arguments.help import format_help, format_options, print_help
from weave_py.shared.arguments.parser import Option, Other, Syntax, UsageError, scan_arguments
from weave_py.shared.kube_api.client import KubeClient
from weave_py.shared.kube_api.config import ApiConfig, in_cluster_config
from weave_py.shared.kube_api.errors import ApiError, KubeError
from weave_py.shared.kube_api.resource import Object, Resource
from weave_py.shared.kube_api.timing import retry_delay

# With the client's backoff, these attempts span one to two minutes.
_MAX_ATTEMPTS = 8


def parse_subcommand(
    name: str, usage: str, purpose: str, options: Sequence[Option], arguments: Sequence[str]
) -> tuple[list[str], dict[Option, str]]:
    """Return the operands, and the value of each option. Prints the help and exits if asked to. Raises UsageError."""
    if "--help" in arguments or "-h" in arguments:
        synopsis = " ".join(filter(None, ("Usage: weave-kube", name, "[<options>]", usage)))
        print_help(format_help(f"weave-kube {name}", purpose, [synopsis], format_options("Options", options)))
        raise SystemExit(0)
    operands, values = [], {option: option.default_text for option in options}
    for option, text in scan_arguments(arguments, options, Syntax.COMMAND):
        if isinstance(option, Option):
            values[option] = text
        elif option is Other.OPERAND:
            operands.append(text)
        else:
            raise UsageError(f"unknown option {text!r}")
    return operands, values


def locate_api_server() -> ApiConfig:
    """Return the API server that WEAVE_KUBE_API names, or else that of this pod. Raises ConfigError."""
    url, token_file = os.environ.get("WEAVE_KUBE_API"), os.environ.get("WEAVE_KUBE_TOKEN_FILE")
    return ApiConfig(url, token_file=Path(token_file) if token_file else None) if url else in_cluster_config()


async def run_with_retries(task: Callable[[KubeClient], Awaitable[None]], log: logging.Logger) -> None:
    """Run an idempotent task, and again after a conflict or a temporary failure. Raises KubeError."""
    async with KubeClient(locate_api_server()) as client:
        for failures in range(1, _MAX_ATTEMPTS + 1):
            try:
                await task(client)
                return
            except KubeError as error:
                status, retry_after = (error.status, error.retry_after) if isinstance(error, ApiError) else (503, None)
                if status == 403:
                    raise KubeError(f"{error}: grant this to the pod's service account") from error
                if failures == _MAX_ATTEMPTS or (status < 500 and status not in (404, 409, 429)):
                    raise
                log.info("%s; trying again", error)
            await asyncio.sleep(retry_delay(failures, Random(), retry_after))


async def find_object(client: KubeClient, resource: Resource, name: str, namespace: str = "") -> Object | None:
    """Get an object; None if it does not exist. Raises KubeError."""
    try:
        return await client.get(resource, name, namespace)
    except ApiError as error:
        if error.status != 404:
            raise
        return None
