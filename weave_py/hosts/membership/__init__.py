"""Hosts that join a mesh with a token, prove a key on each link, and can be revoked."""
