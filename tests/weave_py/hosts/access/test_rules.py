"""The file of rules: what it means, how people save it, and which line an error names."""

import re
from ipaddress import ip_network

import pytest

from weave_py.hosts.access.rules import (
    AccessError,
    Containers,
    Hosts,
    Routed,
    decode_file,
    list_unknown_names,
    parse_rules,
)
from weave_py.policy.model.traffic import PortRange, Protocol

FILE = """\
# Büro
allow servers,admins -> * tcp:9100,8000-8100 udp:*

allow container:app@servers -> container:db,192.168.7.0/24,exit *
test guest1 -> office1 tcp:22 denied
"""


def test_lines_have_their_numbers_parties_and_ports():
    first, second, test = parse_rules(FILE)
    assert (first.number, second.number, test.number) == (2, 4, 5)
    assert (first.sources, first.destinations) == ((Hosts("servers"), Hosts("admins")), (Hosts("*"),))
    tcp, udp = Protocol.TCP, Protocol.UDP
    assert first.ports == (PortRange(tcp, 9100, 9100), PortRange(tcp, 8000, 8100), PortRange(udp, 1, 65535))
    assert (second.sources, second.ports) == ((Containers("app", "servers"),), ())
    assert second.destinations == (Containers("db", "*"), Routed(ip_network("192.168.7.0/24")), Routed(None))
    assert (first.expects, test.expects, test.ports) == (None, False, (PortRange(tcp, 22, 22),))


@pytest.mark.parametrize(
    "content",
    [
        FILE.encode("utf-8-sig"),
        FILE.replace("\n", "\r\n").encode("utf-16"),
        FILE.replace("\n", "\r\r\n").encode("cp1252"),
        FILE.replace("\n", "\r").rstrip().encode(),
        FILE.replace(" ", "\t").replace("\n", " \t\n  ").encode(),
        FILE.replace(" ", "\N{NO-BREAK SPACE}").upper().encode(),
        FILE.replace(" -> ", "->").replace(",", " , ").encode(),
        FILE.replace("\n", "  # allow * -> * *\N{LINE SEPARATOR}allow * -> * *\n").encode(),
        FILE.replace("test", "\N{BYTE ORDER MARK}test").encode(),
    ],
)
def test_file_means_the_same_however_it_is_saved(content):
    assert parse_rules(decode_file(content)) == parse_rules(FILE)


@pytest.mark.parametrize(
    ("line", "error"),
    [
        ("allow a -> b", "write it like 'allow admins -> servers tcp:22'"),
        ("allow a b -> c tcp:22", "unable to read 'allow a b -> c tcp:22'"),
        ("allow a, -> b tcp:22", "unable to read"),
        ("deny a -> b tcp:22", "begins with neither allow nor test"),
        ("allow a -> b 22", "invalid ports '22'"),
        ("allow a -> b tcp:22 80", "invalid ports '80'"),
        ("allow a -> b tcp:22,icmp:8", "invalid ports"),
        ("allow a -> b tcp:", "invalid ports"),
        ("allow a -> b tcp:0", "from 1 to 65535"),
        ("allow a -> b tcp:90-80", "the lower first"),
        ("allow a -> b.example tcp:22", "invalid name 'b.example'"),
        ("allow a -> 192.168.7.1/24 *", "give 192.168.7.0/24"),
        ("allow a -> 0.0.0.0/0 *", "give exit"),
        ("allow container:app -> b *", "as in container:app@servers"),
        ("allow 192.168.7.0/24 -> b *", "name its gateway"),
        ("test a -> b tcp:22", "write it like 'test laptop"),
        ("test a -> b tcp:22,80 denied", "not one port"),
    ],
)
def test_error_names_its_line(line, error):
    with pytest.raises(AccessError, match=f"^line 6: .*{re.escape(error)}"):
        parse_rules(FILE + line)


def test_oversized_file_is_refused():
    with pytest.raises(AccessError, match="at most 80000"):
        parse_rules("#" * 80_001)


def test_names_must_be_known_and_unambiguous():
    known = {"servers", "admins", "guest1", "office1"}
    assert not list(list_unknown_names(parse_rules(FILE), known))
    errors = [error[:43] for error in list_unknown_names(parse_rules(FILE), known ^ {"servers", "exit"})]
    assert errors == [
        "line 2: no host or group is called servers:",
        "line 4: no host or group is called servers:",
        "line 4: exit stands for the Internet: renam",
    ]
