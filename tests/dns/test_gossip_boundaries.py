"""When the gossip channel of names encodes its table anew, and which messages it recognises without decoding."""

from dns.entries import NameEntry
from dns.gossip_wire import NameFamily, NamesMessage, decode, encode, encode_entries, unwrap_entries
from dns.table import TOMBSTONE_LIFE_S
from tests.dns.names import NOW, cases
from tests.dns.scenario import OTHER, Scenario


def test_purged_tombstone_is_no_longer_gossiped() -> None:
    scenario = Scenario(cases("entry_operations.json")[0])
    scenario.table.add("a.weave.local.", "c1", 1)
    scenario.table.delete(NOW)
    for now, count in ((NOW, 1), (NOW + TOMBSTONE_LIFE_S + 1, 0)):
        scenario.table.purge(now)
        assert len(decode(NameFamily.V4, scenario.channel.gossip()).entries) == count


def test_message_is_unwrapped_only_if_its_length_is_right() -> None:
    entries = [NameEntry("a.weave.local.", OTHER, "c1", 1)]
    message = encode(NameFamily.V4, NamesMessage(NOW, entries))
    assert unwrap_entries(message) == (NOW, encode_entries(entries))
    assert unwrap_entries(message[:-1]) is None
