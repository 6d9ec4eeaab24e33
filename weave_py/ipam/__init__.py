"""Address allocation: peers divide an address range by a gossiped ring; each gives out addresses of its own part."""
