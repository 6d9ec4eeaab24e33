"""Per-peer VXLAN: the kernel's data path on hosts that accept no eBPF program.

Begin with `fastdp.per_peer.datapath`. A router with eBPF does not import this package; it only removes the devices that
a previous router has left (`fastdp.vxlan_devices`).
"""
