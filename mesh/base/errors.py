"""Errors of the mesh. `ProtocolError`: the peer sent wrong bytes, which ends its connection and nothing else."""


class MeshError(Exception):
    """The reason why a connection ends; status and log show the text."""


class ProtocolError(MeshError):
    """The peer broke the protocol."""


class QuotingError(ProtocolError):
    """A ProtocolError whose text quotes the peer; `own_words` gives the text without the quotation."""

    def __init__(self, own_words: str, text: str) -> None:
        super().__init__(text)
        self.own_words = own_words


class SilenceError(ProtocolError):
    """The peer was silent for too long; mostly a fault of the network."""


class UnreadError(MeshError):
    """The peer does not read what it is sent."""


class AddressGoneError(MeshError):
    """This host no longer has the address that the connection is from."""


class NamesakeError(MeshError):
    """Another host has the peer's name, or ours."""


class LoweredError(ProtocolError):
    """The versions or features of a handshake were changed on the way between two peers."""


def own_words(error: Exception) -> str:
    """An error's text without anything that the peer sent."""
    return error.own_words if isinstance(error, QuotingError) else str(error)
