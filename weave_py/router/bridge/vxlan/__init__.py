"""The VXLAN devices of the fast data path."""
