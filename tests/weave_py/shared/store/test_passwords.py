"""Passwords that a running router received survive restarts."""

import stat
from pathlib import Path

import pytest

from weave_py.shared.config.passwords import PasswordError
from weave_py.shared.store.passwords import (
    PasswordFile,
    SecretPasswordFile,
    read_generated_passwords,
    read_newest_password,
    store_generated_password,
)


def test_stored_passwords_apply_until_the_operator_gives_another(tmp_path: Path) -> None:
    state = str(tmp_path / "data.sqlite")
    first = PasswordFile(state, [b"old\n"])
    assert first.current() == (b"old\n",)
    assert read_newest_password(state) is None
    first.keep([b"new", b"old\n"])
    assert stat.S_IMODE(first.path.stat().st_mode) == 0o600
    assert read_newest_password(state) == b"new"
    first.keep([b"new"])
    for given, current in (
        ([b"old\n"], (b"new",)),
        ([b"new"], (b"new",)),
        ([b"other"], (b"other",)),
        ([b"new", b"other"], (b"new", b"other")),
        ([], ()),
    ):
        assert PasswordFile(state, given).current() == current


def test_damaged_password_file_is_named_in_the_error(tmp_path: Path) -> None:
    state = str(tmp_path / "data.sqlite")
    Path(f"{state}.passwords").write_text("{")
    with pytest.raises(PasswordError, match="is damaged: remove it"):
        PasswordFile(state, [b"old"]).current()


def start(directory: Path, given: bytes, *, optional: bool = False, cleartext: bool = False) -> SecretPasswordFile:
    """Start a router that follows a Secret."""
    state = str(directory / "data.sqlite")
    stored = SecretPasswordFile(state, given, optional=optional, was_unencrypted=lambda: cleartext)
    stored.keep(stored.current())
    return stored


@pytest.mark.parametrize(
    ("rotated", "secret", "expected"),
    [
        ([b"b"], b"a", (b"b",)),
        ([b"b"], b"b", (b"b",)),
        ([b"b", b"a"], b"a", (b"b", b"a")),
        ([b"c", b"b"], b"b", (b"c", b"b")),
        ([b"b"], b"c", (b"c", b"b")),
        ([b"b"], b"", (b"b",)),
    ],
)
def test_upgrade_keeps_the_password_of_an_earlier_rotation(
    tmp_path: Path, rotated: list[bytes], secret: bytes, expected: tuple[bytes, ...]
) -> None:
    PasswordFile(str(tmp_path / "data.sqlite"), [b"a"]).keep(rotated)
    for _ in range(2):
        stored = start(tmp_path, secret)
        assert stored.current() == expected
        assert not secret or stored.update_source(secret, expected) == expected


def test_only_a_changed_secret_changes_the_passwords(tmp_path: Path) -> None:
    stored = start(tmp_path, b"a")
    assert stored.update_source(b"a\n", (b"a",)) == (b"a\n", b"a")
    assert stored.update_source(b"a", (b"a\n", b"a")) == (b"a", b"a\n")
    stored.keep([b"by hand"])
    assert start(tmp_path, b"").update_source(b"a", (b"by hand",)) == (b"by hand",)
    assert start(tmp_path, b"b").current() == (b"b", b"by hand")


def test_password_outlasts_the_secret_even_in_an_open_mesh(tmp_path: Path) -> None:
    start(tmp_path, b"a")
    assert [start(tmp_path, b"", optional=optional).current() for optional in (False, True, False)] == [(b"a",)] * 3


def test_generated_password_follows_rotations_and_ends_with_a_start_without_it(tmp_path: Path) -> None:
    store_generated_password(state := str(tmp_path / "new/data.sqlite"), b"generated")
    stored = PasswordFile(state, read_generated_passwords(state))
    assert stored.current() == (b"generated",)
    stored.keep([b"rotated"])
    assert read_generated_passwords(state) == (b"rotated",)
    PasswordFile(state, [b"given"]).record_use([b"given"])
    assert read_generated_passwords(state) == ()


def test_first_password_is_optional_only_after_an_unencrypted_router(tmp_path: Path) -> None:
    for name in ("new", "upgraded", "followed"):
        (tmp_path / name).mkdir()
    assert start(tmp_path / "new", b"a").current() == (b"a",)
    assert start(tmp_path / "upgraded", b"a", cleartext=True).current() == (b"a", b"")
    start(tmp_path / "followed", b"")
    assert [start(tmp_path / "followed", b"a").current() for _ in range(2)] == [(b"a", b""), (b"a", b"")]
    assert PasswordFile(str(tmp_path / "followed/data.sqlite"), [b"a"]).current() == (b"a",)
