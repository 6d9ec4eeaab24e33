"""The token's format, its spellings, and the errors for bad ones."""

import textwrap
from typing import Any

import pytest

from tests.vectors import load, vectors
from weave_py.kubernetes.clusters.names import ClusterError
from weave_py.kubernetes.clusters.token import Token, decode_token, encode_token, parse_address

TOKEN: str = load("clusters", "tokens.json")[0]["token"]


@vectors("clusters", "tokens.json")
def test_token_matches_its_vector(vector: dict[str, Any]) -> None:
    mesh, secret, key = (bytes.fromhex(vector[name]) for name in ("mesh", "secret", "key"))
    token = Token(mesh, secret, vector["inviter"], tuple(vector["addresses"]), key)
    assert decode_token(vector["token"]) == token
    assert vector["extra"] or encode_token(token) == vector["token"]
    assert repr(token.secret) not in repr(token)


@pytest.mark.parametrize("text", [f"\ufeff{TOKEN}\r\n", f'  "{TOKEN}"\n', "\r\n\t".join(textwrap.wrap(TOKEN, 20))])
def test_other_spellings_give_the_same_token(text: str) -> None:
    assert decode_token(text) == decode_token(TOKEN)


def test_every_truncation_is_named() -> None:
    for size in range(len("weave2-"), len(TOKEN)):
        with pytest.raises(ClusterError, match=f"truncated after {size} characters: copy the whole line"):
            decode_token(TOKEN[:size])


def test_every_changed_character_is_noticed_and_never_quoted() -> None:
    # The last character has unused bits.
    for position in range(len("weave2-"), len(TOKEN) - 1):
        with pytest.raises(ClusterError, match=r"damaged|truncated") as error:
            decode_token(TOKEN[:position] + "AB"[TOKEN[position] == "A"] + TOKEN[position + 1 :])
        assert TOKEN[24:32] not in str(error.value)


@pytest.mark.parametrize(
    ("text", "message"),
    [
        (" \n", "is empty"),
        (TOKEN[3:], "does not begin with 'weave2-'"),
        (TOKEN.replace("weave2", "weave1"), "invite again"),
        (TOKEN.replace("weave2", "weave3"), "later release"),
        (TOKEN + TOKEN, "damaged"),
        (TOKEN + "é", "damaged"),
        (encode_token(Token(bytes(8), bytes(32), "west", (), bytes(32))), "malformed"),
        (encode_token(Token(bytes(8), bytes(32), "We st", ("a:1",), bytes(32))), "malformed"),
    ],
)
def test_bad_token_gets_one_line(text: str, message: str) -> None:
    with pytest.raises(ClusterError, match=message):
        decode_token(text)


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("GW.example.org", "gw.example.org:7"),
        ("192.0.2.1:65535", "192.0.2.1:65535"),
        ("2001:DB8:0::1", "[2001:db8::1]:7"),
        ("[2001:db8::1]:80", "[2001:db8::1]:80"),
    ],
)
def test_address_is_made_canonical(text: str, expected: str) -> None:
    assert parse_address(text, 7) == expected


@pytest.mark.parametrize(
    "text", ["", "a:0", "a:65536", "a b", "https://a", "192.0.2.256", "0.0.0.0", "a..b", "-a", TOKEN]
)
def test_bad_address_is_refused(text: str) -> None:
    with pytest.raises(ClusterError, match="give HOST or HOST:PORT") as error:
        parse_address(text, 7)
    assert TOKEN[24:32] not in str(error.value)
