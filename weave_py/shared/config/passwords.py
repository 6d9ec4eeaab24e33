"""Reads the mesh's passwords from a file, a variable or a flag.

All peers must use the same bytes, and Weave Net does not normalise them. So valid input is left unchanged, and a
probable mistake, such as white space at an end, only causes a remark. Files written on Windows lose their byte-order
mark, UTF-16 encoding and line ends.
"""

import codecs
import os
from pathlib import Path
from typing import NamedTuple

from mesh.base.text import decode_text

_RANDOM_BYTES = 32


class PasswordError(Exception):
    """There is no usable password; the text is one line."""


class GivenPasswords(NamedTuple):
    """The passwords, of which the first is used, and a remark for each probable mistake."""

    values: tuple[bytes, ...] = ()
    remarks: tuple[str, ...] = ()

    def __repr__(self) -> str:
        return f"GivenPasswords(remarks={self.remarks!r})"


def generate_password() -> bytes:
    """Return a random password that needs no quotes in a shell or a configuration."""
    return os.urandom(_RANDOM_BYTES).hex().encode()


def read_password_file(path: str) -> GivenPasswords:
    """Read a file with one password on each line; blank lines are ignored. Raises PasswordError."""
    try:
        content = decode_text(Path(path).read_bytes(), "surrogateescape").encode(errors="surrogateescape")
    except OSError as error:
        raise PasswordError(f"unable to read --password-file {path}: {error.strerror}") from error
    except UnicodeDecodeError as error:
        raise PasswordError(f"--password-file {path} is damaged {error.encoding.upper()}: save it as UTF-8") from None
    if b"\0" in content:
        raise PasswordError(f"--password-file {path} contains NUL bytes: save it as UTF-8")
    lines = content.splitlines()
    values = tuple(line for line in lines if line.strip())
    if not values:
        raise PasswordError(f"--password-file {path} holds no password")
    remarks = [
        f"the password in line {number} of {path} {mistake}"
        for number, line in enumerate(lines, 1)
        if line.strip() and (mistake := _find_likely_mistake(line))
    ]
    return GivenPasswords(values, tuple(remarks))


def parse_password(text: str, source: str) -> GivenPasswords:
    """The password from the flag or variable named `source`; none if the text is empty."""
    if not text:
        return GivenPasswords()
    value = os.fsencode(text)
    mistake = _find_likely_mistake(value)
    return GivenPasswords((value,), (f"the password in {source} {mistake}",) if mistake else ())


def _find_likely_mistake(password: bytes) -> str:
    """A probable mistake in a password, as the end of a sentence that does not reveal it; empty if there is none."""
    consequence = "and that is part of it: all peers need exactly the same"
    if password.startswith(codecs.BOM_UTF8):
        return f"begins with a byte-order mark, {consequence}"
    try:
        text = password.decode()
    except UnicodeDecodeError:
        return "is not UTF-8: all peers need exactly the same bytes"
    for position, character in (("ends", text[-1:]), ("begins", text[:1])):
        if character in "\r\n":
            return f"{position} with a line break, {consequence}"
        if character.isspace():
            return f"{position} with a blank, {consequence}"
    return ""
