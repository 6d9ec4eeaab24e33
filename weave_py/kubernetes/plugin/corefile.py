"""Adds and removes the server block that forwards the mesh's domain from CoreDNS to WeaveDNS. Sans-IO.

Only the text of that block changes, so removing it restores the Corefile byte for byte. A comment inside marks the
block as ours. One without the comment counts as ours if it does nothing but forward to our Service: users may have
written it by hand, and `kubeadm upgrade` may drop comments. Source: corefile(5).
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from weave_py.kubernetes.plugin.objects import PluginError

# The gateway between clusters has a block with its own comment, so that each of the two is changed alone.
_MARKER, _GATEWAY_MARKER = "# Managed by weave-kube", "# Managed by weave-gateway"
GATEWAY_DOMAIN = "clusterset.local"
_BOM = "\ufeff"
# A quoted string, a comment, or a word. In a word, `#` hides only the rest of that word.
_TOKEN = re.compile(r'(?P<quoted>"(?:\\.|[^"\\])*")|#[^\n]*|(?P<word>[^\s#\ufeff]+)(?:#\S*)?', re.DOTALL)
_KEY = re.compile(r"(?:(?P<scheme>\w+)://)?(?P<zone>\{[^}]*\}|[^:]*)(?P<port>:.*)?")
_PLAIN_DIRECTIVES = frozenset(("errors", "cache", "loadbalance", "forward"))
_CUSTOM_IMPORT = re.compile(r"(.*/)?custom/\*\.server")
_DEFAULT_PORT = ":53"


class CorefileError(PluginError):
    """The Corefile cannot be changed safely. The message is one line with the remedy."""


class Edit(NamedTuple):
    """The new text, and what is left for the administrator to do."""

    text: str
    notes: tuple[str, ...] = ()


class _Token(NamedTuple):
    text: str
    start: int
    end: int


class _Directive(NamedTuple):
    """A directive: the words of its first line, and its source including a block of options."""

    words: tuple[str, ...]
    source: str


class _Key(NamedTuple):
    """What a block serves."""

    scheme: str
    zone: str
    port: str  # with its colon; empty for CoreDNS' default port


@dataclass(frozen=True)
class _Block:
    """A server block or a snippet, and its position in the text."""

    keys: tuple[_Key, ...]
    directives: tuple[_Directive, ...]
    start: int
    end: int
    line: int
    source: str

    def serves(self, zone: str) -> bool:
        return any((key.scheme, key.zone) == ("dns", zone) for key in self.keys)

    def forwards_to(self, address: str) -> bool:
        spellings = {address, f"{address}:53", f"[{address}]:53"}
        targets = (word for words, _ in self.directives if words[0] == "forward" for word in words[2:])
        return any(target.lower().removeprefix("dns://") in spellings for target in targets)

    def is_ours(self, domain: str, address: str) -> bool:
        if _choose_marker(domain) in self.source:
            return True
        is_plain = "#" not in self.source and all(
            words[0] in _PLAIN_DIRECTIVES and len(words) <= 3 and "{" not in source for words, source in self.directives
        )
        return is_plain and {key.zone for key in self.keys} == {domain} and self.forwards_to(address)


class Corefile:
    """A parsed Corefile, or a file that one imports. Raises CorefileError.

    Domains are in lower case and have no final dot. `address` is that of the Service of WeaveDNS.
    """

    def __init__(self, text: str) -> None:
        self._text = text
        self._imports: list[str] = []
        self._blocks = list(self._parse_blocks())

    @property
    def imports_custom_servers(self) -> bool:
        """Whether it imports the ConfigMap coredns-custom, as on k3s and AKS, which undo changes of the Corefile."""
        return any(map(_CUSTOM_IMPORT.fullmatch, self._imports))

    def serves(self, domain: str) -> bool:
        return any(block.serves(domain) for block in self._blocks)

    def may_forward(self, domain: str, address: str) -> bool:
        """Whether any block forwards to the address, or the user's own block or an unknown import may do so."""
        return not all(map(_CUSTOM_IMPORT.fullmatch, self._imports)) or any(
            block.forwards_to(address) or (block.serves(domain) and not block.is_ours(domain, address))
            for block in self._blocks
        )

    def add_block(self, domain: str, address: str, importer: Corefile | None = None) -> Edit:
        """Add our block, or update it. `importer` is the Corefile that imports this file. Raises CorefileError."""
        main = importer or self
        main._check_domain(domain)
        ours = [block for block in self._blocks if block.is_ours(domain, address)]
        for block in self._blocks:
            if block.serves(domain) and block not in ours:
                if not block.forwards_to(address):
                    raise CorefileError(
                        f"line {block.line} already has a block for {domain}: "
                        f"make it forward to {address}, or delete it and run this again"
                    )
                note = f"the block for {domain} in line {block.line} was changed by hand, and is left as it is"
                return Edit(self._cut_blocks(ours), (note,))
        newline = "\r\n" if "\r\n" in self._text else "\n"
        source = newline.join(main._render_block(domain, address))
        if ours:
            text = self._cut_blocks(ours[1:])
            text = text[: ours[0].start] + source + text[ours[0].end :]
        elif self._text.endswith("\n") or self._text in ("", _BOM):
            text = self._text + source + newline
        else:
            text = self._text + newline + source
        notes = [*main._describe_missing_reload()] if text != self._text else []
        if self._imports and not ours:
            notes.append(f"check that {self._imports[0]} has no block for {domain}: CoreDNS does not start with two")
        return Edit(text, tuple(notes))

    def remove_block(self, domain: str, address: str, importer: Corefile | None = None) -> Edit:
        """Remove our block, also if the mesh had another domain. `address` is empty if the Service does not exist."""
        ours = [block for block in self._blocks if block.is_ours(domain, address)]
        service = choose_service(domain)
        notes = [
            f"the block for {domain} in line {block.line} was written by hand: delete it if it forwards to {service}"
            for block in self._blocks
            if block not in ours and block.serves(domain)
        ]
        if ours:
            notes += (importer or self)._describe_missing_reload()
        return Edit(self._cut_blocks(ours), tuple(notes))

    # --- the other blocks ---

    def _list_directives(self, block: _Block, name: str) -> list[_Directive]:
        """List the directives of one name in a block, and in the snippets that it imports."""
        imported = {f"({words[-1].lower()})" for words, _ in block.directives if words[0] == "import"}
        snippets = [other for other in self._blocks if other.keys and other.keys[0].zone in imported]
        return [entry for part in (block, *snippets) for entry in part.directives if entry.words[0] == name]

    def _find_cluster_block(self) -> _Block | None:
        """Find the block that pods send their queries to."""
        servers = [
            block for block in self._blocks if any(key.scheme == "dns" and "(" not in key.zone for key in block.keys)
        ]
        candidates = [block for block in servers if self._list_directives(block, "kubernetes")]
        return next(iter(candidates + [block for block in servers if block.serves("")]), None)

    def _check_domain(self, domain: str) -> None:
        for block in self._blocks:
            for words, _ in self._list_directives(block, "kubernetes"):
                for zone in filter(None, map(normalize_zone, words[1:] or [key.zone for key in block.keys])):
                    if f".{zone}".endswith(f".{domain}") or f".{domain}".endswith((f".svc.{zone}", f".pod.{zone}")):
                        remedy = "remove it from the kubernetes plugin" if zone == GATEWAY_DOMAIN else "choose another"
                        raise CorefileError(f"the domain {domain} overlaps the cluster's domain {zone}: {remedy}")

    def _describe_missing_reload(self) -> Iterator[str]:
        if self._find_cluster_block() and not any(self._list_directives(block, "reload") for block in self._blocks):
            yield "the Corefile has no 'reload': run 'kubectl -n kube-system rollout restart deployment coredns'"

    def _render_block(self, domain: str, address: str) -> list[str]:
        """Render the lines of our block, which must listen on the same sockets as the cluster's."""
        cluster = self._find_cluster_block()
        ports = [key.port for key in cluster.keys if key.scheme == "dns"] if cluster else [_DEFAULT_PORT]
        binds = self._list_directives(cluster, "bind") if cluster else []
        # The cache keeps one order of addresses, which `loadbalance` shuffles for each response.
        directives = [f"{_choose_marker(domain)}: changes are overwritten.", "errors", "cache 1", "loadbalance"]
        directives += [*(bind.source for bind in binds), f"forward . {address}"]
        keys = " ".join(domain + port for port in {port or _DEFAULT_PORT: port for port in ports}.values())
        return [f"{keys} {{", *(f"    {directive}" for directive in directives), "}"]

    def _cut_blocks(self, blocks: Sequence[_Block]) -> str:
        """Return the text without these blocks, each with one line break."""
        text = self._text
        for block in reversed(blocks):
            before, after = text[: block.start], text[block.end :]
            head, rest = before.rstrip(" \t"), re.match(r"[ \t]*\r?\n", after)
            if not after:
                before = before.removesuffix("\r\n" if "\r\n" in block.source else "\n")
            elif rest and (head.endswith("\n") or head in ("", _BOM)):
                before, after = head, after[rest.end() :]
            text = before + after
        return text

    # --- parsing ---

    def _parse_blocks(self) -> Iterator[_Block]:
        tokens = [
            _Token(match[match.lastgroup], match.start(), match.end())
            for match in _TOKEN.finditer(self._text)
            if match.lastgroup
        ]
        for token in tokens:
            if token.text.startswith('"') and (len(token.text) == 1 or not token.text.endswith('"')):
                raise CorefileError(
                    f"the quotation mark in line {self._locate_line(token.start)} is not closed: close it"
                )
        keys: list[_Token] = []
        for head, body in self._split_statements(tokens):
            if not keys and head and head[0].text == "import" and not body:
                self._imports += [token.text.strip('"') for token in head[1:]]
                continue
            # Keys continue on the next line after a comma, and the brace may be on a line of its own.
            if keys and head and not keys[-1].text.endswith(","):
                break
            keys += head
            if body:
                start, end = (keys or body)[0].start, body[-1].end
                directives = tuple(
                    _Directive(
                        tuple(token.text.strip('"') for token in words),
                        self._text[words[0].start : (options or words)[-1].end],
                    )
                    for words, options in self._split_statements(body[1:-1])
                    if words
                )
                parsed = tuple(_parse_key(text) for token in keys for text in token.text.strip('"').split(",") if text)
                yield _Block(parsed, directives, start, end, self._locate_line(start), self._text[start:end])
                keys = []
        if keys:
            raise CorefileError(
                f"line {self._locate_line(keys[0].start)} begins a server block without braces: "
                "put its directives between ' {' and '}'"
            )

    def _split_statements(self, tokens: Sequence[_Token]) -> Iterator[tuple[list[_Token], list[_Token]]]:
        """Yield the tokens of each line, and those of the block that it opens, including the braces."""
        head: list[_Token] = []
        body: list[_Token] = []
        depth = 0
        for token in tokens:
            if not depth and head and "\n" in self._text[head[-1].end : token.start]:
                yield head, []
                head = []
            depth += {"{": 1, "}": -1}.get(token.text, 0)
            if depth < 0:
                raise CorefileError(f"line {self._locate_line(token.start)} has a '}}' too many: correct it first")
            (body if depth or body else head).append(token)
            if body and not depth:
                yield head, body
                head, body = [], []
        if body:
            raise CorefileError(f"the '{{' in line {self._locate_line(body[0].start)} is not closed: correct it first")
        if head:
            yield head, []

    def _locate_line(self, position: int) -> int:
        return self._text.count("\n", 0, position) + 1


def choose_service(domain: str) -> str:
    """Return the name of the Service to which the domain is forwarded."""
    return "weave-clusterset-dns" if domain == GATEWAY_DOMAIN else "weave-dns"


def _choose_marker(domain: str) -> str:
    return _GATEWAY_MARKER if domain == GATEWAY_DOMAIN else _MARKER


def _parse_key(text: str) -> _Key:
    match = _KEY.fullmatch(text.replace("\n", " "))
    assert match is not None, "every part of the pattern is optional"
    return _Key((match["scheme"] or "dns").lower(), normalize_zone(match["zone"]), match["port"] or "")


def normalize_zone(zone: str) -> str:
    """Return a zone in lower case without the final dot; the root is empty."""
    return zone.lower().removesuffix(".")
