"""Parses the file of access rules. Sans-IO.

    allow SOURCE,... -> DESTINATION,... PORTS
    test  SOURCE,... -> DESTINATION,... PORT allowed|denied

Case, the kind of white space and line ending, and everything after `#` do not matter.
"""

import codecs
import re
from collections.abc import Container, Iterable, Iterator
from ipaddress import ip_network
from typing import NamedTuple

from linux.errors import HostError
from mesh.base.text import quoted
from weave_py.hosts.routes.targets import EXIT, Prefix, parse_target
from weave_py.policy.model.traffic import ALL_PORTS, PortRange, Protocol

ANY, PING, CONTAINER = "*", "ping", "container:"
# Percent-encoded, this still fits into the body of a request.
MAX_TEXT_BYTES = 80_000
_LABEL = r"[a-z0-9](?:[a-z0-9-]{0,61}[a-z0-9])?"
_CONTAINER = re.compile(rf"{CONTAINER}(\*|[a-z0-9_][a-z0-9_.-]*)(?:@(\*|{_LABEL}))?")
_PORTS = re.compile(r"(?:([a-z]+):)?(?:\*|([0-9]{1,5})(?:-([0-9]{1,5}))?)")
_EXAMPLES = {"allow": "allow admins -> servers tcp:22", "test": "test laptop -> db1 tcp:22 denied"}


class AccessError(HostError):
    """A file of rules or a question about it is invalid. The message is one line for people."""


class Hosts(NamedTuple):
    """The host or the group with this name. `ANY` stands for all hosts and all containers."""

    name: str


class Containers(NamedTuple):
    """The containers that have a DNS name, on the host or the group `host`. Either may be `ANY`."""

    name: str
    host: str


class Routed(NamedTuple):
    """The addresses of a network outside the mesh; without one, those that an exit leads to."""

    network: Prefix | None


Party = Hosts | Containers | Routed


class Line(NamedTuple):
    """A rule or a test."""

    number: int
    # This is normalised, and has no comment.
    text: str
    sources: tuple[Party, ...]
    destinations: tuple[Party, ...]
    # Without any, a rule allows all protocols, and a test is about ping.
    ports: tuple[PortRange, ...]
    # Whether a test expects the connection to be allowed; None for a rule.
    expects: bool | None = None


def list_names(parties: Iterable[Party]) -> Iterator[str]:
    """Yield the hosts and groups that these name."""
    for party in parties:
        name = party.host if isinstance(party, Containers) else party.name if isinstance(party, Hosts) else ANY
        if name != ANY:
            yield name


def decode_file(content: bytes) -> str:
    """Return the text of a file. Only its comments need more than ASCII, so their encoding does not matter."""
    # Windows PowerShell redirects into files as UTF-16.
    is_wide = content.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE))
    return re.sub(r"\r+\n|\r", "\n", content.decode("utf-16" if is_wide else "utf-8-sig", "replace"))


def parse_rules(text: str) -> list[Line]:
    """Return the rules and the tests of a decoded file. Raises AccessError."""
    if (size := len(text.encode(errors="replace"))) > MAX_TEXT_BYTES:
        raise AccessError(
            f"the rules have {size} bytes, and at most {MAX_TEXT_BYTES} fit: name groups instead of hosts"
        )
    lines = []
    for number, written in enumerate(text.split("\n"), 1):
        # A file that was put together from several has a byte order mark within.
        statement = " ".join(written.partition("#")[0].replace("\ufeff", "").replace("->", " -> ").lower().split())
        try:
            if statement:
                lines.append(_parse_line(number, re.sub(" ?, ?", ",", statement)))
        except HostError as error:
            raise AccessError(f"line {number}: {error}") from None
    return lines


def list_unknown_names(lines: list[Line], known: Container[str]) -> Iterator[str]:
    """Yield an error for each name that is not exactly one thing. `known` has the hosts and the groups."""
    for line in lines:
        for name in list_names(line.sources + line.destinations):
            if name not in known:
                yield f"line {line.number}: no host or group is called {name}: 'weave access' lists them"
        if EXIT in known and Routed(None) in line.destinations:
            yield f"line {line.number}: {EXIT} stands for the Internet: rename the host or the group of that name"


def _parse_line(number: int, text: str) -> Line:
    expects = None
    match text.split():
        case ["allow", sources, "->", destinations, *words] if words:
            ports = () if words == [ANY] else _parse_ports(words)
        case ["test", sources, "->", destinations, word, "allowed" | "denied" as verdict]:
            ports, expects = parse_tested_port(word), verdict == "allowed"
        case [keyword, *_] if keyword in _EXAMPLES:
            raise AccessError(f"unable to read '{quoted(text)}': write it like '{_EXAMPLES[keyword]}'")
        case _:
            raise AccessError(f"'{quoted(text)}' begins with neither allow nor test: a comment begins with #")
    ends = (tuple(map(parse_party, dict.fromkeys(parties.split(",")))) for parties in (sources, destinations))
    line = Line(number, text, next(ends), next(ends), ports, expects)
    for source in line.sources:
        if isinstance(source, Routed):
            raise AccessError(f"{source.network or EXIT} can only be a destination: as the source, name its gateway")
        if isinstance(source, Containers) and not source.host:
            word = f"{CONTAINER}{source.name}"
            raise AccessError(f"any host can start a {word}: say which may, as in {word}@servers")
    return line._replace(destinations=tuple(map(default_to_any_host, line.destinations)))


def parse_party(word: str) -> Party:
    """Parse a source or a destination. Containers without `@` get an empty host. Raises HostError."""
    if word == EXIT:
        return Routed(None)
    if word == ANY or re.fullmatch(_LABEL, word):
        return Hosts(word)
    if found := _CONTAINER.fullmatch(word):
        return Containers(found[1], found[2] or "")
    if re.fullmatch(r"([0-9.]+|[0-9a-f]*:[0-9a-f]*:[0-9a-f:.]*)(/[0-9]+)?", word):
        return Routed(ip_network(parse_target(word)))
    raise AccessError(f"invalid name '{quoted(word)}': give a host, a group, {CONTAINER}NAME, a network, or {ANY}")


def default_to_any_host(party: Party) -> Party:
    return party._replace(host=party.host or ANY) if isinstance(party, Containers) else party


def parse_tested_port(word: str) -> tuple[PortRange, ...]:
    """Parse the one port of a connection; none for ping. Raises AccessError."""
    ports = () if word == PING else _parse_ports([word])
    if len(ports) > 1 or any(each.first != each.last for each in ports):
        raise AccessError(f"'{quoted(word)}' is not one port: give one like tcp:22, or {PING}")
    return ports


def _parse_ports(words: list[str]) -> tuple[PortRange, ...]:
    ports = []
    for word in words:
        protocol = None
        for part in word.split(","):
            found = _PORTS.fullmatch(part)
            if found and found[1]:
                protocol = Protocol.__members__.get(found[1].upper())
            if found is None or protocol is None:
                raise AccessError(
                    f"invalid ports '{quoted(word)}': give ones like tcp:22,8000-8100 or udp:53, or {ANY}"
                )
            first, last = (int(found[2]), int(found[3] or found[2])) if found[2] else (1, ALL_PORTS[1])
            if not 1 <= first <= last <= ALL_PORTS[1]:
                raise AccessError(f"invalid ports '{quoted(part)}': they go from 1 to {ALL_PORTS[1]}, the lower first")
            ports.append(PortRange(protocol, first, last))
    return tuple(ports)
