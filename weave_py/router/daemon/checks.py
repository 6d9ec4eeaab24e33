"""The table of all checks of `weave doctor`. An optional feature has its rows in its own `problems`.

To add one, declare its problem, write a function that yields the findings, and give it a row in the table:

    SWAPPED = ProblemType("ports-swapped", "ports", Severity.ERROR, "{subject} are swapped", "weave connect ...")

    def find_swapped_ports(host: CheckedHost) -> Iterator[Finding]:
        if ...:
            yield SWAPPED.describe("ports 1 and 2", fix=swap_ports)

    Check("ports", find_swapped_ports, root=True),

A check can query the kernel, read files, or read the router's report, `host.sections`. An OSError or HostError is shown
as "not checked". `weave doctor` runs it, and the router repeats it for its log, report and metrics.
"""

from weave_py.router.addresses import problems as addresses
from weave_py.router.agreement import problems as agreement
from weave_py.router.bridge.problems import (
    devices,
    exposure,
    firewall,
    inet6,
    leftovers,
    neighbours,
    node_rules,
    routing,
)
from weave_py.router.cni import problems as cni
from weave_py.router.containers import problems as containers
from weave_py.router.daemon.problems import http, kernel, ports, state, tasks
from weave_py.router.links.problems import mesh, mtu, paths
from weave_py.router.names import host_resolver
from weave_py.router.names import problems as names
from weave_py.shared.runtime.check import Check
from weave_py.shared.runtime.hooks import LIST_CHECKS

CHECKS: tuple[Check, ...] = (
    Check("kernel", kernel.find_old_kernel, root=True),
    Check("kernel", kernel.find_missing_features, root=True, watched=False),
    Check("kernel", kernel.find_disabled_fastdp, router=True),
    Check("kernel", kernel.find_read_only_sysctls, root=True, router=True),
    Check("kernel", neighbours.find_full_tables, router=True),
    Check("ports", ports.find_used_ports, root=True, watched=False),
    Check("forwarding", firewall.find_dropping_forward_chains, root=True, kernel=True),
    Check("firewall", firewall.find_unzoned_bridge, root=True, kernel=True),
    Check("firewall", firewall.find_dropped_dns, root=True, kernel=True),
    Check("firewall", firewall.find_dropping_input_chains, root=True, router=True),
    Check("firewall", firewall.find_closed_mesh_ports, root=True, router=True, links=True),
    Check("firewall", node_rules.find_closed_node_ports, root=True, router=True, watched=False),
    Check("firewall", node_rules.find_masquerading_rules, root=True, router=True, watched=False),
    Check("firewall", firewall.find_shared_bridges, router=True),
    Check("routes", routing.find_policy_routes, kernel=True),
    Check("routes", routing.find_disabled_forwarding, router=True),
    Check("routes", exposure.find_unrouted_packets, router=True),
    Check("routes", leftovers.find_overlapping_routes, kernel=True),
    Check("routes", inet6.find_missing_egress, router=True),
    Check("leftovers", leftovers.find_other_networks, root=True, kernel=True),
    Check("bridge", devices.find_missing_objects, router=True),
    Check("bridge", devices.find_interference, router=True),
    Check("bridge", devices.find_inherited_addresses, router=True),
    Check("bridge", containers.find_truncated_bindings, router=True),
    Check("mtu", mtu.find_oversized_bridge, router=True, links=True),
    Check("mtu", mtu.find_narrow_links, router=True, links=True),
    Check("mtu", mtu.find_unequal_mtus, router=True, links=True),
    Check("mtu", inet6.find_unusable_prefix, router=True),
    Check("clock", agreement.find_clock_skew, router=True),
    Check("names", mesh.find_collision_errors, router=True),
    Check("names", mesh.find_name_collisions, router=True),
    Check("names", mesh.find_duplicate_nicknames, router=True),
    Check("names", names.find_missing_upstream, router=True),
    Check("names", names.find_unexposed_upstream, router=True),
    Check("names", names.find_dns_problems, router=True),
    Check("names", host_resolver.find_unresolved_host_name, router=True, watched=False),
    # Among equal symptoms the first one is shown, and an absent host says more than its address.
    Check("connections", addresses.find_absent_servers, router=True, links=True),
    Check("ring", addresses.find_ring_problems, router=True, links=True),
    # Frames over TCP say more than the spare connections beside them, which stay pending.
    Check("connections", paths.find_blocked_udp, router=True, links=True),
    Check("connections", mesh.find_failed_connections, router=True, links=True),
    Check("connections", paths.find_nat_relays, router=True, links=True),
    Check("connections", paths.find_lossy_links, router=True, links=True),
    Check("connections", paths.find_older_peers, router=True),
    Check("connections", paths.find_blocked_esp, router=True),
    Check("connections", http.find_refused_requests, router=True),
    Check("connections", containers.find_spoofed_datagrams, router=True),
    Check("connections", containers.find_mac_flooding, router=True),
    Check("pods", containers.find_spoofed_sources, router=True),
    Check("pods", containers.find_mesh_port_drops, router=True),
    Check("settings", mesh.find_suspect_settings, router=True),
    Check("connections", mesh.find_refusals, router=True),
    Check("agreement", mesh.find_one_sided_links, router=True, links=True),
    Check("agreement", agreement.find_diverged_peers, router=True),
    Check("ring", addresses.find_refused_rings, router=True),
    Check("ring", addresses.find_duplicate_addresses, router=True),
    Check("pods", cni.find_cni_conflicts),
    Check("password", exposure.find_open_mesh, router=True),
    Check("state", tasks.find_dead_router, watched=False),
    Check("state", tasks.find_failed_tasks, router=True),
    Check("state", state.find_disk_problems),
    Check("state", state.find_weave_net_devices, router=True, kernel=True),
    Check("state", state.find_lost_state, router=True),
    Check("state", addresses.find_orphaned_addresses, router=True),
    Check("state", inet6.find_ipv4_only_containers, router=True, root=True, watched=False),
    *(check for list_checks in LIST_CHECKS.load() for check in list_checks()),
    Check("state", tasks.find_registered_problems, router=True, watched=False),
)

# The order in which findings are shown.
SUBJECTS = (
    *("kernel", "ports", "forwarding", "firewall", "routes", "leftovers", "bridge", "mtu", "clock", "names"),
    *("connections", "pods", "settings", "agreement", "ring", "cluster", "password", "policy", "docker", "state"),
)
