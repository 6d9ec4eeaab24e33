"""The rows of the table: how each network is set up, and which path its packets must take."""

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

from bench.peers import by_hand
from bench.peers.evidence import WireFormat
from bench.peers.testbed import Testbed
from bench.peers.weave_nodes import ROUTER_MODULE, start_weave
from fastdp.ipsec import find_esp_problem
from linux.netns import run_in_new_namespace


@dataclass(frozen=True, slots=True)
class Row:
    """A network. `bypasses_stack`: the packets of a known flow are neither routed nor filtered by the nodes.

    `find_problem` returns why this kernel cannot run the row, if it cannot.
    """

    title: str
    set_up: Callable[[Testbed], None]
    wire_format: WireFormat
    bypasses_stack: bool = False
    find_problem: Callable[[], str] = lambda: ""

    @property
    def is_encrypted(self) -> bool:
        return self.wire_format not in (WireFormat.PLAIN, WireFormat.VXLAN)


def configure_weave(
    flow_cache: str = "on",
    direct_routing: str = "off",
    *,
    block_esp: bool = False,
    module: str = ROUTER_MODULE,
    **variables: str,
) -> Callable[[Testbed], None]:
    """The defaults are those of the manifest."""
    variables |= {"WEAVE_FLOW_CACHE": flow_cache, "WEAVE_DIRECT_ROUTING": direct_routing}
    return partial(start_weave, variables=variables, block_esp=block_esp, module=module)


def _find_esp_problem() -> str:
    problem = run_in_new_namespace(find_esp_problem)
    return problem and f"the kernel has no ESP ({problem})"


_configure_encrypted = partial(configure_weave, WEAVE_PASSWORD="password of the benchmark")


def _set_up_fallback(testbed: Testbed) -> None:
    """The flow cache needs fastdp's programs, so fastdp is blocked instead of turned off."""
    for node in testbed.nodes:
        testbed.cable.block_fastdp(node.number)
    _configure_encrypted()(testbed)


ROWS = {
    "host": Row("host to host, no rules", by_hand.wire_hosts, WireFormat.PLAIN, bypasses_stack=True),
    "host-gw": Row("Flannel host-gw", by_hand.wire_flannel_host_gw, WireFormat.PLAIN),
    "flannel-vxlan": Row("Flannel vxlan", by_hand.wire_flannel_vxlan, WireFormat.VXLAN),
    "calico": Row("Calico, iptables", by_hand.wire_calico, WireFormat.PLAIN),
    "cilium": Row("Cilium, a lower bound", by_hand.wire_cilium_bound, WireFormat.PLAIN, bypasses_stack=True),
    "off": Row("weave_py, VXLAN, no flow cache", configure_weave("off"), WireFormat.VXLAN),
    "vxlan": Row("weave_py, VXLAN", configure_weave(), WireFormat.VXLAN, bypasses_stack=True),
    "direct": Row("weave_py, direct routing", configure_weave("on", "auto"), WireFormat.PLAIN, bypasses_stack=True),
    "wireguard": Row(
        "Flannel wireguard",
        by_hand.wire_flannel_wireguard,
        WireFormat.WIREGUARD,
        find_problem=by_hand.find_wireguard_problem,
    ),
    "esp": Row("weave_py, ESP", _configure_encrypted(), WireFormat.ESP, True, _find_esp_problem),
    "esp-udp": Row(
        "weave_py, ESP in UDP", _configure_encrypted(block_esp=True), WireFormat.ESP_IN_UDP, True, _find_esp_problem
    ),
    "sleeve": Row("weave_py, encrypted sleeve", _configure_encrypted("off", WEAVE_NO_FASTDP="1"), WireFormat.SLEEVE),
    "sleeve-cached": Row("weave_py, sleeve, flow cache", _set_up_fallback, WireFormat.SLEEVE, bypasses_stack=True),
}
