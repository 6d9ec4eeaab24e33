"""The types of the report's `DNS`. Import them only under TYPE_CHECKING: creating them slows the start."""

from typing import NotRequired, TypedDict


class DnsEntry(TypedDict):
    Hostname: str
    Origin: str
    ContainerID: str
    Address: str
    Version: int
    Tombstone: int


class DnsReport(TypedDict):
    """A full report has `Entries`; an abridged one has `EntryCount` in its place."""

    Domain: str
    Upstream: list[str]
    Address: str
    TTL: int
    Entries: NotRequired[list[DnsEntry] | None]
    EntryCount: NotRequired[int]
    ClockSkews: dict[str, int]  # seconds, by peer name
    UpstreamLoops: list[str] | None
    SilentUpstream: NotRequired[list[str]]  # the servers that have not answered the last queries, if any
    AddressMissing: NotRequired[bool]  # present if the host no longer has `Address`
    HostName: NotRequired[str]  # with `--systemd-resolved`, a name of this host that its programs should resolve
    HiddenEntries: NotRequired[list[DnsEntry]]  # those that are not served because a host has their name, if any
    Counts: dict[str, int]
    Error: str | None
    RefusedClients: list[str] | None
    LimitedClients: list[str] | None
