"""Mechanisms that several programs use, and that know nothing of the router's components."""
