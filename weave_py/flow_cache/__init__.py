"""The flow cache: eBPF programs repeat for later packets what the bridge and netfilter decided for a flow.

The programs are in `fastdp`. This package decides where they may run: on the ports whose traffic nothing else must see
(`cached_ports`, `packet_observers`), and for TCP only if conntrack tolerates it (`conntrack_settings`).
"""
