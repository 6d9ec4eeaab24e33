"""What direct routing knows about the path to one neighbour. The links and their prober share it."""

from dataclasses import dataclass, field

from fastdp.direct.path import DirectPath, DirectState
from fastdp.forwarder import FastForwarder
from fastdp.offload_maps import Exit
from fastdp.underlay import Neighbour

# IP families by the length of their addresses, in the order of `KernelLink.direct_until`.
FAMILIES = {4: "IPv4", 16: "IPv6"}
NO_ADDRESSES = "this host or the peer has no container address"


@dataclass(slots=True, eq=False, repr=False)
class DirectNeighbour:
    """A link whose two ends offer direct routing."""

    underlay: Neighbour
    # How the link's VXLAN packets were last seen to leave the host.
    exit: Exit | None = None
    # VXLAN packets no longer leave through the expected interface.
    is_diverted: bool = False
    # Another host has the same exit, so the next hop is a gateway that answers ARP for both.
    shares_exit: bool = False
    # A change of this number moves all open TCP connections to VXLAN.
    epoch: int = 0
    paths: dict[int, DirectPath] = field(default_factory=dict)  # by the keys of `FAMILIES`
    packets: int = 0  # the kernel's count of outgoing packets, as last read
    in_use_until: float = 0.0
    fallbacks: int = 0  # how often lost probes have returned the link to VXLAN

    @property
    def link(self) -> FastForwarder:
        return self.underlay.link

    @property
    def is_routed(self) -> bool:
        return self.underlay.hop.is_gateway or self.shares_exit

    def forget_paths(self) -> None:
        """Make the link prove its paths anew. TCP segments may take another way meanwhile, so a new epoch begins."""
        self.epoch += bool(self.paths)
        self.paths.clear()

    def is_busy(self, now: float) -> bool:
        """Return whether the link needs a round of probes each second."""
        return now < self.in_use_until or any(path.is_undecided for path in self.paths.values())

    def explain_paths(self) -> str:
        """Return why a link without obstacles does not route every IP family directly, or ""."""
        if not self.underlay.may_send:
            return "the router has a password"
        if not self.underlay.usable:
            return "fastdp does not work"
        if not self.paths:
            return NO_ADDRESSES
        reasons = []
        for size, path in self.paths.items():
            if path.lost:
                reasons.append(f"{FAMILIES[size]} probes are lost ({', '.join(kind.name for kind in path.lost)})")
            elif path.state is not DirectState.DIRECT:
                reasons.append(f"{FAMILIES[size]} is being probed")
        return "; ".join(reasons)
