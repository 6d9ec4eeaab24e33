"""The graph of peers and links, its gossip, and the routes that are computed from it."""
