"""Forwarding of frames: MAC table, forwarding decisions, and the choice between data paths."""
