"""Every check of `weave doctor`, in the order in which findings are shown.

To add one, write a function that takes the `Host` and yields findings, and give it a row in the table:

    def swapped_ports(host: Host) -> Iterator[Finding]:
        if ...:
            yield error("ports 1 and 2 are swapped", "weave connect --replace ...", fix=swap_them)

    Check("ports", swapped_ports, root=True),

Put it into the module of its subject, or into a new one. It can ask the kernel, read files, or read the router's
report, `host.said`. An OSError or HostError is shown as "not checked". `weave doctor` runs it, the router repeats it
(log, report, metrics); `weave doctor --fix` calls `fix`.
"""

from weave_py.doctor import (
    bridge,
    cluster,
    cni,
    containers,
    docker,
    firewall,
    http,
    inet6,
    kernel,
    leftovers,
    mesh,
    mtu,
    policy,
    ports,
    routing,
    state,
    tasks,
)
from weave_py.doctor.check import Check

CHECKS: tuple[Check, ...] = (
    Check("kernel", kernel.version, root=True),
    Check("kernel", kernel.features, root=True, watched=False),
    Check("kernel", kernel.without_fastdp, router=True),
    Check("kernel", kernel.settings_kept, root=True, router=True),
    Check("ports", ports.taken, root=True, watched=False),
    Check("forwarding", firewall.foreign_chains, root=True, kernel=True),
    Check("firewall", firewall.firewalld, root=True, kernel=True),
    Check("firewall", firewall.input_dropped, root=True, kernel=True),
    Check("firewall", firewall.input_filtered, root=True, router=True),
    Check("firewall", firewall.mesh_ports, root=True, router=True),
    Check("firewall", firewall.find_shared_bridges, router=True),
    Check("routes", routing.detours, kernel=True),
    Check("routes", routing.forwarding_off, router=True),
    Check("routes", leftovers.routes, kernel=True),
    Check("routes", inet6.way_out, router=True),
    Check("leftovers", leftovers.networks, root=True, kernel=True),
    Check("bridge", bridge.missing, router=True),
    Check("bridge", bridge.disturbed, router=True),
    Check("bridge", bridge.left_over, router=True),
    Check("mtu", mtu.bridge, router=True),
    Check("mtu", mtu.narrow_links, router=True),
    Check("mtu", inet6.prefix, router=True),
    Check("clock", mesh.clocks, router=True),
    Check("names", mesh.name_collisions, router=True),
    Check("names", mesh.namesakes, router=True),
    Check("names", mesh.nicknames, router=True),
    Check("names", mesh.upstream_servers, router=True),
    Check("names", mesh.name_service, router=True),
    Check("connections", mesh.connections, router=True),
    Check("connections", http.refused, router=True),
    Check("connections", containers.foreign_frames, router=True),
    Check("connections", containers.many_addresses, router=True),
    Check("pods", containers.forged_sources, router=True),
    Check("pods", containers.mesh_ports, router=True),
    Check("settings", mesh.remarks, router=True),
    Check("connections", mesh.guards, router=True),
    Check("agreement", mesh.one_sided_links, router=True),
    Check("agreement", mesh.differences, router=True),
    Check("ring", mesh.ring, router=True),
    Check("ring", mesh.duplicate_addresses, router=True),
    Check("pods", cni.configurations),
    Check("cluster", cluster.not_followed, router=True),
    Check("policy", policy.not_enforced),
    Check("docker", docker.plugin, router=True),
    Check("docker", docker.unit_order, router=True),
    Check("docker", docker.networks, router=True),
    Check("docker", docker.live_restore, router=True, root=True, watched=False),
    Check("state", tasks.find_failed_tasks, router=True),
    Check("state", state.files),
    Check("state", state.old_devices, router=True, kernel=True),
    Check("state", mesh.lost_state, router=True),
    Check("state", mesh.orphans, router=True),
    Check("state", inet6.only_ipv4, router=True, root=True, watched=False),
)

SUBJECTS = tuple(dict.fromkeys(check.subject for check in CHECKS))
