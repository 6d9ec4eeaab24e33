"""Stores the passwords that a running router received by rotation, beside its state and readable only by root.

They are used as long as the router is started with the same password as before, or with one of them. Any other password
is the operator's new choice and replaces them.
"""

import hashlib
import json
from base64 import b64decode, b64encode
from collections.abc import Sequence
from pathlib import Path

from linux.files import rename_durably, write_new
from weave_py.config.passwords import PasswordError


class PasswordFile:
    """The password file beside a state file. `given` are those from the command line, a file or the environment."""

    def __init__(self, state: str, given: Sequence[bytes]) -> None:
        self.path = Path(f"{state}.passwords")
        self._given = tuple(given)

    def current(self) -> tuple[bytes, ...]:
        """The passwords to use, the preferred one first. Raises PasswordError if the file cannot be read."""
        if not self._given:
            return ()
        stored, started_with = _read_passwords(self.path)
        valid = started_with == _hash_passwords(self._given) or (stored and set(self._given) <= set(stored))
        return stored if valid else self._given

    def keep(self, passwords: Sequence[bytes]) -> None:
        """Write the passwords durably. Raises OSError."""
        encoded = [b64encode(password).decode() for password in passwords]
        text = json.dumps({"begun": _hash_passwords(self._given), "passwords": encoded})
        # A fixed name that begins with the state file's, so that a leftover is removed with the state.
        temporary = f"{self.path}.new"
        write_new(temporary, text.encode())
        rename_durably(temporary, self.path)


def read_newest_password(state: str) -> bytes | None:
    """The newest password that a router stored there; None if there is none. Raises PasswordError."""
    stored, _ = _read_passwords(Path(f"{state}.passwords"))
    return stored[0] if stored else None


def _read_passwords(path: Path) -> tuple[tuple[bytes, ...], str]:
    try:
        document = json.loads(path.read_bytes())
        return tuple(b64decode(password) for password in document["passwords"]), str(document["begun"])
    except FileNotFoundError:
        return (), ""
    except OSError as error:
        raise PasswordError(f"unable to read {path}: {error.strerror}") from error
    except (ValueError, KeyError, TypeError):
        raise PasswordError(f"{path} is damaged: remove it, and start with the mesh's newest password") from None


def _hash_passwords(passwords: Sequence[bytes]) -> str:
    """Hash a list of passwords. The hash is slow to compute, so that they are hard to guess from it."""
    joined = b"".join(len(password).to_bytes(4, "big") + password for password in passwords)
    return hashlib.scrypt(joined, salt=b"weave", n=1 << 12, r=8, p=1, dklen=16).hex()
