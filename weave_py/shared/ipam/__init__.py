"""IP address management (IPAM): peers divide a range by a gossiped ring, and each allocates from its own part.

Sans-IO, except for `service`.
"""
