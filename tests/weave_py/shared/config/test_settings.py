"""The router's flags: accepted forms, errors, passwords, missing features."""

import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.weave_py.shared.runtime.captures import API
from weave_py.shared.config.flags import FlagError, Flags
from weave_py.shared.config.settings import Settings, SettingsError
from weave_py.shared.log import format_options_line


def bad_flags() -> Iterator[Any]:
    """(arguments, expected text) of the captured refusals."""
    for block in (API / "bad-flags.txt").read_text().split("### weaver ")[1:]:
        command, _, output = block.partition("\n")
        yield pytest.param(command.split(), output.strip(), id=command)


@pytest.mark.parametrize(("arguments", "output"), list(bad_flags()))
def test_bad_flags_are_refused_with_weave_nets_text(arguments: list[str], output: str) -> None:
    if output.startswith("FATA"):
        expected = re.sub(r"^FATA: \S+ \S+ ", "", output)
        with pytest.raises(SettingsError) as caught:
            Settings(arguments, {})
        assert str(caught.value) == expected
    else:
        with pytest.raises(FlagError) as refused:
            Flags(arguments)
        assert refused.value.describe("weaver", plain=False) == output


def test_syntax_error_for_a_terminal_points_to_the_help_of_its_program() -> None:
    with pytest.raises(FlagError) as refused:
        Flags(["--pasword=secret"])
    assert refused.value.describe("weaver", plain=True) == (
        "weaver: unknown flag --pasword\nDid you mean '--password'?\nSee 'weaver --help'."
    )


def settings(*arguments: str, **environment: str) -> Settings:
    return Settings(arguments, environment)


def test_flags_follow_gos_syntax() -> None:
    for form in (["--port", "7000"], ["--port=7000"], ["-port=7000"]):
        assert settings(*form).port == 7000
    assert settings("--no-discovery").discovery is False
    assert settings("--no-discovery=false", "a", "b:7000").peers == ("a", "b:7000")
    assert settings("--", "--odd").peers == ("--odd",)
    with pytest.raises(FlagError, match="flag needs an argument: --port"):
        Flags(["--port"])
    for text in ("7_0", " 7", "0x1b", "\u0667", ""):
        with pytest.raises(FlagError, match="invalid syntax"):
            Flags(["--port", text])
    with pytest.raises(FlagError, match=r'ParseInt: parsing "9{19}": value out of range'):
        Flags(["--port", "9" * 19])
    with pytest.raises(FlagError, match='invalid boolean value "maybe"'):
        Flags(["--no-dns=maybe"])


def test_password_comes_from_file_then_flag_then_variable(tmp_path: Path) -> None:
    file = tmp_path / "passwords"
    file.write_text("new\n\nold\n")
    assert settings("--password-file", str(file)).passwords == (b"new", b"old")
    assert settings("--password=a", WEAVE_PASSWORD="b").passwords == (b"a",)
    assert settings(WEAVE_PASSWORD="b").passwords == (b"b",)
    assert settings(WEAVE_PASSWORD="").passwords == ()
    parsed = settings("--password=topsecret")
    assert "topsecret" not in repr(parsed)
    assert "topsecret" not in format_options_line(dict(parsed.given))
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
        ("s\u00e9cret".encode("utf-16-le"), ["s\u00e9cret"]),
    ],
)
def test_password_file_from_windows_is_decoded(tmp_path: Path, content: bytes, passwords: list[str]) -> None:
    file = tmp_path / "passwords"
    file.write_bytes(content)
    parsed = settings("--password-file", str(file))
    assert (parsed.passwords, parsed.remarks) == (tuple(map(str.encode, passwords)), ())


def test_suspicious_password_is_kept_with_a_remark(tmp_path: Path) -> None:
    """It is used unchanged, as by Weave Net."""
    file = tmp_path / "passwords"
    file.write_bytes(b"good\nsecret \n\xe9\n")
    parsed = settings("--password-file", str(file))
    assert parsed.passwords == (b"good", b"secret ", b"\xe9")
    blank_remark, encoding_remark = parsed.remarks
    assert blank_remark.startswith(f"the password in line 2 of {file} ends with a blank, and that is part of it")
    assert encoding_remark.startswith(f"the password in line 3 of {file} is not UTF-8")
    parsed = settings(WEAVE_PASSWORD="secret\n")
    assert parsed.passwords == (b"secret\n",)
    assert parsed.remarks[0].startswith("the password in WEAVE_PASSWORD ends with a line break")
    assert settings("--password= x").remarks[0].startswith("the password in --password begins with a blank")
    assert settings(WEAVE_PASSWORD="two words").remarks == ()
    for content, cause in ((b"sec\0ret", "contains NUL bytes"), ("secret".encode("utf-16")[:-1], "damaged UTF-16-LE")):
        file.write_bytes(content)
        with pytest.raises(SettingsError, match=f"{cause}: save it as UTF-8"):
            settings("--password-file", str(file))


def test_peers_are_trimmed_and_lists_of_peers_refused() -> None:
    assert settings("10.0.0.1\r", "\r", " host2:7000 ").peers == ("10.0.0.1", "host2:7000")
    for word in ("A,B", "A, B", "A;B", "A B"):
        with pytest.raises(SettingsError, match="is not one peer: separate peers with spaces: A B"):
            settings(word)
    with pytest.raises(SettingsError, match="type --port=7000"):
        settings("\u2013port=7000")


def test_dscp_is_refused_out_of_range_and_with_direct_routing() -> None:
    assert settings("--dscp=63").dscp == 63
    with pytest.raises(SettingsError, match="--dscp: expected a number from 0 to 63"):
        settings("--dscp=64")
    with pytest.raises(SettingsError, match="--direct-routing sends none"):
        settings("--dscp=46", "--direct-routing=auto")


def test_log_level_is_accepted_in_any_case() -> None:
    assert settings("--log-level=DEBUG").log_level == "debug"


def test_missing_feature_is_named_once() -> None:
    parsed = settings("--ipalloc-range", "10.32.0.0/12", "--ipalloc-init", "consensus=3", "--no-dns", "--proxy")
    (missing,) = parsed.missing
    assert missing.startswith("the Docker API proxy (use 'docker run --network weave'")
    assert parsed.ipalloc_reclaim is None
    assert settings("--ipalloc-range", "10.32.0.0/12", "--ipalloc-reclaim", "1h30m").ipalloc_reclaim == 5400
    assert str(parsed.ipalloc_range) == "10.32.0.0/12" and parsed.ipalloc_init.quorum == 2 and parsed.names is None


@pytest.mark.parametrize(
    ("arguments", "text"),
    [
        (["--port", "65535"], "--port: expected a port from 1 to 65534"),
        (["--mtu", "99999"], "--mtu: expected 576 to 65521"),
        (["--mtu", "big"], "--mtu: expected a number or 'auto', got 'big'"),
        (["--host", "here"], "--host: expected an IP address of this host, got 'here'"),
        (["--nickname", "\udcff"], "is not UTF-8"),
        (["--weave-bridge", "sixteen-letters-"], "of 1 to 15 characters"),
        (["--weave-bridge", "a b"], "--weave-bridge: expected an interface name"),
        (["--trusted-subnets", "10.0.0.0/255.0.0.0"], "invalid CIDR address: 10.0.0.0/255.0.0.0"),
        (["--trusted-subnets", "10.0.0.0/8, 10.0.0.0/9"], "invalid CIDR address:  10.0.0.0/9"),
        (["--conn-limit", "-1"], "--conn-limit: expected 0 or more"),
        (["--resume", "10.0.0.1"], "You must not specify an initial peer list in conjunction with --resume"),
        (["--token", "x"], "the discovery service is gone"),
        (["--name", "::"], "invalid peer name format"),
        (["--ipalloc-range", "10.0.0.0/8", "--ipalloc-init", "observer=1"], "observer mode takes no parameter"),
        (["--ipalloc-reclaim", "1h"], "--ipalloc-reclaim specified without --ipalloc-range."),
        (["--ipalloc-range", "10.0.0.0/8", "--ipalloc-reclaim", "1"], "--ipalloc-reclaim: expected a duration"),
        (["--ipalloc-range", "10.0.0.0/8", "--ipalloc-init", "consensus=x"], "bad consensus parameter: x"),
    ],
)
def test_invalid_value_is_refused_with_the_reason(arguments: list[str], text: str) -> None:
    with pytest.raises(SettingsError, match=re.escape(text)):
        settings(*arguments)


def test_password_raises_the_default_protocol_version_to_two() -> None:
    """In version 1 a peer is named before it has proved the password."""
    assert settings().min_protocol_version == 1
    assert settings("--password", "secret").min_protocol_version == 2
    assert settings(WEAVE_PASSWORD="secret").min_protocol_version == 2
    assert settings("--password", "secret", "--min-protocol-version", "1").min_protocol_version == 1


@pytest.mark.parametrize(
    ("flag", "feature_off", "feature_on"),
    [("--dns-ttl=-1", "--no-dns", "--no-dns=false"), ("--docker-attach=some", "--plugin=false", "--plugin")],
)
def test_invalid_value_is_refused_only_if_its_feature_is_on(flag: str, feature_off: str, feature_on: str) -> None:
    settings(flag, feature_off)
    with pytest.raises(SettingsError, match=flag.partition("=")[0]):
        settings(flag, feature_on)


def test_detect_docker_chooses_plugin_and_bridge(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setattr("weave_py.shared.config.settings._DOCKER_PATHS", (str(tmp_path / "docker"),))
    assert (settings("--detect-docker").docker, settings("--detect-docker").docker_bridge) == (None, "docker0")
    (tmp_path / "docker").mkdir()
    assert settings("--detect-docker").docker is not None
    assert settings("--detect-docker", "--plugin=false").docker is None
    assert (settings().docker, settings(DOCKER_BRIDGE="d1").docker_bridge) == (None, "")
    assert settings("--detect-docker", DOCKER_BRIDGE="d1").docker_bridge == "d1"
    assert settings("--detect-docker", "--docker-bridge", "d2", DOCKER_BRIDGE="d1").docker_bridge == "d2"


def test_peer_bridges_must_name_other_bridges() -> None:
    assert settings("--peer-bridges", "br0,lxcbr0,br0").peer_bridges == ("br0", "lxcbr0")
    for names in ("weave", "br0, br1", "b" * 16, "é" * 8, "br\udcff"):
        with pytest.raises(SettingsError, match="--peer-bridges"):
            settings("--peer-bridges", names)
