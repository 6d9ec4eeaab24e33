"""This host's side of the overlay: the bridge with its ports and addresses, VXLAN devices, and packet rules.

All of these outlive the router, so each module compares the kernel's state with what it should be, and changes only the
difference. `watch` and `exposure` repeat that whenever another program interferes.

Unless a function is given a namespace, it acts in the network namespace of the calling thread. MTUs are in bytes.
"""
