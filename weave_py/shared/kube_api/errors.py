"""Errors of requests to the API server. Sans-IO."""


class KubeError(Exception):
    """The API server is unreachable, or its response is malformed. The message is one line."""

    # The HTTP status; 0 unless the server has rejected the request.
    status = 0
    # This names a cause that has a remedy of its own.
    code = ""


class TransportError(KubeError):
    """The connection failed or fell silent, which implies nothing about the request."""


class CertificateError(TransportError):
    code = "certificate"


class UnknownNodeError(KubeError):
    code = "unknown-node"


class ApiConfigError(KubeError):
    """The address of the API server or our credentials are missing."""


class LimitError(KubeError):
    """A response exceeded the size limit or the timeout."""


class RequestTimeoutError(LimitError, TransportError):
    """A response took too long: it may be too large, or the connection may be dead."""


class ApiError(KubeError):
    """The API server rejected a request, with an HTTP status, a Kubernetes reason (may be empty) and a message.

    `retry_after` is the server's Retry-After in seconds, or None.
    """

    def __init__(self, status: int, reason: str, message: str, retry_after: float | None = None) -> None:
        super().__init__(f"{message or 'no message'} ({status}{' ' if reason else ''}{reason})")
        self.status = status
        self.code = f"http-{status}"
        self.reason = reason
        self.message = message
        self.retry_after = retry_after

    @property
    def gone(self) -> bool:
        """Whether the resourceVersion or the continue token has expired (HTTP 410)."""
        return self.status == 410

    @property
    def conflict(self) -> bool:
        """Whether another client changed or created the object (HTTP 409)."""
        return self.status == 409
