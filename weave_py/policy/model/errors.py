"""Errors in Kubernetes objects."""


class PolicyError(Exception):
    """A policy is invalid; the text names the field, its value, and what is expected."""
