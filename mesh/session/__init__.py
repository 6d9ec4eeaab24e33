"""One control connection between two peers: handshake, encryption, messages and heartbeats."""
