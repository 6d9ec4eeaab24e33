"""The host's configuration file, as people type it."""

import contextlib
import os
import random

import pytest

from weave_py.cli.launch_flags import RouterCommand
from weave_py.programs import weaver
from weave_py.shared.config.flags import ConfigError, FlagError, Flags
from weave_py.shared.config.host_config import read_host_config
from weave_py.shared.console.client import CliError

TYPED = """\
# Peers, and don't forget the hub
; another comment
PEERS="192.168.1.11 hub:7783"   # the office's
WEAVE_FLAGS="--nickname 'rack 3' # don't change it
    --mtu=1300 \\
    --password #1"
  WEAVE_PASSWORD = s3cret  \n"""
WORDS = ["--nickname", "rack 3", "--mtu=1300", "--password", "#1", "192.168.1.11", "hub:7783"]


@pytest.fixture
def read(tmp_path):
    def read_content(content):
        (tmp_path / "weave").write_bytes(content if isinstance(content, bytes) else content.encode())
        return read_host_config({"WEAVE_CONFIG": str(tmp_path / "weave")})

    return read_content


def start(config):
    """Return the password or its file, and the remarks."""
    flags = Flags(config.list_arguments({}))
    remarks = config.check_password(flags, config.variables)
    return flags.password_file or flags.password or config.variables.get("WEAVE_PASSWORD", ""), remarks


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
@pytest.mark.parametrize("line_end", ["\n", "\r\n"])
def test_file_means_the_same_from_any_editor(read, encoding, line_end):
    config = read(f"DOCKER_BRIDGE=docker1\n{TYPED}".replace("\n", line_end).encode(encoding))
    assert (config.list_arguments({}), config.remarks) == (WORDS, [])
    assert (config.variables["DOCKER_BRIDGE"], config.variables["WEAVE_PASSWORD"]) == ("docker1", "s3cret")


@pytest.mark.parametrize(
    ("typed", "value"),
    [
        ("a#b", "a#b"),
        ("#b", "#b"),
        ("it's", "it's"),
        ("'a \\ \"b'", 'a \\ "b'),
        ('"a\\"\\$b\\c "', 'a"$b\\c '),
        ("a\\ b\\\nc", "a bc"),
        ("$HOME=", "$HOME="),
        ("", ""),
        ("a\\  ", "a "),
    ],
)
def test_password_is_read_as_systemd_reads_it(read, typed, value):
    config = read(f"WEAVE_PASSWORD={typed}\nPEERS=a # b\n")
    assert (config.variables["WEAVE_PASSWORD"], config.list_arguments({}), config.remarks) == (value, ["a"], [])


@pytest.mark.parametrize(
    ("line", "remark"),
    [
        ("--nickname=s3cret", "is ignored"),
        ('WEAVE_PASSWORD="s3cret', "never closed"),
        ('PEERS="a\nDOCKER_BRIDGE="s3cret"', "another assignment"),
        ("PEERS=(a s3cret)", "array"),
        ("WEAVE_NICKNAME=s3cret", "unknown variable"),
        ('PEERS="$s3cret a"', "not expanded"),
        ("WEAVE_PASSWORD=$PASSWORD", "not expanded"),
        ("WEAVE_PASSWORD=$K8S_PASSWORD", "not expanded"),
        ("WEAVE_PASSWORD=s3cret # mine", "part of the value"),
        ('WEAVE_PASSWORD="s3cret" # mine', "part of the value"),
    ],
)
def test_probable_mistake_is_remarked_without_its_value(read, line, remark):
    (text,) = read(f"# first\n\n{line}\n").remarks
    assert text.startswith("line 3 of ") and remark in text and "s3cret" not in text


@pytest.mark.parametrize("content", ["export WEAVE_PASSWORD=s3cret\n", "WEAVE_PASSWORD=s3cret\nexport WEAVE_PASSWORD"])
def test_exported_variable_is_read(read, content):
    config = read(content)
    assert (config.variables, config.remarks) == ({"WEAVE_PASSWORD": "s3cret"}, [])


@pytest.mark.parametrize(
    "content",
    [
        "--password=s3cret\n",
        'WEAVE_FLAGS="\n --no-dns # the "main" one\n --password s3cret\n"\n',
        'PEERS="a\nWEAVE_PASSWORD=s3cret\n',
        'PEERS="a\nWEAVE_PASSWORD="s3cret"\n',
        'PEERS="a\nWEAVE_FLAGS="--password s3cret"\n',
        'WEAVE_FLAGS="--no-dns\nWEAVE_PASSWORD="s3cret"\n',
        'PEERS="a" WEAVE_PASSWORD="s3cret"\n',
        "PEERS=a \\\nWEAVE_PASSWORD=s3cret\n",
        'WEAVE_FLAGS="--password-file /s3cret"\nWEAVE_FLAGS="--no-dns"\n',
        'WEAVE_FLAGS="--password=s3cret"\nWEAVE_FLAGS="$WEAVE_FLAGS --no-dns"\n',
        "WEAVE_PASSWORD=s3cret\nWEAVE_PASSWORD=\n",
        "WEAVE_PASSWORD_FILE=/s3cret\n",
        'WEAVE_FLAGS="--nickname a" --password=s3cret\n',
        "export WEAVE_PASSWORD s3cret\n",
        "WAEVE_PASWORD=s3cret",
        "WEAVE_SECRET=s3cret",
        "WEAVE_PASSWORD=\ns3cret",
        ". /etc/s3cret",
        "WEAVE_FLAGS=$(cat s3cret)",
        "WEAVE_FLAGS=--nickname --password=s3cret",
        "WEAVE_FLAGS=--password= s3cret",
        "WEAVE_FLAGS=-- --password s3cret",
        "WEAVE_FLAGS=--no-dns # --password s3cret",
        'WEAVE_OPTIONS="--password s3cret"\n',
    ],
)
def test_file_whose_password_would_be_lost_is_refused(read, content):
    with pytest.raises(ConfigError, match="would be unencrypted, but line") as refusal:
        start(read(content))
    assert "s3cret" not in str(refusal.value) and "\n" not in str(refusal.value)


@pytest.mark.parametrize("flag", ["--password-file=/b", "--password-optional", "--password-optional=true"])
def test_last_assignment_wins_with_a_remark_if_it_decides_on_encryption(read, flag):
    config = read(f"WEAVE_FLAGS=--password-file=/a\nWEAVE_FLAGS={flag}\n")
    (remark,) = config.remarks
    assert config.list_arguments({}) == [flag] and remark.startswith("line 2 of ") and "replaces" in remark


@pytest.mark.parametrize(
    "value",
    [
        '"--mtu=1300 \\\n  # --no-dns \\\n  --password-file /a"',
        '"--mtu=1300 # small \\\n--password-file /a"',
        "--mtu=1300 \\\n  # --no-dns \\\n  --password-file /a",
        '"--mtu=1300 \\\n  # --no-dns \\\\\n  --password-file /a"',
        "'--mtu=1300 \\\n  --password-file /a'",
        "'--mtu=1300 \\\n  # --no-dns \\\n  --password-file /a'",
        '"--mtu=1300" # small \\\n  --password-file /a',
    ],
)
def test_comment_does_not_swallow_the_lines_that_continue_it(read, value):
    assert read(f"WEAVE_FLAGS={value}\n").list_arguments({}) == ["--mtu=1300", "--password-file", "/a"]


@pytest.mark.parametrize(
    "content",
    [
        "#WEAVE_PASSWORD=a\n; --password a",
        'WEAVE_PASSWORD=""\nexport WEAVE_PASSWORD',
        "PEERS=a\nPEERS=passwords.example.org:7783 compass passport passwall",
        'WEAVE_FLAGS="--nickname password-vault --password= --password-optional=false"',
        "set -a\nCHECKPOINT_DISABLE=1\nWEAVE_VERSION=2.8.1\nPATH=$PATH:/opt",
        "WEAVE_FLAGS=--nickname $HOSTNAME",
    ],
)
def test_file_without_a_password_starts_unencrypted(read, content):
    assert start(read(content))[0] == ""


@pytest.mark.parametrize("form", ["WEAVE_PASSWORD={}", 'WEAVE_PASSWORD="{}"', 'WEAVE_FLAGS="--password {}"'])
@pytest.mark.parametrize("text", ["$(cat /etc/pw)", "$(</etc/pw)", "`cat pw`", "${SECRET}"])
def test_substitution_is_a_password_only_in_single_quotes(read, form, text):
    with pytest.raises(ConfigError, match=r"line 1 of .* not expanded"):
        start(read(form.format(text)))
    assert start(read(f"WEAVE_PASSWORD='{text}'")) == (text, [])


@pytest.mark.parametrize(("typed", "value"), [("'a\\b'", "ab"), ("#1", "#1"), ("a\xa0b", "a\xa0b")])
def test_password_flag_is_split_as_systemd_splits_it(read, typed, value):
    assert start(read(f'WEAVE_FLAGS="-password {typed}"')) == (value, [])


def mutate(text, rng):
    """Make one slip of the keyboard or the clipboard."""
    if rng.random() < 0.05:
        return text + rng.choice(["WEAVE_FLAGS=--no-dns\n", "WEAVE_PASSWORD=\n"])
    at = rng.randrange(len(text) - 1)
    stray = rng.choice([*"\"'\\ \t\n\r=-_$`#;:xS\xa0\u2013\u201c\ufeff", "\\\n", " -- ", "export "])
    first, second = text[at : at + 2]
    slips = (second, second + first, first.swapcase() + second, stray + second, stray + first + second)
    return text[:at] + rng.choice(slips) + text[at + 2 :]


@pytest.mark.release
@pytest.mark.parametrize("slips", [1, 2, 3])
@pytest.mark.parametrize(
    "content",
    [
        'PEERS="hub.example.org b"\nWEAVE_PASSWORD=s3cret\nWEAVE_FLAGS=--no-dns\n',
        "DOCKER_BRIDGE=docker1\nexport WEAVE_PASSWORD='s3cret'\n",
        "WEAVE_FLAGS=--nickname a \\\n --password s3cret\nPEERS=a\n",
        'PEERS=a\nWEAVE_FLAGS="\n --mtu 1300 # small\n --password-file=/s3cret\n"\n',
    ],
)
def test_mutated_file_never_starts_unencrypted_silently(read, content, slips):
    rng, encrypted = random.Random(slips), 0
    for _ in range(500):
        text = content
        for _ in range(slips):
            text = mutate(text, rng)
        # A comment line is the way to turn a setting off.
        if any(line.strip().startswith(("#", ";")) for line in text.splitlines()):
            continue
        with contextlib.suppress(ConfigError, FlagError):
            password, remarks = start(read(text))
            assert password or (remarks and slips > 1), text
            encrypted += bool(password)
    assert encrypted > 25


def test_launch_and_the_unit_check_the_settings_that_each_of_them_uses(tmp_path, monkeypatch):
    (tmp_path / "weave").write_text("WEAVE_PASSWORD_FILE=/a\n")
    environment = {"WEAVE_CONFIG": str(tmp_path / "weave"), "WEAVE_FLAGS": "--password=a"}
    with pytest.raises(CliError, match="would be unencrypted"):
        RouterCommand([], environment, tmp_path)
    assert RouterCommand(["--password=a"], environment, tmp_path).flags.password == "a"
    (tmp_path / "weave").write_text("WEAVE_FLAGS=--password=a\n")
    monkeypatch.setattr(os, "environ", environment | {"WEAVE_FLAGS": "--no-dns"})
    with pytest.raises(ConfigError, match="would be unencrypted"):
        weaver._apply_host_config([])


@pytest.mark.parametrize(
    ("content", "environment", "words"),
    [
        ("PEERS=a\n", {"WEAVE_FLAGS": "--no-dns", "PEERS": "b"}, ["--no-dns", "b"]),
        ("PEERS=a\n", {"PEERS": ""}, []),
        ('PEERS="a" # hub\n', {"PEERS": "a# hub"}, ["a"]),
        ("PEERS=a \\\r\n b\r\n", {"PEERS": "a "}, ["a", "b"]),
        ("export WEAVE_FLAGS=--no-dns\n", {"WEAVE_FLAGS": "--ipalloc-range 10.32.0.0/12"}, ["--no-dns"]),
        ("", {"WEAVE_FLAGS": "--ipalloc-range 10.32.0.0/12"}, ["--ipalloc-range", "10.32.0.0/12"]),
    ],
)
def test_list_of_a_drop_in_wins_but_not_that_of_the_unit_itself(read, content, environment, words):
    assert read(content).list_arguments(environment) == words


def test_no_restart_is_accepted_without_effect(read):
    assert read("WEAVE_FLAGS=--no-restart --no-dns\n").list_arguments({}) == ["--no-dns"]


def test_missing_or_binary_file_is_refused(read, tmp_path):
    with pytest.raises(ConfigError, match=r"unable to read .*: No such file"):
        read_host_config({"WEAVE_CONFIG": str(tmp_path / "none")})
    for content, cause in ((b"PE\0", "contains NUL bytes"), ("PEERS=a".encode("utf-16")[:-1], "damaged UTF-16-LE")):
        with pytest.raises(ConfigError, match=f"{cause}: save it as UTF-8"):
            read(content)


@pytest.mark.parametrize("password", [b"s\xe9cret", b"s\xc3\xa9cret"], ids=["Latin-1", "UTF-8"])
def test_password_keeps_its_bytes(read, password):
    assert os.fsencode(read(b"WEAVE_PASSWORD=%b\r\n" % password).variables["WEAVE_PASSWORD"]) == password


def test_options_of_launch_are_accepted(read):
    config = read("WEAVE_FLAGS=--log-file /a --iprange 10.9.0.0/16 --password --log-file\nWEAVE_LOG_DIR=/b")
    assert config.list_arguments({}) == ["--ipalloc-range", "10.9.0.0/16", "--password", "--log-file"]
    assert (config.find_log_file({}), config.find_log_file({"WEAVE_LOG_DIR": "/c"})) == ("/a", "")
    assert read("WEAVE_LOG_DIR=/b").find_log_file({}) == "/b/weaver.log"


@pytest.mark.parametrize("flag", [Flags.route_from, Flags.excluded_underlay])
def test_repeated_lists_add_up_within_one_source(tmp_path, flag):
    def compose(*arguments):
        return RouterCommand(arguments, {"WEAVE_CONFIG": str(tmp_path / "weave")}, tmp_path).flags.texts[flag]

    (tmp_path / "weave").write_text(f"WEAVE_FLAGS={flag.name} 10.1.0.0/16 {flag.name} 10.2.0.0/16")
    assert (compose(), compose(flag.name, "10.3.0.0/16")) == ("10.1.0.0/16,10.2.0.0/16", "10.3.0.0/16")
