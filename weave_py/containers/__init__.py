"""The containers on this host's bridge, whichever runtime has attached them.

The bridge is the only list of containers. `component` reconciles leases and names with it, `bindings` tells the mesh
which addresses they have, and `vacancies` clears what an address's previous owner has left on any host.
"""
