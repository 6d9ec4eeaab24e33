"""Interfaces of the Linux kernel: netlink, nftables, eBPF, network namespaces and sysctls."""
