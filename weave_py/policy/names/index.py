"""The DNS names of learned addresses, for display. It follows the kernel's sets, and so works without the learner."""

from linux.netlink.codec import NFGENMSG_SIZE, NLMSG_OVERRUN, decode_string, parse_attributes
from linux.nft.events import watch_tables
from linux.nft.readback import parse_elements
from linux.nft.ruleset import DELELEMENT, DELSET, NEWELEMENT
from linux.nft.wire import NftSession
from weave_py.policy.names.addresses import parse_comment
from weave_py.policy.names.patterns import SET_PREFIXES, is_name_set
from weave_py.policy.names.sets import POLICY_TABLE, list_name_sets, read_set

_BUFFER_BYTES = 4 << 20
_PREFIXES = tuple(prefix.encode() for prefix in SET_PREFIXES.values())


def find_changed_set(kind: int, payload: bytes) -> str:
    """Return the name set that a notification deletes, or whose elements it changes; else an empty string."""
    if kind & 0xFF not in (NEWELEMENT, DELELEMENT, DELSET) or not any(prefix in payload for prefix in _PREFIXES):
        return ""
    attributes = parse_attributes(payload, NFGENMSG_SIZE)
    set_name = decode_string(attributes[2])
    return set_name if decode_string(attributes[1]) == POLICY_TABLE and is_name_set(set_name) else ""


class NameIndex:
    """The learned addresses and their names, kept in step with the kernel's sets.

    Call `read_changes` when the descriptor is readable. Methods raise NftError and OSError.
    """

    def __init__(self) -> None:
        self._events = watch_tables(POLICY_TABLE, include_unwatched=True)
        self._events.reserve_buffers(_BUFFER_BYTES)
        self._channel = NftSession()
        self._addresses: dict[str, set[bytes]] = {}
        self._names: dict[bytes, dict[str, str]] = {}
        self._is_stale = True

    def __len__(self) -> int:
        return len(self._names)

    def fileno(self) -> int:
        return self._events.fileno()

    def close(self) -> None:
        self._events.close()
        self._channel.close()

    def find_names(self, address: bytes) -> tuple[str, ...]:
        return tuple(dict.fromkeys(filter(None, self._names.get(address, {}).values())))

    def read_changes(self) -> None:
        for kind, payload, _ in self._events.read_notifications():
            self._is_stale |= kind == NLMSG_OVERRUN
            if not self._is_stale and (set_name := find_changed_set(kind, payload)):
                self._apply_change(kind & 0xFF, set_name, payload)
        if self._is_stale:
            self._addresses, self._names = {}, {}
            for set_name in list_name_sets(self._channel):
                for element in read_set(self._channel, set_name):
                    self._add_address(set_name, element.key, element.comment)
            self._is_stale = False

    def _apply_change(self, kind: int, set_name: str, payload: bytes) -> None:
        if kind == DELSET:
            for address in self._addresses.pop(set_name, ()):
                self._remove_address(set_name, address)
            return
        for element in parse_elements(parse_attributes(payload, NFGENMSG_SIZE)):
            if kind == NEWELEMENT:
                self._add_address(set_name, element.key, element.comment)
            elif element.key in self._addresses.get(set_name, ()):
                self._addresses[set_name].remove(element.key)
                self._remove_address(set_name, element.key)

    def _add_address(self, set_name: str, address: bytes, comment: str) -> None:
        self._addresses.setdefault(set_name, set()).add(address)
        self._names.setdefault(address, {})[set_name] = parse_comment(comment)[1]

    def _remove_address(self, set_name: str, address: bytes) -> None:
        del self._names[address][set_name]
        if not self._names[address]:
            del self._names[address]
