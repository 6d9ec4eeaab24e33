"""Encoding of topology gossip, compared with captured bytes; the fast decoder agrees with the general one."""

from dataclasses import replace
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from mesh import gob
from mesh.base.names import PeerName
from mesh.base.text import sanitise_text
from mesh.gob import GobError
from mesh.gob import decoder as gob_decoder
from mesh.topology import wire as topology_wire
from mesh.topology.links import ListedLink
from mesh.topology.wire import (
    DESCRIPTORS,
    DecodedEntry,
    decode_entry,
    decode_stream,
    encode_entry,
    encode_messages,
    encode_stream,
    split_entries,
)
from tests.effort import effort
from tests.mesh.topology.peers import described
from tests.vectors import load, vectors

SAMPLES = [
    bytes.fromhex(vector["hex"])
    for file in ("topology.json", "topology-merge.json", "gob-tolerance.json")
    for vector in load("mesh", file)
    if 0 < len(vector["hex"]) < 8000
]


def fast(data: bytes) -> list[DecodedEntry]:
    """The peers that a merge into an empty topology decodes."""
    cut = split_entries(data)
    return decode_stream(data) if cut is None else [decode_entry(pair) for pair in cut.unknown]


def encode(peers: list[DecodedEntry]) -> bytes:
    return encode_stream(encode_messages(encode_entry(peer)) for peer in peers)


def bare(size: int, first: bytes = b"") -> bytes:
    """A gob message: its length, and a body of `size` bytes."""
    return gob.encode_bytes(first + b"\0" * (size - len(first)))


@vectors("mesh", "topology.json")
def test_weave_nets_bytes_decode_to_expected_peers(vector: dict[str, Any]) -> None:
    data = bytes.fromhex(vector["hex"])
    expected = [described(peer) for peer in vector["peers"]]
    cut = split_entries(data)
    assert (cut is not None) == bool(expected), "the usual descriptors take the fast path"
    assert fast(data) == expected
    assert decode_stream(data) == expected
    again = encode(expected)
    assert decode_stream(again) == expected
    assert fast(again) == expected


@vectors("mesh", "topology.json")
def test_weave_nets_entries_are_relayed_unchanged(vector: dict[str, Any]) -> None:
    cut = split_entries(bytes.fromhex(vector["hex"]))
    for pair in cut.unknown if cut is not None else ():
        peer = decode_entry(pair)
        assert peer.pair == pair == encode_entry(peer)


@vectors("mesh", "gob-tolerance.json")
def test_unusual_streams_are_accepted_or_refused_as_in_weave_net(vector: dict[str, Any]) -> None:
    data = bytes.fromhex(vector["hex"])
    if not vector["accepted"]:
        with pytest.raises(GobError):
            fast(data)
        return
    assert fast(data) == decode_stream(data)


MUTATIONS = st.lists(
    st.tuples(
        st.sampled_from(["set", "insert", "delete", "cut", "append"]), st.integers(0, 1 << 16), st.integers(0, 255)
    ),
    min_size=1,
    max_size=4,
)


def mutate(sample: bytes, mutations: list[tuple[str, int, int]]) -> bytes:
    data = bytearray(sample)
    for what, where, value in mutations:
        at = where % len(data) if data else 0
        if what == "insert" or not data:
            data.insert(at, value)
        elif what == "set":
            data[at] = value
        elif what == "delete":
            del data[at]
        elif what == "cut":
            del data[at:]
        else:
            data.append(value)
    return bytes(data)


def outcome(decode: Any, data: bytes) -> list[DecodedEntry] | str:
    try:
        return list(decode(data))
    except GobError:
        return "refused"


@settings(max_examples=effort(400, 100))
@given(st.sampled_from(SAMPLES), MUTATIONS)
def test_both_decoders_agree_on_mutated_bytes(sample: bytes, mutations: list[tuple[str, int, int]]) -> None:
    data = mutate(sample, mutations)
    assert outcome(fast, data) == outcome(decode_stream, data)


@settings(max_examples=effort(200, 60))
@given(st.binary(max_size=200))
def test_both_decoders_agree_on_any_bytes_after_our_descriptors(garbage: bytes) -> None:
    for data in (garbage, DESCRIPTORS + garbage):
        assert outcome(fast, data) == outcome(decode_stream, data)


LINK = st.builds(
    ListedLink,
    st.integers(0, (1 << 48) - 1).map(PeerName),
    st.text(max_size=6) | st.just("10.0.0.1:6783") | st.just("[fe80::1%eth0]:6783") | st.just("x" * 200),
    st.booleans(),
    st.booleans(),
)
PEER = st.builds(
    DecodedEntry,
    st.integers(0, (1 << 48) - 1).map(PeerName),
    st.text(max_size=8) | st.just("n" * 300),
    st.integers(0, (1 << 64) - 1),
    st.integers(0, (1 << 64) - 1),
    st.integers(0, 65535),
    st.booleans(),
    st.lists(LINK, max_size=5).map(lambda links: {link.remote: link for link in links}),
)


def legible_peer(peer: DecodedEntry) -> DecodedEntry:
    links = {name: link._replace(address=sanitise_text(link.address)) for name, link in peer.links.items()}
    return replace(peer, nickname=sanitise_text(peer.nickname), links=links)


@given(st.lists(PEER, max_size=5))
def test_encoded_peers_decode_to_the_same_peers(peers: list[DecodedEntry]) -> None:
    data = encode(peers)
    shown = [legible_peer(peer) for peer in peers]
    assert decode_stream(data) == shown
    assert fast(data) == shown


@given(PEER)
def test_entry_keeps_received_bytes_only_if_canonical(peer: DecodedEntry) -> None:
    """Unprintable text is still relayed as it was received."""
    pair = encode_entry(peer)
    assert decode_entry(pair).pair in (None, pair)


def test_noncanonical_bytes_are_not_relayed() -> None:
    peer = DecodedEntry(PeerName(2), "two", 7, 1, 0, True, {PeerName(3): ListedLink(PeerName(3), "a:1", True, True)})
    pair = encode_entry(peer)
    explicit_zero = pair.summary.replace(b"\2\1\0", b"\1\0\1\1\0")
    assert explicit_zero != pair.summary
    twice = b"\2" + pair.links[1:] * 2
    for odd in (pair._replace(summary=explicit_zero), pair._replace(links=twice)):
        assert decode_entry(odd) == peer
        assert decode_entry(odd).pair is None


def test_known_summaries_are_not_decoded_again() -> None:
    peers = [described(peer) for peer in load("mesh", "topology.json")[6]["peers"]]
    known = {encode_entry(peer).summary: peer.name for peer in peers[1:]}
    cut = split_entries(encode(peers), known)
    assert cut is not None
    assert cut.known == [peer.name for peer in peers[1:]]
    assert [decode_entry(pair) for pair in cut.unknown] == peers[:1]


def test_names_of_any_length_are_cut_to_48_bits() -> None:
    summary = topology_wire._Summary(b"\x01\x02" + b"\0" * 5 + b"\x09", "long", 1, 1)
    links = [topology_wire._LinkSummary(b"\xff" * 9, "a:1")]
    data = gob.Encoder().add(topology_wire._SUMMARY, summary).add(topology_wire._LINKS, links).done()
    for decoded in (fast(data), decode_stream(data)):
        assert [peer.name for peer in decoded] == [9]
        assert list(decoded[0].links) == [(1 << 48) - 1]


def test_unusual_stream_does_not_disable_fast_path() -> None:
    """The same descriptors with other values before them must not be remembered as unusual."""
    topology_wire._prefix_cache.clear()
    usual = encode([DecodedEntry(PeerName(2), "two", 5, 1, 0, True)])
    cut = topology_wire._split_messages(usual)
    only_summary = cut.definitions + gob.encode_bytes(usual[slice(*cut.values[0])])
    swapped = cut.definitions + b"".join(gob.encode_bytes(usual[slice(*span)]) for span in reversed(cut.values))
    assert fast(only_summary) == []
    with pytest.raises(GobError):
        fast(swapped)
    assert split_entries(usual) is not None


def messages(peer: DecodedEntry) -> tuple[list[bytes], bytes, bytes]:
    """One described peer as the definitions, the summary and the links of its stream."""
    usual = encode([peer])
    cut = topology_wire._split_messages(usual)
    definitions = []
    cursor = gob.Cursor(cut.definitions)
    while cursor.position < cursor.end:
        definitions.append(gob.encode_bytes(cursor.read_bytes()))
    summary, links = (gob.encode_bytes(usual[slice(*span)]) for span in cut.values)
    return definitions, summary, links


def test_descriptors_must_precede_their_values() -> None:
    (of_summary, *of_links), summary, links = messages(DecodedEntry(PeerName(2), "two", 5, 1, 0, True))
    as_released = [of_summary, summary, *of_links, links]
    assert [peer.name for peer in fast(b"".join(as_released))] == [2]
    for late in ([summary, of_summary, *of_links, links], [of_summary, summary, links, *of_links]):
        data = b"".join(late)
        with pytest.raises(GobError):
            fast(data)
        with pytest.raises(GobError):
            decode_stream(data)


def test_summary_without_links_is_ignored_but_must_be_valid() -> None:
    definitions, summary, links = messages(DecodedEntry(PeerName(2), "two", 5, 1, 0, True))
    whole = b"".join([*definitions, summary, links])
    assert [peer.name for peer in fast(whole + summary)] == [2]
    malformed = summary[:3] + b"\x70" + summary[4:]
    with pytest.raises(GobError):
        fast(whole + malformed)
    with pytest.raises(GobError):
        decode_stream(whole + malformed)


def test_wrong_lengths_with_right_sum_are_not_trusted() -> None:
    links = {PeerName(n): ListedLink(PeerName(n), address, True, True) for n, address in ((3, "a"), (4, "bcd"))}
    definitions, summary, right = messages(DecodedEntry(PeerName(2), "two", 5, 1, 0, True, links))
    wrong = right.replace(b"\1\1a", b"\1\2a").replace(b"\1\3bcd", b"\1\2bcd")
    assert len(wrong) == len(right) and wrong != right
    data = b"".join([*definitions, summary, wrong])
    assert outcome(fast, data) == outcome(decode_stream, data) == "refused"


def test_oversized_descriptors_are_not_cached() -> None:
    topology_wire._prefix_cache.clear()
    gob_decoder._plans.clear()
    fields = [gob.StructField(f"F{number}", f"F{number}", gob.UINT) for number in range(2000)]
    bulky = gob.Struct("peerSummary")
    bulky.fields = [gob.StructField("NameByte", "name", gob.BYTES), *fields]
    data = gob.Encoder().add(bulky, {"name": b"\0" * 6}).add(topology_wire._LINKS, []).done()
    assert [peer.name for peer in fast(data)] == [0]
    assert not topology_wire._prefix_cache
    assert not [key for key in gob_decoder._plans if len(key[2]) > 4096]


@pytest.mark.parametrize(
    "data",
    [b"\xff", b"\xf8" + b"\xff" * 8, bare(1), bare(3, b"\x04\x00"), b"\x7f", DESCRIPTORS[:-1], DESCRIPTORS + b"\x05"],
    ids=["no length", "huge length", "no type", "a string", "cut short", "cut descriptors", "cut value"],
)
def test_malformed_stream_is_refused(data: bytes) -> None:
    with pytest.raises(GobError):
        fast(data)
    with pytest.raises(GobError):
        decode_stream(data)
