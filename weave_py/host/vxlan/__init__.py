"""The VXLAN devices of the kernel's data paths."""
