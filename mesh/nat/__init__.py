"""NAT traversal: direct links between peers that cannot open a TCP connection to each other."""
