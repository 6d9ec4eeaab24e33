"""Errors of this host, in one line for people."""


class HostError(Exception):
    """Something on this host is wrong; the text says what, which value, and what to do."""
