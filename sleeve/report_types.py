"""The types of the report's `Router.Sleeve`. Import them only under TYPE_CHECKING: creating them slows the start."""

from typing import TypedDict


class SleeveLinkReport(TypedDict):
    Peer: str
    Cipher: str | None
    MTU: int
    MTUVerified: bool
    FragmentsPass: bool
    Counts: dict[str, int]
    ForeignBeforeMove: int  # the count of "foreign-address" when the peer's address was last learned


class SleeveReport(TypedDict):
    Implementation: str
    Counts: dict[str, int]
    Ended: dict[str, int]  # the sum over links that no longer exist
    Links: list[SleeveLinkReport] | None
