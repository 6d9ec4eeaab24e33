"""The flow cache: eBPF programs repeat for later packets what the bridge and netfilter decided for a flow.

The programs are in `fastdp`. This package decides where they may run: on the ports whose traffic nothing else must see
(`cached_ports`, `packet_observers`), and for TCP only if conntrack tolerates it (`conntrack_settings`).

docs/internals/data-paths.md has the differences from a plain bridge that operators meet. These rare ones remain too:

- TCP segments with IP options are not followed, so a later one may count as `out-of-window` and be retransmitted.
- A SYN that reuses the ports of a connection which has just ended on another CPU can get the previous translation.
- When a UDP flow's conntrack entry is deleted, a Service's answer that takes more than 0.25 s can be lost.
- A host's first rule with a conntrack helper is noticed only within 10 s, and another tool's tcx program within 10 s
  for every four ports.
"""
