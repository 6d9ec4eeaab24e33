"""The daemon's exceptions. Each text is a single line for the operator."""

from weave_py.shared.http.messages import HttpError


class StartError(Exception):
    """The router cannot start."""


class ExposeError(HttpError):
    """An address of the bridge could not be changed. `status` is the HTTP status of the response."""

    def __init__(self, text: str, status: int = 500) -> None:
        super().__init__(status, text)
