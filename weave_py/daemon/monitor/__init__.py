"""Runs the mesh monitor in the daemon, and serves its web UI."""
