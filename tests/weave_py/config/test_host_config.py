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
        ("--nickname=s3cret", "is ignored"),
        ('WEAVE_PASSWORD="s3cret', "never closed"),
        ('PEERS="a\nDOCKER_BRIDGE="s3cret"', "another assignment"),
        ("WEAVE_NICKNAME=s3cret", "unknown variable"),
        ('PEERS="$s3cret a"', "not expanded"),
        ("WEAVE_PASSWORD=$(cat s3cret)", "not expanded"),
        ("WEAVE_PASSWORD=`cat s3cret`", "not expanded"),
        ("WEAVE_PASSWORD=$PASSWORD", "not expanded"),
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
        'WEAVE_OPTIONS="--password s3cret"\n',
    ],
)
def test_file_whose_password_would_be_lost_is_refused(read, content):
    with pytest.raises(ConfigError, match="a password would be lost, since line") as refusal:
        read(content)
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


def test_password_in_a_comment_is_not_lost(read):
    config = read('WEAVE_FLAGS="--no-dns\n  # --password-file /a\n  # WEAVE_PASSWORD=a\n"\n#WEAVE_PASSWORD=a\n')
    assert (config.list_arguments({}), config.remarks) == (["--no-dns"], [])


@pytest.mark.parametrize(("environment", "arguments"), [({"WEAVE_PASSWORD": "a"}, []), ({}, ["--password-file", "/a"])])
def test_password_from_another_source_permits_the_start(tmp_path, environment, arguments):
    (tmp_path / "weave").write_text("WEAVE_PASSWORD_FILE=/a\n")
    (remark,) = read_host_config({"WEAVE_CONFIG": str(tmp_path / "weave"), **environment}, arguments).remarks
    assert "unknown variable" in remark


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
    with pytest.raises(ConfigError, match="save it as UTF-8"):
        read(b"P\0E\0")
