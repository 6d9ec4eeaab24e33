"""Flags of the router: accepted forms, errors, passwords, missing parts."""

import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.weave_py.status.captures import API
from weave_py.config.settings import FlagError, Settings, SettingsError, check, parse
from weave_py.log import options_line


def bad_flags() -> Iterator[Any]:
    """(arguments, expected text) of the captured refusals."""
    for block in (API / "bad-flags.txt").read_text().split("### weaver ")[1:]:
        command, _, output = block.partition("\n")
        yield pytest.param(command.split(), output.strip(), id=command)


@pytest.mark.parametrize(("arguments", "output"), list(bad_flags()))
def test_bad_flags_are_refused_as_by_the_reference(arguments: list[str], output: str) -> None:
    if output.startswith("FATA"):
        expected = re.sub(r"^FATA: \S+ \S+ ", "", output)
        with pytest.raises(SettingsError) as caught:
            check(*parse(arguments), {})
        assert str(caught.value) == expected
    else:
        with pytest.raises(FlagError) as refused:
            parse(arguments)
        assert f"{refused.value}\nSee 'weave --help'." == output


def settings(*arguments: str, **environment: str) -> Any:
    return check(*parse(arguments), environment)


def test_flag_forms() -> None:
    for form in (["--port", "7000"], ["--port=7000"], ["-port=7000"]):
        assert settings(*form).port == 7000
    assert settings("--no-discovery").discovery is False
    assert settings("--no-discovery=false", "a", "b:7000").peers == ("a", "b:7000")
    assert settings("--", "--odd").peers == ("--odd",)
    with pytest.raises(FlagError, match="flag needs an argument: --port"):
        parse(["--port"])
    for text in ("7_0", " 7", "0x1b", "\u0667", ""):
        with pytest.raises(FlagError, match="invalid syntax"):
            parse(["--port", text])
    with pytest.raises(FlagError, match=r'ParseInt: parsing "9{19}": value out of range'):
        parse(["--port", "9" * 19])
    with pytest.raises(FlagError, match='invalid boolean value "maybe"'):
        parse(["--no-dns=maybe"])


def test_passwords_and_their_precedence(tmp_path: Path) -> None:
    file = tmp_path / "passwords"
    file.write_text("new\n\nold\n")
    assert settings("--password-file", str(file)).passwords == (b"new", b"old")
    assert settings("--password=a", WEAVE_PASSWORD="b").passwords == (b"a",)
    assert settings(WEAVE_PASSWORD="b").passwords == (b"b",)
    assert settings(WEAVE_PASSWORD="").passwords == ()
    made = settings("--password=topsecret")
    assert "topsecret" not in repr(made)
    assert "topsecret" not in options_line(dict(made.given))
    file.write_text("\n")
    with pytest.raises(SettingsError, match="holds no password"):
        settings("--password-file", str(file))
    with pytest.raises(SettingsError, match="unable to read"):
        settings("--password-file", str(tmp_path / "none"))


@pytest.mark.parametrize(
    ("content", "passwords"),
    [
        (b"\xef\xbb\xbfs\xc3\xa9cret\r\n  \r\nold\r\n", ["s\u00e9cret", "old"]),
        ("\ufeffs\u00e9cret\r\nold".encode("utf-16-le"), ["s\u00e9cret", "old"]),
        ("\ufeffs\u00e9cret\n".encode("utf-16-be"), ["s\u00e9cret"]),
    ],
)
def test_a_password_file_of_windows(tmp_path: Path, content: bytes, passwords: list[str]) -> None:
    file = tmp_path / "passwords"
    file.write_bytes(content)
    made = settings("--password-file", str(file))
    assert (made.passwords, made.remarks) == (tuple(map(str.encode, passwords)), ())


def test_passwords_that_are_hardly_meant(tmp_path: Path) -> None:
    """They stay as they are, as Weave Net takes them; somebody is told."""
    file = tmp_path / "passwords"
    file.write_bytes(b"good\nsecret \n\xe9\n")
    made = settings("--password-file", str(file))
    assert made.passwords == (b"good", b"secret ", b"\xe9")
    blank, page = made.remarks
    assert blank.startswith(f"the password in line 2 of {file} ends with a blank, and that is part of it")
    assert page.startswith(f"the password in line 3 of {file} is not UTF-8")
    made = settings(WEAVE_PASSWORD="secret\n")
    assert made.passwords == (b"secret\n",)
    assert made.remarks[0].startswith("the password in WEAVE_PASSWORD ends with a line break")
    assert settings("--password= x").remarks[0].startswith("the password in --password begins with a blank")
    assert settings(WEAVE_PASSWORD="two words").remarks == ()
    file.write_bytes("secret".encode("utf-16-le"))
    with pytest.raises(SettingsError, match="holds zero octets: save it as UTF-8"):
        settings("--password-file", str(file))


def test_peers_as_people_type_them() -> None:
    assert settings("10.0.0.1\r", "\r", " host2:7000 ").peers == ("10.0.0.1", "host2:7000")
    for word in ("A,B", "A, B", "A;B", "A B"):
        with pytest.raises(SettingsError, match="is not one peer: give them as words of their own, as in: A B"):
            settings(word)
    with pytest.raises(SettingsError, match="type --port=7000"):
        settings("\u2013port=7000")


def test_log_levels_in_any_case() -> None:
    assert settings("--log-level=DEBUG").log_level == "debug"


def test_what_is_missing_is_named_once() -> None:
    made = settings("--ipalloc-range", "10.32.0.0/12", "--ipalloc-init", "consensus=3", "--no-dns", "--proxy")
    (missing,) = made.missing
    assert missing.startswith("the Docker API proxy (use 'docker run --network weave'")
    assert made.ipalloc_reclaim is None
    assert settings("--ipalloc-range", "10.32.0.0/12", "--ipalloc-reclaim", "1h30m").ipalloc_reclaim == 5400
    assert str(made.ipalloc_range) == "10.32.0.0/12" and made.ipalloc_init.quorum == 2 and made.names is None


@pytest.mark.parametrize(
    ("arguments", "text"),
    [
        (["--port", "65535"], "--port 65535 is out of range"),
        (["--mtu", "99999"], "choose one from 576"),
        (["--mtu", "big"], "is no number"),
        (["--host", "here"], "--host here is no IP address"),
        (["--nickname", "\udcff"], "is not UTF-8"),
        (["--weave-bridge", "sixteen-letters-"], "it has 1 to 15 characters"),
        (["--weave-bridge", "a b"], "is no interface name"),
        (["--trusted-subnets", "10.0.0.0/255.0.0.0"], "invalid CIDR address: 10.0.0.0/255.0.0.0"),
        (["--trusted-subnets", "10.0.0.0/8, 10.0.0.0/9"], "invalid CIDR address:  10.0.0.0/9"),
        (["--conn-limit", "-1"], "at least 0"),
        (["--resume", "10.0.0.1"], "You must not specify an initial peer list in conjunction with --resume"),
        (["--token", "x"], "the discovery service is gone"),
        (["--name", "::"], "invalid peer name format"),
        (["--ipalloc-range", "10.0.0.0/8", "--ipalloc-init", "observer=1"], "observer mode takes no parameter"),
        (["--ipalloc-reclaim", "1h"], "--ipalloc-reclaim specified without --ipalloc-range."),
        (["--ipalloc-range", "10.0.0.0/8", "--ipalloc-reclaim", "1"], 'invalid value "1" for flag --ipalloc-reclaim'),
        (["--ipalloc-range", "10.0.0.0/8", "--ipalloc-init", "consensus=x"], "bad consensus parameter: x"),
    ],
)
def test_values_that_make_no_sense(arguments: list[str], text: str) -> None:
    with pytest.raises(SettingsError, match=re.escape(text)):
        settings(*arguments)


def test_with_a_password_version_one_must_be_asked_for() -> None:
    """In version 1 a peer is named before it has proved the password."""
    assert settings().min_protocol_version == 1
    assert settings("--password", "secret").min_protocol_version == 2
    assert settings(WEAVE_PASSWORD="secret").min_protocol_version == 2
    assert settings("--password", "secret", "--min-protocol-version", "1").min_protocol_version == 1


def settings_of(*words: str, **environment: str) -> Settings:
    return check(*parse(words), environment)


def test_detect_docker_chooses_plugin_and_bridge(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setattr("weave_py.config.settings._DOCKER_TRACES", (str(tmp_path / "docker"),))
    assert (settings_of("--detect-docker").docker, settings_of("--detect-docker").docker_bridge) == (None, "docker0")
    (tmp_path / "docker").mkdir()
    assert settings_of("--detect-docker").docker is not None
    assert settings_of("--detect-docker", "--plugin=false").docker is None
    assert (settings_of().docker, settings_of(DOCKER_BRIDGE="d1").docker_bridge) == (None, "")
    assert settings_of("--detect-docker", DOCKER_BRIDGE="d1").docker_bridge == "d1"
    assert settings_of("--detect-docker", "--docker-bridge", "d2", DOCKER_BRIDGE="d1").docker_bridge == "d2"


def test_peer_bridges_are_names_of_other_bridges() -> None:
    assert settings_of("--peer-bridges", "br0,lxcbr0,br0").peer_bridges == ("br0", "lxcbr0")
    for names in ("weave", "br0, br1", "b" * 16, "é" * 8, "br\udcff"):
        with pytest.raises(SettingsError, match="--peer-bridges"):
            settings_of("--peer-bridges", names)
