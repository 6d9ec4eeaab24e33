"""Reads the mesh's passwords from a file, a variable or a flag.

All peers must use the same octets, and Weave Net does not change them. So valid input is unchanged, and a probable
mistake (a blank or line break at an end) only gives a remark. From files written on Windows byte-order mark, UTF-16
encoding and line ends are removed.
"""

import codecs
import os
from dataclasses import dataclass, field
from pathlib import Path

_UTF16 = (codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)


class PasswordError(Exception):
    """There is no usable password; the text is one line."""


@dataclass(frozen=True, slots=True)
class Passwords:
    """The passwords, the one to use first, and a remark for each probable mistake."""

    values: tuple[bytes, ...] = field(default=(), repr=False)
    remarks: tuple[str, ...] = ()


def read_file(path: str) -> Passwords:
    """Read a file with one password on each line; blank lines are ignored. Raises PasswordError."""
    try:
        data = Path(path).read_bytes()
    except OSError as error:
        raise PasswordError(f"unable to read --password-file {path}: {error.strerror}") from error
    try:
        if data.startswith(_UTF16):
            data = data.decode("utf-16").encode()
    except UnicodeDecodeError:
        raise PasswordError(f"--password-file {path} is damaged UTF-16: save it as UTF-8") from None
    if b"\0" in data:
        raise PasswordError(f"--password-file {path} holds zero octets: save it as UTF-8")
    lines = data.removeprefix(codecs.BOM_UTF8).splitlines()
    values = tuple(line for line in lines if line.strip())
    if not values:
        raise PasswordError(f"--password-file {path} holds no password")
    remarks = [
        f"the password in line {number} of {path} {problem}"
        for number, line in enumerate(lines, 1)
        if line.strip() and (problem := _problem(line))
    ]
    return Passwords(values, tuple(remarks))


def given(text: str, source: str) -> Passwords:
    """A password from `--password` or a variable; none if it is empty."""
    if not text:
        return Passwords()
    value = os.fsencode(text)
    problem = _problem(value)
    return Passwords((value,), (f"the password in {source} {problem}",) if problem else ())


def _problem(password: bytes) -> str:
    """A probable mistake in a password, as the end of a sentence that does not show it."""
    same = "and that is part of it: all peers need exactly the same"
    if password.startswith(codecs.BOM_UTF8):
        return f"begins with a byte-order mark, {same}"
    try:
        text = password.decode()
    except UnicodeDecodeError:
        return "is not UTF-8: all peers need exactly the same octets"
    for where, end in (("ends", text[-1:]), ("begins", text[:1])):
        if end in "\r\n":
            return f"{where} with a line break, {same}"
        if end.isspace():
            return f"{where} with a blank, {same}"
    return ""
