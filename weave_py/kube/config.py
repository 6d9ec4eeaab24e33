"""The API server's address and our credentials, which in a pod come from its mounted service account.

Tokens expire, and the kubelet rotates the token file and the CA bundle. Both are reloaded periodically, and the token
also when the server rejects it. Source: Kubernetes, "Accessing the API from a Pod".
"""

import os
import ssl
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from pathlib import Path

from weave_py.kube.errors import ApiConfigError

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
    """Create a TLS context that trusts these CAs as Go's clients do, regardless of this Python's defaults.

    Python 3.13 rejects a CA without a key identifier or key usage, which many clusters have. Older versions reject an
    intermediate CA without its root.
    """
    context = ssl.create_default_context(cadata=ca_bundle)
    context.verify_flags = context.verify_flags & ~ssl.VERIFY_X509_STRICT | ssl.VERIFY_X509_PARTIAL_CHAIN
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

    def headers(self) -> dict[str, str]:
        """The headers for a request. Raises ConfigError if no token could be read yet."""
        if self._config.token_file is not None and self._is_stale(self._token_read_at):
            self._read_token(self._config.token_file)
        return {"Authorization": f"Bearer {self._token}"} if self._token else {}

    def reload_token(self) -> bool:
        """Reload the token after the server rejected it. Returns whether the token has changed."""
        before, self._token_read_at = self._token, None
        self.headers()
        return self._token != before

    def tls_context(self) -> ssl.SSLContext | bool:
        """The TLS context that verifies the server, or True for the system's CAs. Raises ConfigError."""
        path = self._config.ca_file
        if path is None or not self._config.url.startswith("https:"):
            return True
        if self._context is None or self._is_stale(self._ca_bundle_read_at):
            self._ca_bundle_read_at = self._clock()
            try:
                if not (ca_bundle := path.read_bytes()):
                    raise ValueError("the file is empty")
                if ca_bundle != self._ca_bundle:
                    self._context = _create_tls_context(ca_bundle.decode())
                    self._ca_bundle = ca_bundle
            except (OSError, ValueError, ssl.SSLError) as error:
                if self._context is None:
                    raise ApiConfigError(f"the CA bundle {path} cannot be used: {error}") from error
        assert self._context is not None
        return self._context

    def _is_stale(self, read_at: float | None) -> bool:
        return read_at is None or self._clock() - read_at >= _CREDENTIALS_RELOAD_S

    def _read_token(self, path: Path) -> None:
        try:
            self._token = path.read_text().strip()
        except (OSError, ValueError) as error:
            if not self._token:
                raise ApiConfigError(f"the token in {path} cannot be read: {error}") from error
        self._token_read_at = self._clock()
