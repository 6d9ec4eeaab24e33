"""Runs address allocation (`weave_py.ipam`) in the router, and serves it over HTTP."""
