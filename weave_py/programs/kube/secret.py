"""`weave-kube secret create`: creates the Secret with the mesh's password, for the Helm chart's hook.

It only ever creates, so it needs no right to read a Secret and cannot replace a password.
"""

import asyncio
import logging
import secrets

from weave_py.kube.client import KubeClient
from weave_py.kube.config import ApiConfig
from weave_py.kube.errors import ApiError
from weave_py.kube.resource import Resource

_SECRETS = Resource("", "v1", "secrets")
_NAMESPACE = "kube-system"
_NAME = "weave-passwd"
_PASSWORD_BYTES = 32


def create_password_secret(config: ApiConfig, log: logging.Logger) -> None:
    """Create the Secret with a random password, unless it exists. Raises KubeError."""
    try:
        asyncio.run(_create_secret(config, secrets.token_hex(_PASSWORD_BYTES)))
    except ApiError as error:
        if not error.conflict:
            raise
        log.info("The Secret %s exists: it is left as it is", _NAME)
    else:
        log.info("Created the Secret %s with a random password", _NAME)


async def _create_secret(config: ApiConfig, password: str) -> None:
    document = {
        "apiVersion": "v1",
        "kind": "Secret",
        "metadata": {"name": _NAME, "namespace": _NAMESPACE, "labels": {"name": "weave-net"}},
        "stringData": {_NAME: password},
    }
    async with KubeClient(config) as client:
        await client.create(_SECRETS, document, _NAMESPACE)
