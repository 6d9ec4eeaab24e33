"""Passwords that a running router received survive restarts."""

import stat
from pathlib import Path

import pytest

from weave_py.config.passwords import PasswordError
from weave_py.store.passwords import PasswordFile, read_newest_password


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
