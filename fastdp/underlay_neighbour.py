"""What is known about the underlay's path to one neighbour. `fastdp.underlay` and its prober share it."""

from dataclasses import dataclass, field

from fastdp.direct_link import DirectPath, DirectState
from fastdp.forwarder import FastForwarder
from fastdp.next_hops import Ends, NextHop
from fastdp.offload_maps import Exit, KernelLink

# IP families by the length of their addresses, in the order of `KernelLink.direct_until`.
FAMILIES = {4: "IPv4", 16: "IPv6"}
NO_ADDRESSES = "this host or the peer has no container address"
_NOT_RESOLVED = NextHop("the next hop is not known yet")


@dataclass(slots=True, eq=False, repr=False)
class Neighbour:
    """One link. `refusal` is why it never routes directly, and `entry` what the kernel has under `short_id`.

    `exit` is how its VXLAN packets were last seen to leave the host, and `is_diverted` that they no longer are.
    """

    link: FastForwarder
    ends: Ends
    refusal: str
    hop: NextHop = _NOT_RESOLVED
    exit: Exit | None = None
    is_diverted: bool = False
    shares_exit: bool = False
    epoch: int = 0
    paths: dict[int, DirectPath] = field(default_factory=dict)
    short_id: int | None = None
    entry: KernelLink | None = None
    usable: bool = False
    may_send: bool = True
    packets: int = 0
    in_use_until: float = 0.0
    fallbacks: int = 0

    @property
    def is_routed(self) -> bool:
        return self.hop.is_gateway or self.shares_exit

    def forget_paths(self) -> None:
        """Make the link prove its paths anew. TCP segments may take another way meanwhile, so a new epoch begins."""
        self.epoch += bool(self.paths)
        self.paths.clear()

    def is_busy(self, now: float) -> bool:
        """Return whether the link needs a round of probes each second."""
        return now < self.in_use_until or any(path.is_undecided for path in self.paths.values())

    def explain_paths(self) -> str:
        """Return why a link without obstacles does not route every IP family directly, or ""."""
        if not self.may_send:
            return "the router has a password"
        if not self.usable:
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
