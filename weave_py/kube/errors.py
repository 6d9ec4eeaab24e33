"""Errors of requests to the API server."""


class KubeError(Exception):
    """The API server cannot be reached, or its answer is malformed; the text is one line."""


class ConfigError(KubeError):
    """The address of the API server or our credentials are missing."""


class LimitError(KubeError):
    """A response exceeded the limit of size or time."""


class ApiError(KubeError):
    """The API server refuses a request: HTTP status, Kubernetes' reason (may be empty) and message.

    `retry_after`: seconds that the server asks to wait, or None.
    """

    def __init__(self, status: int, reason: str, message: str, retry_after: float | None = None) -> None:
        super().__init__(f"{message or 'no message'} ({status}{' ' if reason else ''}{reason})")
        self.status = status
        self.reason = reason
        self.message = message
        self.retry_after = retry_after

    @property
    def gone(self) -> bool:
        """The resource version is too old: HTTP 410."""
        return self.status == 410

    @property
    def conflict(self) -> bool:
        """Another client changed or created the object: HTTP 409."""
        return self.status == 409
