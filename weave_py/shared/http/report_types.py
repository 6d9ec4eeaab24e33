"""The type of the report's `HTTP`. Import it only under TYPE_CHECKING: creating it slows the start."""

from typing import NotRequired, TypedDict


class HttpReport(TypedDict):
    Connections: int
    Refused: dict[str, int]
    ForeignHost: str | None
    Address: NotRequired[str]  # of the control listener; the daemon adds it
