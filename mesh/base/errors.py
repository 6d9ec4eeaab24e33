"""Errors of the mesh. Each of them ends one connection and nothing else."""


class MeshError(Exception):
    """The reason why a connection ends; status and log show the text."""


class ProtocolError(MeshError):
    """The peer broke the protocol."""


class QuotingError(ProtocolError):
    """A ProtocolError whose text quotes the peer; `unquoted_text` is the text without the quotation."""

    def __init__(self, unquoted_text: str, text: str) -> None:
        super().__init__(text)
        self.unquoted_text = unquoted_text


class PeerTimeoutError(ProtocolError):
    """The peer was silent for too long, which usually is a fault of the network."""


class SlowPeerError(MeshError):
    """The peer does not read what it is sent."""


class AddressGoneError(MeshError):
    """This host no longer has the connection's local address."""


class RenegotiationError(MeshError):
    """One end has changed what it announces, so the handshake is repeated at once. That is no failure."""


class DuplicateError(MeshError):
    """Both peers have dialled, and the other connection stays. That is no failure."""


class GoodbyeError(MeshError):
    """The peer's router has announced that it stops, or that it gives up an idle link. That is no failure."""


class RefusalError(MeshError):
    """The peer is refused, and has been sent the reason."""


class NameCollisionError(RefusalError):
    """Another host has the peer's name, or ours."""


class MeshFullError(RefusalError):
    """The mesh has as many peers as it may have."""

    def __init__(self, limit: int) -> None:
        super().__init__(f"the mesh has reached its limit of {limit} peers: remove one before adding another")


class DowngradeError(ProtocolError):
    """The versions or features of a handshake were altered in transit (a downgrade attack)."""


def unquoted_text(error: Exception) -> str:
    """An error's text without anything that the peer sent."""
    return error.unquoted_text if isinstance(error, QuotingError) else str(error)
