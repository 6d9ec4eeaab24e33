"""Finds the netfilter rules of other programs that must see every packet of a flow, unlike the cache's samples."""
