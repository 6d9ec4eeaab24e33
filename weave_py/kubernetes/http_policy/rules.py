"""Compiles a pod's policies to the regular expressions by which both HAProxy and `explain` judge a request. Sans-IO.

They apply to one text, the *subject*, and the first that matches decides:

    PORT CLIENT ,PEER,PEER, METHOD TARGET name: value\\r\\n...\\r\\n

CLIENT is the address in hexadecimal, and each PEER names a pod selector that includes it. So a pod that comes or goes
changes no expression. A `*` in place of the list stands for all selectors. Users' text enters only through
`_escape_text`. A subject that ends before METHOD asks whether any rule includes the client.

Nothing is normalised, since servers disagree on how. Rules only allow, so a path is harmful only if some server might
resolve it to one outside its prefix. That takes a dot segment, which in any spelling defeats the matches with a prefix.
Likewise, a field that overrides the method defeats only the matches with a method.
"""

import hashlib
import re
from collections.abc import Iterable, Iterator, Sequence
from ipaddress import ip_network
from typing import NamedTuple
from urllib.parse import quote

from weave_py.kubernetes.http_policy.model import HttpPeer, HttpPolicy, HttpRule, RequestMatch
from weave_py.kubernetes.http_policy.wire import RequestAction, choose_listener, encode_address
from weave_py.policy.model.errors import PolicyError
from weave_py.policy.model.objects import Pod
from weave_py.policy.model.policy import IpBlockPeer, PodPeer
from weave_py.policy.model.ranges import Network

# The limits for all policies of one pod. A request may be compared with every match.
MAX_POD_PORTS, MAX_POD_MATCHES, MAX_POD_SELECTORS = 32, 1024, 128
_MAX_PROBE_PATH = 1024

# A space would end the expression in HAProxy's map.
_SPACE = r"\x20"
_WORD = rf"\S+{_SPACE}"
# HTTP/2 requests have the absolute form too.
_ORIGIN = r"(?:https?://[-\w.~%:,\[\]]+)?"
_ANY_TARGET = rf"(?:{_ORIGIN}/\S*|(?<={_SPACE}OPTIONS{_SPACE})\*)"
_ANY_LINES = r"(?:.*\n)*?"


def _match_encoded(characters: str) -> str:
    """Match one of the characters as it is, or percent-encoded once or twice."""

    def match_digit(digit: str) -> str:
        return f"(?:{digit}|%{ord(digit):x}|%{ord(digit.upper()):x})"

    codes = (f"{ord(character):x}" for character in characters)
    return "(?:{})".format("|".join(rf"\x{code}|%{code}|%25{''.join(map(match_digit, code))}" for code in codes))


_SEPARATOR, _DOT = _match_encoded("/\\"), _match_encoded(".")
# These two apply at the start of TARGET. No server takes a name such as `..data` for a dot segment.
_NO_PATH = rf"(?!{_ORIGIN}/)"
_UNSAFE_PATH = rf"(?i:[^?{_SPACE}]*?(?:{_SEPARATOR}{_DOT}{_DOT}(?!\w)|[\x00-\x1f\x23]|%(?![0-9a-f]{{2}})|%[01]|%c[01]))"
_OVERRIDE = rf"{_ANY_LINES}x[-_.](?:http[-_.]method(?:[-_.]override)?|method[-_.]override):"
_UNSAFE_PATH_REASON = "its path has a dot segment, a control character, a fragment or an invalid escape"


class Expression(NamedTuple):
    pattern: str
    action: RequestAction
    reason: str


class PodRules(NamedTuple):
    """The compiled policies of one pod."""

    policies: dict[int, list[HttpPolicy]]  # those that decide on each proxied port
    expressions: tuple[Expression, ...] = ()
    peers: frozenset[PodPeer] = frozenset()
    error: str = ""  # if set, there are no expressions, and the ports stay closed
    warning: str = ""  # why the audited policies were left out

    @property
    def enforced(self) -> list[int]:
        return [port for port, policies in self.policies.items() if not policies[0].audit]

    def judge_request(self, subject: bytes) -> Expression:
        """Judge a request to a proxied port."""
        return next(one for one in self.expressions if re.match(one.pattern.encode(), subject))


def format_subject(
    port: int, client: bytes, peers: Iterable[PodPeer], method: str, target: str, headers: Iterable[tuple[str, str]]
) -> bytes:
    """Compose the text as haproxy.cfg does."""
    names = ",".join(map(name_peer, peers))
    fields = "".join(f"{name.lower()}: {value}\r\n" for name, value in headers)
    return f"{port} {encode_address(client)} ,{names}, {method} {target} {fields}\r\n".encode(errors="replace")


def name_peer(peer: PodPeer) -> str:
    """Name a peer by its content, so that old rules with new peers allow nothing that neither version allows."""
    return hashlib.sha256(repr(peer).encode()).hexdigest()[:24]


def compile_pod(pod: Pod, selecting: Sequence[HttpPolicy], kubelet: Iterable[bytes]) -> PodRules:
    """Compile a pod's policies.

    `kubelet` are the source addresses of the pod's probes. Audited policies count only where no other applies.
    """
    ports_of = {policy.key: policy.resolve_ports(pod) for policy in selecting}
    enforced = {port for policy in selecting if not policy.audit for port in ports_of[policy.key]}
    policies: dict[int, list[HttpPolicy]] = {}
    rules: list[tuple[set[int], HttpRule]] = []
    for policy in selecting:
        ports = ports_of[policy.key] - enforced if policy.audit else ports_of[policy.key]
        rules += ((ports, rule) for rule in policy.rules if ports)
        for port in sorted(ports):
            policies.setdefault(port, []).append(policy)
    peers = frozenset(peer for _, rule in rules for peer in rule.peers if isinstance(peer, PodPeer))
    try:
        _check_limits(sorted(policies), sum(len(rule.matches) for _, rule in rules), len(peers))
    except PolicyError as error:
        if enforced and enforced != policies.keys():
            without_audit = compile_pod(pod, [policy for policy in selecting if not policy.audit], kubelet)
            return without_audit._replace(warning=f"nothing is audited, since {error}")
        return PodRules(policies, error=str(error))
    rules += (({port}, rule) for port, rule in _make_probe_rules(pod, kubelet) if port in policies)
    return PodRules(policies, tuple(_compile_rules(rules, enforced, policies.keys() - enforced)), peers)


def _check_limits(ports: list[int], matches: int, selectors: int) -> None:
    counts = {"ports": len(ports), "matches": matches, "pod selectors": selectors}
    for (noun, count), limit in zip(counts.items(), (MAX_POD_PORTS, MAX_POD_MATCHES, MAX_POD_SELECTORS), strict=True):
        if count > limit:
            raise PolicyError(f"its HTTPPolicies have {count} {noun}, but at most {limit} are allowed")
    users = {port: port for port in ports}
    for port in ports:
        if (listener := choose_listener(port)) in users:
            raise PolicyError(f"the ports {users[listener]} and {port} both need port {listener}; change one of them")
        users[listener] = port


def _make_probe_rules(pod: Pod, kubelet: Iterable[bytes]) -> Iterator[tuple[int, HttpRule]]:
    """Return the rules that allow the kubelet's probes.

    Masqueraded clients have the kubelet's address too, so it gets only the requests that the pod declares. It follows
    redirects. The usual ones merge slashes, or add or remove the last one.
    """
    peers = tuple(IpBlockPeer(ip_network(address), ()) for address in kubelet)
    for port, method, target in sorted({(probe.port, *probe.request) for probe in pod.probes if probe.request}):
        # The path is quoted as Go's net/url sends it.
        path = quote(re.split("[?#]", target)[0].removeprefix("/"), safe="/%!$&'()*+,;=:@[]")[:_MAX_PROBE_PATH]
        merged = re.sub("/+", "/", f"/{path}/")
        paths = dict.fromkeys((f"/{path}", merged, merged[:-1] or "/") if method == "GET" else (f"/{path}",))
        matches = tuple(RequestMatch(method, one, is_exact=True) for one in paths)
        if peers:
            yield port, HttpRule("the pod's own probe or hook", peers, matches)


def _compile_rules(
    rules: Iterable[tuple[set[int], HttpRule]], enforced: set[int], audited: set[int]
) -> Iterator[Expression]:
    def compile_refusal(pattern: str, action: RequestAction, reason: str) -> Iterator[Expression]:
        for ports, outcome in ((enforced, action), (audited, RequestAction.AUDIT)):
            if ports:
                yield Expression(_match_ports(ports) + pattern, outcome, reason)

    def compile_ambiguity(pattern: str, reason: str) -> Iterator[Expression]:
        return compile_refusal(3 * _WORD + pattern, RequestAction.AMBIGUOUS, reason)

    def compile_matches(*, with_prefix: bool) -> Iterator[Expression]:
        for start, rule in starts:
            for match in (one for one in rule.matches if one.has_prefix == with_prefix):
                yield Expression(start + _match_request(match), RequestAction.ALLOW, rule.name)

    starts = [(_match_ports(ports) + _match_clients(rule.peers), rule) for ports, rule in rules]
    yield from compile_matches(with_prefix=False)
    yield from compile_ambiguity(_NO_PATH, "its target is not a path")
    yield from compile_ambiguity(_UNSAFE_PATH, _UNSAFE_PATH_REASON)
    yield from compile_matches(with_prefix=True)
    yield from compile_ambiguity(_WORD + _OVERRIDE, "a header field overrides its method")
    for start in dict(starts):
        yield Expression(f"{start}$", RequestAction.ALLOW, "a rule includes the client")
    yield from compile_refusal(f"{2 * _WORD}$", RequestAction.LIMIT, "no rule includes the client")
    yield from compile_refusal("", RequestAction.DENY, "no rule matches")


def _escape_text(text: str) -> str:
    """Escape the characters that have a meaning in an expression, in a map or in a command of HAProxy."""
    return "".join(chr(byte) if bytes((byte,)).isalnum() else rf"\x{byte:02x}" for byte in text.encode())


def _match_ports(ports: set[int]) -> str:
    return f"^(?:{'|'.join(map(str, sorted(ports)))}){_SPACE}"


def _match_clients(peers: Sequence[HttpPeer]) -> str:
    choices = [
        "".join(f"(?!{_match_network(excepted)})" for excepted in peer.exceptions) + _match_network(peer.network)
        for peer in peers
        if isinstance(peer, IpBlockPeer)
    ]
    if names := [name_peer(peer) for peer in peers if isinstance(peer, PodPeer)]:
        choices.append(rf"{_WORD}(?:\*|\S*?,(?:{'|'.join(names)}),)")
    return (f"(?={'|'.join(choices)})" if choices else "") + 2 * _WORD


def _match_network(network: Network) -> str:
    """Match the hexadecimal digits of its addresses. HAProxy's own comparison would find IPv4 addresses in ::/0."""
    first, last = (encode_address(end.packed) for end in (network.network_address, network.broadcast_address))
    fixed = min(network.prefixlen // 4, len(first) - 1)
    digits = "".join(f"{digit:X}" for digit in range(int(first[fixed], 16), int(last[fixed], 16) + 1))
    return rf"{first[:fixed]}[{digits}]\w{{{len(first) - fixed - 1}}}{_SPACE}"


def _match_request(match: RequestMatch) -> str:
    """Return the expression for a request.

    Only a match without conditions allows CONNECT, since the requests in a tunnel are not judged.
    """
    if match == RequestMatch():
        return ""
    method, no_override = (_escape_text(match.method) + _SPACE, f"(?!{_OVERRIDE})") if match.method else (_WORD, "")
    path, rest = (match.path, "[?]") if match.is_exact else (match.path.removesuffix("/"), "[/?]")
    target = rf"{_ORIGIN}{_match_path(path)}(?:{rest}\S*)?" if path else _ANY_TARGET
    headers = "".join(_match_header(*header) for header in match.headers)
    return f"(?!(?i:CONNECT){_SPACE}){method}{target}{_SPACE}{no_override}{headers}"


def _match_path(path: str) -> str:
    """Return the expression for a path.

    Clients write the digits of a percent-encoding in either case (RFC 3986, section 2.1).
    """
    return re.sub(r"(?<=\\x25)[0-9A-Fa-f]{2}", r"(?i:\g<0>)", _escape_text(path))


def _match_header(name: str, value: str) -> str:
    """Return the expression for a field, which must occur once.

    CGI, WSGI and PHP do not distinguish `-` from `_` or `.`.
    """
    similar = _ANY_LINES + "[-_.]".join(map(_escape_text, re.split("[-_.]", name))) + ":"
    line = _escape_text(f"{name}: {value}")
    if name == "host":
        # HAProxy removes the default port from an absolute target (RFC 3986, section 6.2.3).
        line = _escape_text(f"host: {value.removesuffix(':80')}") + "(?::80)?"
    return rf"(?={_ANY_LINES}{line}\r)(?!{similar}.*\n{similar})"
