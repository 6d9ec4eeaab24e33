"""The syntax of patterns, and the names that they cover."""

import pytest

from dns.message import encode_labels
from weave_py.policy.names.patterns import list_set_names, make_set_name, matches_pattern, parse_pattern


def test_pattern_is_normalised() -> None:
    assert parse_pattern("*.API.Example.com.") == "*.api.example.com"


@pytest.mark.parametrize(
    "text",
    [
        "",
        "com",
        "*.com",
        "a..com",
        "a.*.com",
        "*a.b.com",
        "^.\\.com",
        "a.com\n",
        "\u212a.com",
        "10.0.0.1",
        "a" * 64 + ".com",
    ],
)
def test_invalid_pattern_is_refused_in_one_line(text: str) -> None:
    with pytest.raises(ValueError, match=r"^invalid domain name .*\Z"):
        parse_pattern(text)


@pytest.mark.parametrize(
    ("pattern", "name", "covered"),
    [
        ("api.example.com", "api.example.com", True),
        ("api.example.com", "www.api.example.com", False),
        ("*.example.com", "a.example.com", True),
        ("*.example.com", "x.y.example.com", True),
        ("*.example.com", "example.com", False),
        ("*.example.com", "notexample.com", False),
    ],
)
def test_pattern_covers_the_same_names_as_text_and_by_its_set(pattern: str, name: str, covered: bool) -> None:
    assert matches_pattern(pattern, f"{name.upper()}.") is covered
    wire = encode_labels(name.encode().split(b"."))
    assert (make_set_name(pattern, 4) in list_set_names(wire, 4)) is covered
    assert make_set_name(pattern, 16) not in list_set_names(wire, 4)


def test_label_with_a_dot_is_not_two_labels() -> None:
    found = set(list_set_names(encode_labels([b"api.example", b"com"]), 4))
    assert not found & {make_set_name("api.example.com", 4), make_set_name("*.example.com", 4)}
