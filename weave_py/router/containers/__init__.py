"""The containers on this host's bridge, whichever runtime has attached them.

`table` has one record for each of their interfaces, and `reconcile` decides from it when leases and names end.
`bindings` advertises their addresses to the mesh, and `released_addresses` clears what an address's previous owner has
left on any host.
"""
