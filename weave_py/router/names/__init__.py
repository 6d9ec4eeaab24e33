"""Runs the DNS service (`dns`) in the router: its addresses, its clients, its HTTP routes and its commands."""
