"""Invitations in the router: it keeps those of `weave invite`, and answers or relays the requests of `weave join`."""
