"""Errors that the network plugin returns to Docker's engine."""


class PluginError(Exception):
    """One line, which the engine shows to the user of the `docker` command."""
