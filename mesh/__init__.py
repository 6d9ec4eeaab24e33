"""The control plane: connections between routers, gossip, topology and routes.

Sans-IO, except for `tcp`, `tcp_stream` and `fwmark`.
"""
