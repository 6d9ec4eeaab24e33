"""The types of the report's `IPAM`. Import them only under TYPE_CHECKING: creating them slows the start."""

from typing import NotRequired, TypedDict


class PaxosReport(TypedDict):
    Elector: bool
    KnownNodes: int
    Quorum: int
    Patience: int  # seconds until this router creates a ring alone


class RingEntry(TypedDict):
    Token: str
    Size: int
    Peer: str
    Nickname: str
    IsKnownPeer: bool
    Version: int


class ClaimedCidr(TypedDict):
    Addr: str
    PrefixLen: int


class PendingClaim(TypedDict):
    Ident: str
    CIDR: ClaimedCidr


class WaitingRequest(TypedDict):
    Ident: str
    Reason: str


class UnreachablePeer(TypedDict):
    Peer: str
    Nickname: str
    Seconds: int


class IpamReport(TypedDict):
    Paxos: PaxosReport | None
    Range: str
    RangeNumIPs: int
    ActiveIPs: int
    DefaultSubnet: str
    Entries: list[RingEntry] | None
    PendingClaims: list[PendingClaim] | None
    PendingAllocates: list[str] | None
    Waiting: list[WaitingRequest] | None
    Disputes: list[str] | None
    Unreachable: list[UnreachablePeer] | None
    Plentiful: NotRequired[bool]  # enough addresses are free at reachable hosts
    RefusedRings: NotRequired[dict[str, str]]  # the error by peer name, if rings of peers do not fit ours
    Orphans: list[str] | None
    ShuttingDown: bool
    # The daemon adds these two, since the allocator knows only IPv4.
    Range6: NotRequired[str]
    Families: NotRequired[list[int]]
