"""The benchmark `sites`: failover, NAT traversal and the choice of relays, beside Nebula."""
