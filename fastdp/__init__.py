"""The kernel data path: VXLAN devices, eBPF programs that forward frames, IPsec, and the anti-spoofing filter."""
