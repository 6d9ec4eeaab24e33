"""Runs address allocation (`weave_py.shared.ipam`) in the router, and serves it over HTTP."""
