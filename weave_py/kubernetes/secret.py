"""`weave-kube secret create`: creates the Secret with the mesh's password, for a hook of the Helm chart.

It only ever creates, so it needs no right to read a Secret and cannot replace a password.
"""

import asyncio
import logging
import secrets
from collections.abc import Sequence

from weave_py.arguments.parser import UsageError
from weave_py.kube.client import KubeClient
from weave_py.kube.errors import ApiError
from weave_py.kube.resource import SECRETS
from weave_py.kubernetes.subcommand import parse_subcommand, run_with_retries
from weave_py.log import configure_logging

_NAMESPACE = "kube-system"
_NAME = "weave-passwd"
_PASSWORD_BYTES = 32


def run_secret(arguments: Sequence[str]) -> int:
    """Create the Secret, unless it exists. Raises UsageError, KubeError."""
    purpose = f"create the Secret {_NAME} with a random password, unless it exists"
    operands, _ = parse_subcommand("secret", "create", purpose, [], arguments)
    if operands != ["create"]:
        raise UsageError(f"expected create, got {' '.join(operands)!r}")
    log = configure_logging("info")
    asyncio.run(run_with_retries(lambda client: _create_secret(client, log), log))
    return 0


async def _create_secret(client: KubeClient, log: logging.Logger) -> None:
    document = {
        "apiVersion": "v1",
        "kind": "Secret",
        "metadata": {"name": _NAME, "namespace": _NAMESPACE, "labels": {"name": "weave-net"}},
        "stringData": {_NAME: secrets.token_hex(_PASSWORD_BYTES)},
    }
    try:
        await client.create(SECRETS, document, _NAMESPACE)
    except ApiError as error:
        if not error.conflict:
            raise
        log.info("The Secret %s exists: it is left as it is", _NAME)
    else:
        log.info("Created the Secret %s with a random password", _NAME)
