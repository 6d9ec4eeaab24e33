"""The type of the report, with `Report` at the end of the file. Keys are the field names of `GET /report`.

Import these types only under TYPE_CHECKING: creating them would add milliseconds to every start. As in Go's JSON, most
empty lists are None, and times are RFC 3339 strings. The command line also reads reports of older routers, so its
readers use `get` for fields that were added later.
"""

from typing import NotRequired, TypedDict

from dns.report_types import DnsReport
from fastdp.report_types import FastdpReport
from mesh.base.interfaces import AttrValue
from sleeve.report_types import SleeveReport
from weave_py.shared.http.report_types import HttpReport
from weave_py.shared.ipam.report_types import IpamReport

# --- Router: the mesh ---


class PeerConnection(TypedDict):
    Name: str
    NickName: str
    Address: str
    Outbound: bool
    Established: bool


class PeerReport(TypedDict):
    Name: str
    NickName: str
    UID: int
    ShortID: int
    Version: int
    Connections: list[PeerConnection] | None


class PeerCountsReport(TypedDict):
    peers: int
    established: int
    pending: int


class UnicastRoute(TypedDict):
    Dest: str
    Via: str


class BroadcastRoute(TypedDict):
    Source: str
    Via: list[str] | None


class ConnectionCounters(TypedDict):
    Peer: str
    BytesIn: int
    BytesOut: int
    PacketsIn: int
    PacketsOut: int
    FramesIn: int
    FramesOut: int
    ControlBytesIn: int
    ControlBytesOut: int
    KeyRenewals: int


class PathReport(TypedDict):
    """How frames reach a peer (`mesh.overlay.peer_paths.PeerPath`). Relays are given by their nicknames."""

    Peer: str
    NickName: str
    Kind: str  # direct, punched, tcp, relayed or none
    Via: str
    InsteadOf: str
    Reason: str
    Address: str
    Targets: NotRequired[list[str]]
    Connected: bool
    AcrossNAT: bool
    RoundTripSeconds: float | None
    Loss: float | None  # the share of probes without an answer


class ConnectionReport(TypedDict):
    Address: str
    Outbound: bool
    State: str
    Info: str
    Attrs: dict[str, AttrValue] | None
    Unlisted: NotRequired[bool]  # the link of a sparse mesh is in no topology entry
    Counters: NotRequired[ConnectionCounters]
    Paths: NotRequired[list[PathReport]]  # several if peers share the address of a NAT gateway


class MeshReport(TypedDict):
    PeerCounts: NotRequired[PeerCountsReport]  # in an abridged report, whose lists of peers and routes are empty
    Protocol: str
    ProtocolMinVersion: int
    ProtocolMaxVersion: int
    Encryption: bool
    PeerDiscovery: bool
    Name: str
    NickName: str
    Port: int
    Peers: list[PeerReport]
    UnicastRoutes: list[UnicastRoute]
    BroadcastRoutes: list[BroadcastRoute]
    Connections: list[ConnectionReport] | None
    TerminationCount: int
    Targets: list[str] | None
    OverlayDiagnostics: dict[str, object]
    TrustedSubnets: list[str]


# --- Router: forwarding ---


class LearnedMac(TypedDict):
    Mac: str
    Name: str
    NickName: str
    LastSeen: str


class NameCollision(TypedDict):
    Name: str
    Addresses: list[str]


class NatReport(TypedDict):
    """This host as its neighbours see it (`mesh.nat.status.NatStatus`)."""

    Traversal: bool
    BehindNAT: bool | None
    LocalAddresses: list[str]
    PublicAddresses: list[str]
    ReflexiveAddresses: list[str]
    Mapping: str
    PreservesPort: bool | None
    AcceptsConnections: bool


class ForwardingReport(TypedDict, total=False):
    """The fields of `Router` that the daemon adds. Each data path provides its own."""

    Interface: str
    CaptureStats: dict[str, int]
    MACs: list[LearnedMac] | None
    MACCount: int
    Frames: dict[str, int]
    Namesakes: list[NameCollision] | None
    Guards: dict[str, int]  # the mesh's refusal counters
    Fastdp: FastdpReport | None
    # Whether `--conn-limit` prevents further connections that discovery or a peer would make.
    AtConnectionLimit: bool
    Sparse: bool  # whether most links are opened on demand
    OlderPeers: list[str] | None  # in a sparse mesh: the nicknames of neighbours that list all their links
    FastdpProblem: str
    ESPProblem: str  # why the kernel cannot encrypt frames although the router has a password
    Sleeve: SleeveReport
    TCPFallback: dict[str, int]
    Paths: list[PathReport] | None
    NAT: NatReport
    Server: bool  # false for an observer, and on Kubernetes
    Failover: dict[str, int]


class SilentPeer(TypedDict):
    """A peer that is still in the topology, although no path to it answers (`weave_py.router.monitor.silence`)."""

    Name: str
    GivenAddress: str  # empty unless the operator has named it as a peer of this host


class AbsentPeer(TypedDict):
    """A peer that is not connected (`mesh.topology.states`). One that is gone is listed while it owns addresses."""

    Name: str
    NickName: str
    State: str  # "router away" or "gone"
    # Whether that is a fault: it is a server or a Kubernetes node, or its addresses are needed, and it has no excuse.
    Missed: bool
    Error: NotRequired[str]  # why a handshake with its address has failed lately, in either direction; or empty


class FailedTarget(TypedDict):
    """What is known about an address at which a connection has failed."""

    Peer: str  # the peer that was last connected there; this and `NickName` may be empty
    NickName: str
    Given: bool  # whether the operator has named it, rather than discovery or an earlier connection


class RouterReport(MeshReport, ForwardingReport):
    pass


# --- Agreement ---


class DigestReport(TypedDict):
    Digest: str
    Count: int


class SubjectReport(TypedDict):
    Subject: str
    Ours: DigestReport | None
    Agree: int
    Differ: int
    Unknown: int


class Difference(TypedDict):
    Subject: str
    Since: str
    Lasting: bool
    Theirs: DigestReport
    Ours: DigestReport


class PeerAgreement(TypedDict):
    Name: str
    NickName: str
    Says: list[str]
    Heard: str | None
    ClockSkew: float | None  # seconds that the peer's clock is ahead
    ByGossip: bool
    Differs: list[Difference]


class AgreementReport(TypedDict):
    Agreed: bool
    Subjects: list[SubjectReport]
    Peers: list[PeerAgreement]


# --- the host and its containers ---


class ExposedAddress(TypedDict):
    Address: str
    Masquerade: bool


class OpenBridge(TypedDict):
    Name: str
    Reason: str
    HasContainers: bool


class BridgedPeer(TypedDict):
    Bridge: str
    Address: str


class ExposureReport(TypedDict):
    Addresses: list[ExposedAddress]
    Found: list[str]
    IPv6: list[str]
    NamesAddress: str
    NoMasqueradeTo: list[str]
    Obstacles: list[str]
    OpenBridges: list[OpenBridge]
    BridgedPeers: list[BridgedPeer]
    RouteFrom: NotRequired[list[str] | None]  # None: all networks
    NotRouted: NotRequired[int]  # packets from other networks since the router's start
    RouteTo: NotRequired[list[str]]
    NotRoutedOut: NotRequired[int]  # the same for packets of other hosts to other networks
    Drops: dict[str, int]


class RouteRow(TypedDict):
    Target: str  # a network, a DNS domain, or "exit"
    Via: str
    State: str
    Reason: str


class RoutesReport(TypedDict):
    Routes: list[RouteRow]
    Exits: list[str]  # the chosen ones, in order of preference


class RouteExportReport(TypedDict):
    Table: int
    Prefixes: list[str]
    Problem: str  # why the table lacks this host's prefixes; otherwise empty


class BridgeRepair(TypedDict):
    Time: str
    What: str


class BridgeReport(TypedDict):
    Repairs: list[BridgeRepair]
    Failures: list[str]


class FilteredContainer(TypedDict):
    Port: str
    Container: str
    Dropped: dict[str, int]


class BindingsReport(TypedDict):
    """The table of address bindings. Its maps give the hosts that claim an address."""

    Own: int
    Known: int
    Contested: dict[str, list[str]]
    Duplicates: dict[str, list[str]]
    DuplicateMACs: dict[str, list[str]]
    Truncated: NotRequired[list[str]]  # the hosts of which some addresses exceed the table's limits
    Filtered: NotRequired[list[FilteredContainer]]  # containers other than pods that sent from foreign addresses
    Problems: list[str]


class FlowCacheReport(TypedDict):
    """The optional fields are present while the router has eBPF programs and the cache is not off."""

    Mode: str
    Protocols: list[str]
    Problem: str
    TCPProblem: NotRequired[str]
    TCPRemedy: NotRequired[str]
    Suspended: NotRequired[str]  # the capture or rule because of which a protocol is not cached
    JudgingRules: NotRequired[list[str]]  # the first foreign rules whose verdict differs between a flow's packets
    CountingRules: NotRequired[list[str]]  # and those that only count or log them
    RulesProblem: NotRequired[str]  # why they are unknown
    Ports: NotRequired[list[str]]
    UncachedPorts: NotRequired[dict[str, str]]  # with the reason
    PreviousSysctls: NotRequired[dict[str, int]]  # what `weave reset` restores
    Counts: NotRequired[dict[str, int]]


class MulticastReport(TypedDict):
    Groups: None
    Unpruned: list[str]


class FilteredPort(TypedDict):
    Port: str
    Alias: str
    Pod: NotRequired[str]  # NAMESPACE/NAME; empty outside Kubernetes
    AnySource: bool
    Dropped: dict[str, int]


class AntiSpoofingReport(TypedDict):
    Problem: str
    Ports: list[FilteredPort]
    Ended: dict[str, int]  # the drops of pods that no longer exist


class CniReport(TypedDict):
    Socket: str
    Calls: dict[str, dict[str, int]]  # by verb, then by outcome
    Guards: AntiSpoofingReport
    ExpectsPolicy: NotRequired[bool]  # whether a pod's start waits for weave-npc


class PluginReport(TypedDict):
    DriverName: str
    MeshDriverName: str
    EngineSocket: str
    EngineAnswers: bool
    Calls: dict[str, dict[str, int]]  # by call, then by outcome
    # These are present while Docker's engine answers.
    NetworkRefusal: NotRequired[str]
    NetworkLacksIPv6: NotRequired[bool]
    NetworkOutsideRange: NotRequired[bool]
    NetworksOfOtherDrivers: NotRequired[list[str]]


# --- the process ---


class StateReport(TypedDict):
    Path: str
    Imported: str | None
    Lost: str | None
    WeaveNetWrote: str
    Unlinked: NotRequired[bool]


class FindingReport(TypedDict):
    Code: str
    Registered: NotRequired[bool]  # set by the code that has the problem, and not found by a check
    Check: str
    Severity: str
    What: str
    Remedy: str
    Since: str
    Fault: NotRequired[str]  # for this and `Peers`, see `weave_py.shared.runtime.finding.Finding`
    Peers: NotRequired[dict[str, str]]


class LogReport(TypedDict):
    LeftOut: int


class SecretReport(TypedDict):
    """How the router's passwords relate to the Secret that it follows (`node.password_secret.SecretState`)."""

    Name: str
    State: str
    Waiting: list[str]
    Error: str


class ClusterReport(TypedDict):
    Problem: str
    Code: NotRequired[str]  # of `Problem`: unknown-node, certificate, http-STATUS, or empty
    Secret: NotRequired[SecretReport]
    ServiceRanges: NotRequired[list[str]]  # if they are known
    DetachedPods: NotRequired[list[str]]  # running pods without a port, as NAMESPACE/NAME
    DownNodes: NotRequired[dict[str, str]]  # the IP addresses of the nodes whose kubelet is not alive, by name
    NodesWithAnotherRing: NotRequired[dict[str, str]]  # likewise
    NodesToReset: NotRequired[list[str]]  # the nodes of all rings but the one that stays


class ClusterProblem(TypedDict):
    Code: str
    Reason: str
    Remedy: str


class JoinedCluster(TypedDict):
    Name: str
    State: str
    Aliases: list[str]
    Services: int  # exported by that cluster
    Endpoints: int
    Problem: NotRequired[ClusterProblem]


class ClusterSetReport(TypedDict):
    """Joined Kubernetes clusters."""

    Local: JoinedCluster | None
    Others: list[JoinedCluster]
    Gateway: str  # the pod that wrote the states
    Stale: bool  # no gateway is active, and the states are the last that one wrote
    SharedNode: NotRequired[str]  # the node of both gateways, if the cluster has others
    Routed: list[str]  # the aliases for which this node has routes
    NextHops: list[str]
    Problems: list[ClusterProblem]  # of this node


class ListenerReport(TypedDict):
    Host: str  # empty: all addresses
    RequiresPassword: bool
    IsOpen: bool  # everybody may join without a password
    EncryptsFrames: bool  # apart from those within the trusted subnets


class HostKeysReport(TypedDict):
    Label: str  # the name under which this host was invited
    Authority: str  # a hash of its public key
    Required: bool
    Revocations: int
    RevokedPeers: list[str]  # the peers of which a key was revoked; one may have joined again with a new key
    IsRevoked: bool  # whether this host's own key is
    PeersWithoutKey: list[str]  # the neighbours that only --keys-optional admits


class RawSocketGuardReport(TypedDict):
    Problem: str  # why pods on the host's network can have frames encapsulated; empty if they cannot


class Report(TypedDict, total=False):
    """The whole report, or the sections that one component contributes to it."""

    Ready: bool
    Version: str
    VersionCheck: dict[str, bool | str]
    Router: RouterReport
    IPAM: IpamReport
    DNS: DnsReport
    Exposure: ExposureReport
    Agreement: AgreementReport
    Multicast: MulticastReport
    Bindings: BindingsReport
    State: StateReport
    HTTP: HttpReport
    Problems: list[str]  # one line for each task that failed
    Log: LogReport
    FailedTasks: list[str]  # the task of each of `Problems`, if there are any
    Findings: list[FindingReport]
    Bridge: BridgeReport
    Remarks: list[str]  # settings that are valid but probably a mistake
    Listener: ListenerReport
    HostKeys: HostKeysReport  # only with --key-file
    RawSocketGuard: RawSocketGuardReport  # only on a node
    CNI: CniReport
    Plugin: PluginReport
    Cluster: ClusterReport
    ClusterSet: ClusterSetReport
    FlowCache: FlowCacheReport
    RouteExport: RouteExportReport
    Routes: RoutesReport  # absent while there are none
    Silent: list[SilentPeer]  # absent while there are none
    Absent: list[AbsentPeer]  # omitted while all peers are connected
    FailedTargets: dict[str, FailedTarget]  # by address; omitted while there are none
    # The peers whose absence or silence is no finding: they restart by plan, were removed, or were lost a moment ago.
    Excused: list[str]
    Converging: bool  # present only for a few seconds after a change of the topology
    CutOff: bool  # present only if all peers have fallen silent together
