"""Docker: a libnetwork plugin with a network driver and an IPAM driver, and DNS names that track Docker's events."""
