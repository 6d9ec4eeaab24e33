"""DNS for containers: a registry of names that peers gossip, an authoritative server for them, and a forwarder."""
