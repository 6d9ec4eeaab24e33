"""Which records of a response count, and what malformed responses cost."""

from ipaddress import ip_address

import pytest

from dns.message import HEADER, A, MessageError, encode_labels, encode_record
from tests.steps import count_steps
from tests.weave_py.policy.names.packets import respond
from weave_py.policy.names.responses import MAX_CHAIN_NAMES, format_name, parse_response

_QUESTION = b"\1a\3com\0\0\1\0\1"


def summarise(message: bytes) -> tuple[list[str], dict[str, int]] | None:
    found = parse_response(message)
    return found and (
        [*map(format_name, found.names)],
        {str(ip_address(key)): ttl for key, ttl in found.addresses.items()},
    )


def assemble(*records: bytes) -> bytes:
    return HEADER.pack(1, 0x8180, 1, len(records), 0, 0) + _QUESTION + b"".join(records)


def test_addresses_at_the_end_of_the_chain_count_in_any_order_and_case() -> None:
    message = respond(
        "API.example.com",
        "edge.cdn.net. 20 A 192.0.2.1",
        "b.cdn.net. 60 CNAME EDGE.cdn.net.",
        "edge.cdn.net. 30 AAAA 2001:db8::1",
        "api.example.com. 60 CNAME b.cdn.net.",
        "b.cdn.net. 60 A 192.0.2.66",
        "bank.example.org. 60 A 192.0.2.67",
        "!edge.cdn.net. 60 A 192.0.2.68",
    )
    assert summarise(message) == (
        ["api.example.com", "b.cdn.net", "edge.cdn.net"],
        {"192.0.2.1": 20, "2001:db8::1": 30},
    )


@pytest.mark.parametrize(
    "message",
    [
        respond("a.com"),
        respond("a.com", "a.com. 1 A 192.0.2.1", rcode=3),
        respond("a.com", "b.com. 1 A 192.0.2.1"),
        respond("a.com", "a.com. 1 CH A 192.0.2.1"),
        respond("a.com", "a.com. 1 CNAME b.com.", "b.com. 1 CNAME a.com.", "b.com. 1 A 192.0.2.1"),
        assemble(encode_record(b"\xc0\x0c", A, 1, bytes(16))),
        b"\0\1\1" + respond("a.com", "a.com. 1 A 192.0.2.1")[3:],
    ],
    ids=["no data", "error", "other name", "other class", "alias loop", "wrong size", "query"],
)
def test_message_without_an_answer_to_its_question_gives_nothing(message: bytes) -> None:
    assert parse_response(message) is None


@pytest.mark.parametrize("length", [MAX_CHAIN_NAMES, MAX_CHAIN_NAMES + 1])
def test_chain_has_a_maximum_length(length: int) -> None:
    aliases = [f"n{number}.com. 1 CNAME n{number + 1}.com." for number in range(1, length)]
    found = parse_response(respond("n1.com", *aliases, f"n{length}.com. 1 A 192.0.2.1"))
    assert (found is not None) == (length == MAX_CHAIN_NAMES)


def test_only_a_truncated_response_may_end_within_a_record() -> None:
    records = ("a.com. 1 A 192.0.2.1", "a.com. 1 A 192.0.2.2")
    assert summarise(respond("a.com", *records, tc=1, opt=False)[:-1]) == (["a.com"], {"192.0.2.1": 1})
    whole = respond("a.com", *records, opt=False)
    for size in range(len(whole)):
        with pytest.raises(MessageError):
            parse_response(whole[:size])


@pytest.mark.parametrize(
    "owner",
    [b"\xc0\x17", b"\1x\xc0\x17", b"\xc0\x30", b"\x40\0", (b"\x3f" + b"x" * 63) * 4 + b"\0"],
    ids=["pointer to itself", "loop through a label", "forward pointer", "extended label", "long name"],
)
def test_malformed_name_is_refused(owner: bytes) -> None:
    with pytest.raises(MessageError):
        parse_response(assemble(encode_record(owner, A, 1, bytes(4))))


def test_long_chain_of_pointers_is_followed_once() -> None:
    start = HEADER.size + len(_QUESTION) + 12
    pointers = b"\xc0\x0c" + b"".join((0xC000 | start + 2 * number).to_bytes(2, "big") for number in range(8000))
    record = encode_record((0xC000 | start + 16000).to_bytes(2, "big"), A, 1, bytes(4))
    message = assemble(encode_record(b"\xc0\x0c", 16, 1, pointers), *[record] * 3000)
    assert count_steps(lambda: parse_response(message)) < 5 * len(message)
    assert summarise(message) == (["a.com"], {"0.0.0.0": 1})


def test_name_is_formatted_as_printable_text() -> None:
    assert format_name(encode_labels([b'a.b\n"\xff', b"com"])) == "a\\046b\\010\\034\\255.com"


def test_alias_without_addresses_is_returned_with_its_ttl() -> None:
    assert parse_response(respond("a.com", "a.com. 70 CNAME b.com.")) == ((b"\1a\3com\0", b"\1b\3com\0"), {}, (70,))
