"""The types of the report's `Router.Fastdp`. Import them only under TYPE_CHECKING: creating them slows the start."""

from typing import TypedDict


class AssociationReport(TypedDict):
    SPI: str
    Packets: int
    Bytes: int
    Replayed: int
    Failed: int


class EspReport(TypedDict, total=False):
    """Either both security associations of a link, or the reason why they cannot be read."""

    In: AssociationReport | None
    Out: AssociationReport | None
    ReceivesInUDP: bool  # ESP in UDP, because plain ESP does not arrive here
    SendsInUDP: bool  # because plain ESP does not arrive at the peer
    Blocked: bool  # the peer is reachable, but no ESP arrives
    NeededMTU: int  # the --mtu with which ESP in UDP would fit the path, if that is the obstacle; otherwise 0
    Problem: str


class FastdpLink(TypedDict):
    Peer: str
    Address: str
    Established: bool
    Reason: str
    PathMTU: int  # 0 if unknown
    Needs: int  # the smallest path MTU that carries a full frame
    PeerMTU: int  # the MTU of the peer's bridge; 0 if unknown
    PeerFitsPackets: bool  # whether the peer fragments or refuses larger packets, instead of dropping them silently
    Changes: int
    ESP: EspReport | None
    Counts: dict[str, int]


class DirectReport(TypedDict):
    """Direct routing on one link."""

    Peer: str
    InUse: bool
    Reason: str  # why some or all IP packets are encapsulated
    Interface: str
    NextHop: str  # a MAC address
    Encapsulates: bool  # whether eBPF may write the VXLAN header of cached flows
    Fallbacks: int
    Sent: int  # packets without encapsulation
    Received: int


class FastdpPeer(TypedDict):
    ShortID: int
    Name: str
    Path: str
    Hop: str
    Device: str  # always empty since 0.4.0
    Retained: bool


class FastdpMac(TypedDict):
    Mac: str
    Name: str
    ShortID: int | None
    Age: float  # seconds


class TransmitReport(TypedDict):
    Devices: int
    Limit: int
    Problem: str


class FastdpReport(TypedDict):
    Mode: str
    Problem: str
    Ports: list[int]
    MTU: int
    Adopted: bool
    Links: list[FastdpLink] | None
    DirectRouting: list[DirectReport] | None
    Limits: list[str] | None  # what this kernel leaves to the VXLAN device
    Peers: list[FastdpPeer] | None
    MACs: list[FastdpMac] | None
    Transmit: TransmitReport | None  # has no devices since 0.4.0
    Bypass: list[str] | None
    Counts: dict[str, int]
    Drops: dict[str, int]
