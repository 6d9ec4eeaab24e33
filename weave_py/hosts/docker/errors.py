"""Errors of the network plugin, and of attaching Docker's containers. Sans-IO."""


class PluginError(Exception):
    """A call failed. The engine shows the one-line message to the user of the `docker` command."""


class AddressUnavailableError(Exception):
    """A running container cannot get the address that it requests now, but may later. The message is one line."""
