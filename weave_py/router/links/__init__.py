"""The links to other routers: runs `mesh` and the data paths, and keeps their peers and passwords.

`component` runs the connections, and `datapaths` builds what carries frames over them. `tunnel_guard` and
`raw_socket_guard` keep other senders on this host out of the tunnel.
"""
