"""The token of `weave invite`, the ways in which people paste it, and the configuration that gets its values."""

import io
import os
import textwrap
from dataclasses import replace
from pathlib import Path

import pytest
from hypothesis import given, strategies

from mesh.base.names import PeerName
from weave_py.hosts.membership.authority import open_authority
from weave_py.hosts.membership.configuration import (
    find_config_file,
    read_configured_flags,
    render_config,
    replace_lists,
)
from weave_py.hosts.membership.join import read_input, split_arguments
from weave_py.hosts.membership.statements import MembershipError
from weave_py.hosts.membership.token import (
    GRANT_PREFIX,
    TOKEN_PREFIX,
    Grant,
    Token,
    decode_token,
    encode_grant,
    encode_token,
)
from weave_py.shared.config.environment_file import scan_statements, split_words
from weave_py.shared.config.flags import FlagError, Flags
from weave_py.shared.config.settings import Settings, SettingsError
from weave_py.shared.config.tokens import decode_frame, encode_frame

RANGE = {Flags.ipalloc_range: "10.32.0.0/12"}
GRANT = Grant("laptop", b'$(s3cret) "\xff', None, ("hub.example.com:6783", "[2001:db8::1]:7000"), RANGE)
TOKEN = Token("laptop", b"s3cret.." * 4, PeerName(1), b"", GRANT.peers)
TEXT = encode_token(TOKEN)


def test_token_has_the_documented_fields_and_ignores_later_ones() -> None:
    body = b"\0\1a\0\x20" + b"s" * 32 + b"\0\6\0\0\0\0\0\7\0\1A\0\7h:1 i:2" + b"\0\5later"
    token = Token("a", b"s" * 32, PeerName(7), b"A", ("h:1", "i:2"))
    assert decode_token(encode_frame("weavehost2-", body)) == token
    assert decode_frame(TOKEN_PREFIX, encode_token(token)) == body[:-7]


def test_grant_is_the_token_of_0_4_0() -> None:
    body = b"\0\1a\0\2pw\0\0\0\7h:1 i:2\0\1R\0\1S\0\1P\0\1F\0\1D\0\1N" + b"\0\5later"
    flags = "--ipalloc-range=R --ipalloc-default-subnet=S --ipalloc-range6=P --ip-families=F --dns-domain=D"
    grant = Grant("a", b"pw", None, ("h:1", "i:2"), Flags(flags.split()).texts | {Flags.port: "N"})
    assert decode_token(encode_frame("weavehost1-", body)) == grant
    assert decode_frame(GRANT_PREFIX, encode_grant(grant)) == body[:-7]


def test_grant_needs_the_tokens_secret_and_its_authority(tmp_path: Path) -> None:
    with open_authority(tmp_path / "authority", create=True) as authority:
        grant = replace(GRANT, credentials=authority.issue_credentials("laptop"))
    token = replace(TOKEN, authority=authority.public)
    encrypted = token.encrypt_grant(grant)
    assert token.decrypt_grant(encrypted) == grant
    for other in (replace(token, secret=token.proof_key), replace(token, authority=bytes(32)), TOKEN):
        assert other.decrypt_grant(encrypted) is None
    assert token.decrypt_grant(token.encrypt_grant(GRANT)) is token.decrypt_grant(b"") is None
    assert "s3cret" not in repr((token, grant)) and repr(grant.credentials.seed) not in repr(grant)


@pytest.mark.parametrize(
    "pasted", [f"\ufeff{TEXT}\r\n", f" '{TEXT}' ", f"\u2018{TEXT}\u2019", "\n  ".join(textwrap.wrap(TEXT, 7))]
)
def test_white_space_and_quotes_do_no_harm(pasted: str) -> None:
    assert decode_token(pasted) == TOKEN


@pytest.mark.parametrize(
    ("text", "reason"),
    [
        ("", "is empty"),
        ("192.168.1.11", "does not begin"),
        (TEXT[:60], "truncated after 60"),
        (TEXT[:30] + TEXT[30:].swapcase(), "damaged"),
        (TEXT.replace("host2-", "host3-"), "later release"),
        (TEXT.replace("host2-", "2-"), "for a cluster"),
        (encode_token(replace(TOKEN, secret=b"short")), "malformed"),
        (encode_token(replace(TOKEN, peers=("--password-optional",))), "malformed"),
        (encode_grant(replace(GRANT, label="a --no-dns")), "invalid host name"),
        (encode_grant(replace(GRANT, password=b"one\ntwo")), "not one line"),
        (encode_grant(replace(GRANT, password=b"")), "not one line"),
        (encode_grant(replace(GRANT, peers=())), "malformed"),
        (encode_grant(replace(GRANT, peers=("--password-optional",))), "malformed"),
        (encode_grant(replace(GRANT, flags={})), "malformed"),
        (encode_grant(replace(GRANT, flags=RANGE | {Flags.dns_domain: 'a"\nLD_PRELOAD="b'})), "malformed"),
    ],
)
def test_bad_token_gets_one_line_that_does_not_quote_it(text: str, reason: str) -> None:
    with pytest.raises(MembershipError, match=reason) as caught:
        decode_token(text)
    assert "\n" not in str(caught.value) and TEXT[12:24] not in str(caught.value)


def test_token_is_refused_as_a_peer() -> None:
    with pytest.raises(SettingsError, match=r"^a token is not a peer: give it to 'weave join'$"):
        Settings([TEXT], {})


def test_pieces_of_a_token_are_distinguished_from_flags() -> None:
    flags, pieces = split_arguments(["--mtu", "1300", "weavehost1-A", "-bC", "--dE9", "--no-fastdp"])
    assert (flags.given, pieces) == ({"mtu": "1300", "no-fastdp": "true"}, ["weavehost1-A", "-bC", "--dE9"])


@pytest.mark.parametrize(
    ("flag", "reason"), [("--mtu", "needs a value"), ("--port=1", "token determines"), ("--mut=1", "not defined")]
)
def test_unusable_flag_is_refused_without_the_token(flag: str, reason: str) -> None:
    with pytest.raises((MembershipError, FlagError), match=reason) as caught:
        split_arguments([flag, TEXT])
    assert TOKEN_PREFIX not in str(caught.value)


def test_input_ends_with_the_token_on_a_terminal_and_is_bounded_in_a_pipe() -> None:
    line = f"sudo weave join '{TEXT[:50]}\n{TEXT[50:]}'\n"
    master, slave = os.openpty()
    with open(master, "wb", buffering=0) as keyboard, open(slave, "rb") as terminal:
        keyboard.write(line.encode())
        assert read_input(terminal) == line
    assert len(read_input(io.BytesIO(bytes(1 << 20)))) < 1 << 20


@given(strategies.lists(strategies.text("a= #;$`'\"\\é", min_size=1)))
def test_any_words_stay_words_of_their_list(words: list[str]) -> None:
    statements = scan_statements(replace_lists("", words, words, keeps_previous=False))
    lists = [(each.name, split_words(each.decode_list(), ())) for each in statements]
    assert lists == [("PEERS", words), ("WEAVE_FLAGS", words)]


def test_configuration_keeps_what_the_operator_wrote(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("WEAVE_CONFIG", str(path := tmp_path / "weave"))
    path.write_text('# Ours.\nWEAVE_FLAGS="--mtu 1300 # PPPoE\n  --log-file /srv/log"\nDOCKER_BRIDGE=docker1')
    flags = read_configured_flags().texts | RANGE
    path.write_bytes(render_config(flags, ["hub:6783"]))
    assert path.read_text() == (
        '# Ours.\n#WEAVE_FLAGS="--mtu 1300 # PPPoE\n#  --log-file /srv/log"\nDOCKER_BRIDGE=docker1\nPEERS="hub:6783"\n'
        'WEAVE_FLAGS="\n    --mtu=1300\n    --ipalloc-range=10.32.0.0/12\n    --log-file=/srv/log\n"\n'
    )
    assert render_config(flags, ["hub:6783"]) == path.read_bytes()


def test_device_is_not_replaced_by_a_configuration(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("WEAVE_CONFIG", os.devnull)
    with pytest.raises(MembershipError, match="not a regular file"):
        find_config_file()
