"""`weave join`: makes this host a member of the mesh that a token describes."""

import contextlib
import re
import sys
from collections.abc import Sequence
from typing import BinaryIO

from weave_py.arguments.parser import Other, Syntax, scan_arguments
from weave_py.config.flags import FLAGS, Flags
from weave_py.config.hide_argv import hide_argument
from weave_py.console.terminal import print_hint
from weave_py.membership.configuration import find_config_file
from weave_py.membership.host import Host, derive_label, report_errors
from weave_py.membership.rollback import Rollback, lock_host
from weave_py.membership.setup import (
    Member,
    merge_flags,
    parse_router_flags,
    print_outcome,
    print_warning,
    set_up_member,
)
from weave_py.membership.statements import MembershipError
from weave_py.membership.token import MESH_FLAGS, PREFIX, IncompleteTokenError, Token, decode_token

_SET_BY_TOKEN = (*MESH_FLAGS, Flags.name, Flags.nickname, Flags.password, Flags.password_file)
# What precedes the token in the output of `weave invite`.
_COMMAND = re.compile(r"\A\W*(?:sudo\s+)?weave\s+join\s+(--keys-optional\s+)?")
_MAX_INPUT_BYTES = 1 << 17


def join_mesh(*arguments: str, keys_optional: bool = False) -> int:
    """Join, and return once a frame has passed. Raises CliError, and then leaves the host as it was."""
    with report_errors("join"):
        given, pieces = split_arguments(arguments)
        for piece in pieces:
            hide_argument(piece)
        text = read_input(sys.stdin.buffer) if pieces == ["-"] else " ".join(pieces)
        token = decode_token(_COMMAND.sub("", text))
        keys_optional |= any(_COMMAND.findall(text)) or given.keys_optional
        with lock_host():
            host = Host(given.db_prefix)
            member, rollback = _plan_member(host, token, given, keys_optional=keys_optional), Rollback(host)
            with rollback.undo_on_failure():
                addresses = set_up_member(host, member, rollback, awaits_link=True)
        print_outcome(token.label, addresses)
    if host.has_state and host.configured.operands not in ([], member.peers):
        print_warning(f"PEERS in {find_config_file()} now lists {' '.join(member.peers)}: remove any that is wrong")
    return 0


def split_arguments(arguments: Sequence[str]) -> tuple[Flags, list[str]]:
    """Return the router's flags, and the pieces into which spaces have split the token. Raises FlagError."""
    words: list[str] = []
    pieces: list[str] = []
    for flag, text in scan_arguments(arguments, FLAGS, Syntax.COMMAND):
        if isinstance(flag, Other):
            # A piece may begin with hyphens too.
            (words if re.fullmatch(r"--[a-z][a-z6-]{2,}(=.*)?", text) else pieces).append(text)
        elif text.startswith(PREFIX):
            raise MembershipError(f"{flag.name} needs a value before the token")
        else:
            words.append(f"{flag.name}={text}")
    given = parse_router_flags(words)
    for fixed in filter(given.texts.__contains__, _SET_BY_TOKEN):
        raise MembershipError(f"the token determines {fixed.name}: leave it out")
    return given, pieces


def read_input(stream: BinaryIO) -> str:
    """Read lines until they hold a whole token, so that a user who pastes it need not end the input."""
    if stream.isatty():
        print_hint("Paste the line that 'weave invite' has printed:")
    content = b""
    while line := stream.readline(_MAX_INPUT_BYTES - len(content)):
        content += line
        if stream.isatty():
            with contextlib.suppress(IncompleteTokenError):
                decode_token(_COMMAND.sub("", content.decode(errors="replace")))
                break
    return content.decode(errors="replace")


def _plan_member(host: Host, token: Token, given: Flags, *, keys_optional: bool) -> Member:
    if keys_optional and token.credentials is None:
        raise MembershipError("--keys-optional needs a token with a key: run 'weave init --keys-optional' on one host")
    flags = merge_flags(host, given, keys_optional=keys_optional)
    if host.has_state:
        passwords, known = host.find_passwords(), host.configured.operands
        _check_same_member(host, token, passwords)
        # Peers dial this host at its present port.
        own = {flag: text for flag, text in flags.items() if flag not in MESH_FLAGS or flag is Flags.port}
        flags = {**own, **{flag: text for flag, text in token.flags.items() if flag is not Flags.port}}
    else:
        passwords, known = (token.password,), []
        own = {flag: text for flag, text in flags.items() if flag not in (*_SET_BY_TOKEN, Flags.key_file)}
        flags = {**token.flags, **own}
    # Without the router's own port, a peer is spelt as the host may know it already.
    port = flags.get(Flags.port, Flags.port.default)
    peers = list(dict.fromkeys([*known, *(peer.removesuffix(f":{port}") for peer in token.peers)]))
    return Member(token.label, passwords, token.credentials, flags, peers)


def _check_same_member(host: Host, token: Token, passwords: Sequence[bytes]) -> None:
    """Raise MembershipError unless the host's state stays valid with this token."""
    reset = "weave reset" if host.report else "weave reset --force"
    if token.password not in passwords or host.flags.get(Flags.ipalloc_range) != token.flags[Flags.ipalloc_range]:
        raise MembershipError(f"this host is in a mesh with another password or range: leave it with '{reset}' first")
    if token.credentials and token.credentials.certificate.name != host.name:
        own = derive_label(host.report["Router"]["NickName"]) if host.report else "NAME"
        raise MembershipError(
            f"this host is in the mesh already, but not as the token's peer: run 'weave invite {own}' while it is "
            f"connected, or leave with '{reset}' first"
        )
