"""The interfaces that the DNS service uses: the journal of registered names, clients, and their networks."""

from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Protocol

if TYPE_CHECKING:
    from dns.reachability import Scope

# The container of static names, which stay until a user removes them.
STATIC_CONTAINER = "weave:extern"
# The container of the names of a host's own addresses.
HOST_CONTAINER = "weave:expose"
# The subdomains that serve as search domains (`dns.authoritative`).
HOSTS_LABEL, SHORT_LABEL = "hosts", "short"


class NameJournal(Protocol):
    """Stores the names registered on this host. It is called on a worker thread, one call at a time.

    A row is (hostname as registered, container, address as text). Errors may be of any class, and their text is logged.
    """

    def names(self) -> Sequence[tuple[str, str, str]]:
        """All rows, in the order in which they were added."""

    def add_name(self, hostname: str, container: str, address: str) -> None:
        """Store a row durably; storing it again changes nothing."""

    def remove_name(self, hostname: str, container: str, address: str) -> None:
        """Remove a row durably; no error if it is missing."""


class DnsClient(Protocol):
    """The client of one query. It is hashable by identity."""

    @property
    def tcp(self) -> bool:
        """Whether the client uses TCP, so that responses may be long."""

    @property
    def address(self) -> bytes:
        """The packed address by which its rate and its share of resources are counted."""

    def send(self, response: bytes) -> None:
        """Send the response; no error if the client is gone."""


class ClientNetworks(Protocol):
    """Finds the networks of clients, by their packed addresses."""

    def get_scope(self, client: bytes) -> Scope | None:
        """The client's networks, or None if `request_scope` must find them first."""

    def request_scope(self, client: bytes, done: Callable[[Scope], None]) -> None:
        """Call `done` once with the client's networks, within a second."""
