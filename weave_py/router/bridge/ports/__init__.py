"""The network interfaces of containers: attachment, discovery and configuration."""
