"""The host's configuration file, as people type it."""

import pytest

from weave_py.config.host_config import ConfigError, read_host_config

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
    ],
)
def test_password_is_read_as_systemd_reads_it(read, typed, value):
    config = read(f"WEAVE_PASSWORD={typed}\nPEERS=a # b\n")
    assert (config.variables["WEAVE_PASSWORD"], config.list_arguments({}), config.remarks) == (value, ["a"], [])


@pytest.mark.parametrize(
    ("line", "remark"),
    [
        ("export WEAVE_PASSWORD=s3cret", "is ignored"),
        ("--password=s3cret", "is ignored"),
        ('WEAVE_PASSWORD="s3cret', "never closed"),
        ("WEAVE_PASSWORD=s3cret # mine", "part of the value"),
        ('WEAVE_PASSWORD="s3cret" # mine', "part of the value"),
    ],
)
def test_probable_mistake_is_remarked_without_its_value(read, line, remark):
    (text,) = read(f"# first\n\n{line}\n").remarks
    assert text.startswith("line 3 of ") and remark in text and "s3cret" not in text


def test_list_of_the_unit_counts_only_if_the_file_has_none(read):
    assert read("PEERS=a\n").list_arguments({"WEAVE_FLAGS": "--no-dns", "PEERS": "b"}) == ["--no-dns", "a"]


def test_missing_or_binary_file_is_refused(read, tmp_path):
    with pytest.raises(ConfigError, match=r"unable to read .*: No such file"):
        read_host_config({"WEAVE_CONFIG": str(tmp_path / "none")})
    with pytest.raises(ConfigError, match="save it as UTF-8"):
        read(b"P\0E\0")
