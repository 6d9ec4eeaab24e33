"""Network devices, packet rules and namespaces of this host: bridge, TAP, containers' veths."""
