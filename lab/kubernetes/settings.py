"""The choices for a cluster, and its addresses."""

from dataclasses import dataclass
from typing import Literal

API_PORT = 6443
DNS_ADDRESS = "10.96.0.10"
API_SERVICE_ADDRESS = "10.96.0.1"
# A second address beside the control plane, which is outside the cluster as well.
OUTSIDE_ADDRESS = "192.168.99.2"
# Each pair has an IPv4 and an IPv6 value.
CONTROL_PLANE_ADDRESSES = ("192.168.99.1", "fd99::1")
PREFIX_LENGTHS = (24, 64)
SERVICE_RANGES = ("10.96.0.0/16", "fd96::/108")
POD_RANGES = ("10.32.0.0/12", "fd32::/64")
MAX_NODES = 9


@dataclass(frozen=True, slots=True)
class Settings:
    """`proxy_mode` is that of kube-proxy. Without `dual_stack`, nodes and Services have IPv4 only."""

    nodes: int = 3
    dual_stack: bool = False
    proxy_mode: Literal["iptables", "nftables"] = "iptables"

    def select_families(self, pair: tuple[str, str]) -> tuple[str, ...]:
        """Return the values for the cluster's address families."""
        return pair if self.dual_stack else pair[:1]
