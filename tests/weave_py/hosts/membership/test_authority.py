"""The files of the authority and of a host's key, and the flags that go with a key."""

import os
from concurrent.futures import ThreadPoolExecutor
from unittest.mock import Mock

import pytest

from linux.errors import HostError
from mesh.base.names import PeerName
from weave_py.hosts.membership.authority import open_authority
from weave_py.hosts.membership.component import prepare_components
from weave_py.hosts.membership.key_file import read_key_file, write_key_file
from weave_py.hosts.membership.launch import check_flags
from weave_py.hosts.membership.statements import decode_credentials, parse_label
from weave_py.router.daemon.earlier_start import find_previous_start
from weave_py.router.links.passwords import Passwords
from weave_py.shared.config.flags import Flags
from weave_py.shared.config.settings import Settings, SettingsError
from weave_py.shared.store.last_start import describe_flags, verify_encryption, write_record
from weave_py.shared.store.store import Store


@pytest.fixture
def path(tmp_path):
    return tmp_path / "weave/authority"


def issue(path, label, name=None):
    with open_authority(path, create=True) as authority:
        return authority.issue_credentials(label, name)


def revoke(path, label):
    with open_authority(path) as authority:
        is_new = authority.revoke_label(label)
        assert authority.save() == is_new
    return is_new


def test_revocation_takes_all_keys_of_a_label_which_keeps_its_peer_name(path):
    first, second, other = issue(path, "laptop"), issue(path, "Laptop"), issue(path, "other")
    revoke(path, "laptop")
    third = issue(path, "laptop")
    with open_authority(path) as authority:
        assert authority.list_valid() == [other.certificate, third.certificate]
    assert first.certificate.name == second.certificate.name == third.certificate.name != other.certificate.name
    assert first.certificate.name >> 40 & 3 == 2


def test_backup_from_before_an_invitation_derives_the_same_key(path):
    hub, backup = issue(path, "hub"), path.read_bytes()
    laptop = issue(path, "laptop")
    path.write_bytes(backup)
    assert issue(path, "laptop") == laptop
    assert laptop.seed not in (hub.seed, issue(path.with_name("other"), "laptop").seed)


def test_repeated_revocation_signs_nothing_and_an_old_backup_must_invite_first(path):
    issue(path, "laptop")
    assert revoke(path, "laptop")
    backup, replacement = path.read_bytes(), issue(path, "laptop")
    path.write_bytes(backup)
    assert not revoke(path, "laptop") and path.read_bytes() == backup
    assert issue(path, "laptop") == replacement and revoke(path, "laptop")


def test_peer_name_belongs_to_one_label_at_a_time(path):
    name = issue(path, "old").certificate.name
    with pytest.raises(HostError, match="was invited as old"):
        issue(path, "new", name)
    revoke(path, "old")
    assert issue(path, "new", name).certificate.name == name != issue(path, "old").certificate.name


def test_concurrent_invitations_are_all_recorded(path):
    with ThreadPoolExecutor(4) as pool:
        issued = set(pool.map(lambda number: issue(path, f"host{number}").certificate, range(8)))
    with open_authority(path) as authority:
        assert set(authority.certificates) == issued


def test_files_are_private_and_credentials_do_not_show_their_key(path):
    credentials, key_file = issue(path, "laptop"), path.with_name("host-key")
    write_key_file(key_file, credentials)
    assert read_key_file(key_file) == credentials and repr(credentials.seed) not in repr(credentials)
    assert {file.stat().st_mode & 0o777 for file in path.parent.iterdir()} == {0o600}


@pytest.mark.parametrize("content", [b"", b"[]", b"\xff", b'{"format": 1, "key": "AAAA"}'])
def test_damaged_file_gets_one_line_and_is_not_replaced(tmp_path, content):
    (path := tmp_path / "file").write_bytes(content)
    for read in (read_key_file, lambda path: issue(path, "laptop")):
        with pytest.raises(HostError, match=r"^\S+ is damaged.*$"):
            read(path)
    assert path.read_bytes() == content


def test_changed_or_truncated_credentials_are_refused(path):
    encoded = issue(path, "laptop").encode()
    for at in range(len(encoded)):
        for damaged in (encoded[:at], encoded[:at] + bytes((encoded[at] ^ 1,)) + encoded[at + 1 :]):
            with pytest.raises(HostError, match="no valid certificate"):
                decode_credentials(damaged)


@pytest.mark.parametrize("text", ["", "-a", "a.b", "a\n", "\u212a", "token" * 20])
def test_invalid_label_is_refused_and_a_long_one_is_not_quoted(text):
    with pytest.raises(HostError, match="invalid host name") as raised:
        parse_label(text)
    assert "token" not in str(raised.value)


def test_name_must_be_the_certified_one(path):
    write_key_file(key_file := path.with_name("host-key"), issue(path, "laptop", PeerName(1)))
    check_flags(Flags([f"--key-file={key_file}", "--name=::1"]))
    with pytest.raises(HostError, match="leave out --name"):
        check_flags(Flags([f"--key-file={key_file}", "--name=::2"]))


@pytest.mark.parametrize("flag", ["--password-optional", "--trusted-subnets=10.0.0.0/8", "--min-protocol-version=1"])
def test_required_keys_exclude_flags_that_need_no_proof(flag):
    Settings(["--password=x", "--key-file=key", "--keys-optional", flag], {})
    with pytest.raises(SettingsError, match=flag.partition("=")[0]):
        Settings(["--password=x", "--key-file=key", flag], {})


@pytest.mark.parametrize("is_optional", [False, True])
def test_data_paths_see_required_keys_as_a_change_of_passwords(path, is_optional):
    """Otherwise the kernel would retain a host without a key for as long as that host's router is stopped."""
    write_key_file(key_file := path.with_name("host-key"), issue(path, "laptop"))
    settings, paths = Settings(["--password=x", f"--key-file={key_file}", f"--keys-optional={is_optional}"], {}), Mock()
    prepare_components(settings)
    Passwords(Mock(passwords=settings.passwords), Mock(), settings, paths, dict)
    assert (paths.set_passwords.call_args.args[0] == (b"x",)) == is_optional


def test_key_needs_a_password():
    with pytest.raises(SettingsError, match="needs the mesh's password"):
        Settings(["--key-file=key"], {})


@pytest.mark.parametrize("is_restored", [False, True])
def test_router_that_required_keys_does_not_start_without_one(tmp_path, is_restored):
    Store(prefix := f"{tmp_path}/weave").close()
    write_record(prefix, describe_flags(Flags(["--key-file=key"]), has_password=True))
    if is_restored:
        os.utime(f"{prefix}data.sqlite.settings", (0, 0))
    previous = find_previous_start(prefix)
    with pytest.raises(SettingsError, match="no key is given"):
        verify_encryption(Flags(["--password-optional"]), prefix, previous, has_password=True)
    assert verify_encryption(Flags(["--keys-optional"]), prefix, previous, has_password=True)
