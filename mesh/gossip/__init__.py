"""Gossip channels, and replicated state on top of them."""
