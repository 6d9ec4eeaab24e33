"""Errors in objects of the cluster."""


class PolicyError(Exception):
    """A policy is invalid; the text names the field, its value, and what is expected."""
