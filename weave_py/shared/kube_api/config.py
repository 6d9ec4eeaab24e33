"""The API server's address and our credentials, which in a pod come from its mounted service account.

Tokens expire, and the kubelet rotates the token file and the CA bundle. Both are reloaded periodically, and the token
also when the server rejects it. Source: Kubernetes, "Accessing the API from a Pod".
"""

import asyncio
import os
import ssl
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from pathlib import Path

from weave_py.shared.kube_api.errors import ApiConfigError

# The kubelet rotates the token and the CA bundle, so their files are read again after this time.
_CREDENTIALS_RELOAD_S = 10.0
SERVICE_ACCOUNT = Path("/var/run/secrets/kubernetes.io/serviceaccount")


@dataclass(frozen=True, slots=True)
class ApiConfig:
    """The address of an API server, and our credentials."""

    url: str
    # Used if there is no `token_file`. Without either, requests are anonymous.
    token: str = ""
    token_file: Path | None = None
    ca_file: Path | None = None  # a CA bundle in PEM format; None selects the system's
    proxy_socket: str = ""  # if set, all requests go to this unix socket, in plain HTTP


def in_cluster_config(environ: Mapping[str, str] = os.environ, directory: Path = SERVICE_ACCOUNT) -> ApiConfig:
    """The configuration in a pod's environment and mounts. Raises ConfigError outside of a pod."""
    host, port = environ.get("KUBERNETES_SERVICE_HOST"), environ.get("KUBERNETES_SERVICE_PORT")
    if not host or not port:
        raise ApiConfigError(
            "no KUBERNETES_SERVICE_HOST and KUBERNETES_SERVICE_PORT: this program is not running in a Kubernetes pod"
        )
    token, ca_bundle = directory / "token", directory / "ca.crt"
    for path in (token, ca_bundle):
        if not path.is_file():
            raise ApiConfigError(f"no {path}: the pod has no service account mounted")
    return ApiConfig(f"https://{f'[{host}]' if ':' in host else host}:{port}", token_file=token, ca_file=ca_bundle)


def _create_tls_context(ca_bundle: str) -> ssl.SSLContext:
    """Create a TLS context that trusts these CAs as Go's clients do.

    Python's default rejects a CA without a key identifier or key usage, which many clusters have.
    """
    context = ssl.create_default_context(cadata=ca_bundle)
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT
    return context


class Credentials:
    """Provides current credentials for each request. `clock` returns monotonic seconds."""

    def __init__(self, config: ApiConfig, clock: Callable[[], float]) -> None:
        self._config = config
        self._clock = clock
        self._token = config.token
        self._token_read_at: float | None = None
        self._ca_bundle = b""
        self._ca_bundle_read_at: float | None = None
        self._context: ssl.SSLContext | None = None

    async def load(self) -> tuple[dict[str, str], ssl.SSLContext | bool]:
        """The headers and the TLS context for a request. A thread reads the files that are due. Raises ConfigError."""
        if self._is_token_due() or self._is_ca_bundle_due():
            await asyncio.to_thread(self._read_files)
        headers = {"Authorization": f"Bearer {self._token}"} if self._token else {}
        # True stands for the system's CAs.
        return headers, self._context or True

    async def reload_token(self, rejected: Mapping[str, str]) -> bool:
        """Reload the token after the server rejected a request with these headers. Returns whether it differs now."""
        if self._config.token_file is not None:
            await asyncio.to_thread(self._read_token, self._config.token_file)
        return bool(self._token) and rejected.get("Authorization") != f"Bearer {self._token}"

    def _is_token_due(self) -> bool:
        return self._config.token_file is not None and self._is_stale(self._token_read_at)

    def _is_ca_bundle_due(self) -> bool:
        is_used = self._config.ca_file is not None and self._config.url.startswith("https:")
        return is_used and self._is_stale(self._ca_bundle_read_at)

    def _read_files(self) -> None:
        if self._config.token_file is not None and self._is_token_due():
            self._read_token(self._config.token_file)
        if self._config.ca_file is not None and self._is_ca_bundle_due():
            self._read_ca_bundle(self._config.ca_file)

    def _read_ca_bundle(self, path: Path) -> None:
        try:
            if not (ca_bundle := path.read_bytes()):
                raise ValueError("the file is empty")
            if ca_bundle != self._ca_bundle:
                self._context = _create_tls_context(ca_bundle.decode())
                self._ca_bundle = ca_bundle
        except (OSError, ValueError, ssl.SSLError) as error:
            if self._context is None:
                raise ApiConfigError(f"the CA bundle {path} cannot be used: {error}") from error
        self._ca_bundle_read_at = self._clock()

    def _is_stale(self, read_at: float | None) -> bool:
        return read_at is None or self._clock() - read_at >= _CREDENTIALS_RELOAD_S

    def _read_token(self, path: Path) -> None:
        try:
            self._token = path.read_text().strip()
        except (OSError, ValueError) as error:
            if not self._token:
                raise ApiConfigError(f"the token in {path} cannot be read: {error}") from error
        self._token_read_at = self._clock()
