"""The components of the daemon: one module for each feature."""
