"""Fuzz targets for the DNS responses from which network policy learns addresses, and for their packets."""

from dns.message import MessageError
from tests.fuzz.target import Target
from tests.weave_py.policy.names.packets import SYN, frame, make_datagram, make_segment, respond, wrap_ip
from weave_py.policy.names.addresses import LearnedAddresses, parse_comment
from weave_py.policy.names.patterns import SET_PREFIXES, make_set_name
from weave_py.policy.names.responses import parse_response
from weave_py.policy.names.streams import MessageExtractor

_SETS = [make_set_name(pattern, size) for pattern in ("a.example.com", "*.example.com") for size in SET_PREFIXES]
_RESPONSE = respond(
    "a.example.com",
    "a.example.com. 5 CNAME b.example.com.",
    "b.example.com. 5 A 192.0.2.1",
    "b.example.com. 900 AAAA 2001:db8::1",
)


def _learn_response(message: bytes) -> None:
    """Whatever is learned fits into a set's element."""
    learned = LearnedAddresses(300)
    for set_name in _SETS:
        learned.add_set(set_name, (), 0)
    if resolution := parse_response(message):
        learned.learn(resolution, 0)
    for set_name, addresses in learned.take_changes().items():
        for address in addresses:
            assert set_name.startswith(SET_PREFIXES[len(address)])
            comment = learned.format_comment(set_name, address)
            assert comment.isascii() and comment.isprintable() and len(comment) < 128 and parse_comment(comment)[0]


def _extract_messages(packets: bytes) -> None:
    """Each packet follows its length in two bytes."""
    extractor, position = MessageExtractor(), 0
    while position < len(packets):
        start = position + 2
        position = start + int.from_bytes(packets[start - 2 : start], "big")
        extractor.extract_messages(packets[start:position])


_STREAM = frame(_RESPONSE)
TARGETS = {
    "names.response": Target(_learn_response, (MessageError,), [_RESPONSE], steps_per_byte=20),
    "names.packets": Target(
        _extract_messages,
        seeds=[
            frame(wrap_ip(17, make_datagram(_RESPONSE)), wrap_ip(60, b"\x11" + bytes(7) + make_datagram(_RESPONSE), 6)),
            frame(make_segment(0, flags=SYN), make_segment(21, _STREAM[20:]), make_segment(1, _STREAM[:20])),
        ],
        steps_per_byte=20,
    ),
}
