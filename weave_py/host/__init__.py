"""This host's side of the overlay: bridge, TAP and VXLAN devices, containers' veths, and firewall rules.

Unless a function is given a namespace, it acts in the network namespace of the calling thread. MTUs are in bytes.
"""
