"""Errors that the network plugin returns to Docker's engine."""


class PluginError(Exception):
    """A call failed. The engine shows the one-line message to the user of the `docker` command."""
