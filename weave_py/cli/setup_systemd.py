"""`weave setup-systemd`: installs or removes the systemd units, their environment file, completion and manual page.

Nothing that a person wrote is lost. The environment file is written only if there is none, and removed only if it is
unchanged. A unit begins with a checksum of its text; one that does not match is renamed before it is replaced or
removed. Completion and the manual page are generated, so they are simply replaced.

The Debian package has its own units, completion and manual page. There the command removes those that it wrote for an
earlier installation, since they would take precedence.
"""

import errno
import hashlib
import itertools
import os
import re
import shutil
import sys
import sysconfig
from collections.abc import Iterator
from pathlib import Path

from linux.files import PRIVATE_FILE, write_atomically
from weave_py.cli import completion, manual
from weave_py.cli.lifecycle import is_unit_active, run_systemctl
from weave_py.shared.console.client import CliError
from weave_py.shared.systemd import SOCKET_UNIT, SYSTEMD_RUN_DIR, UNIT

_TEMPLATES = Path(__file__).with_name("units")
_TEMPLATE_PROGRAM = re.compile(rb"/opt/weave/bin/(weaver?)")
_PACKAGE_DIR, _PACKAGE_PROGRAM = "/usr/lib/weave-py", Path("/usr/bin/weaver")
_UNITS = (SOCKET_UNIT, UNIT, "weave-exit.service")
_UNIT_DIR = "etc/systemd/system"
_PACKAGE_UNIT_DIR = "/usr/lib/systemd/system"
_HEADER = b"# Written by 'weave setup-systemd'. Change it with 'systemctl edit'. Checksum: "
_GENERATORS = {
    "usr/local/share/bash-completion/completions/weave": completion.generate_bash,
    "usr/local/share/zsh/site-functions/_weave": completion.generate_zsh,
    "usr/local/share/fish/vendor_completions.d/weave.fish": completion.generate_fish,
    "usr/local/share/man/man1/weave.1": manual.generate_page,
}
# The directories that ProtectHome= and PrivateTmp= hide from the service.
_HIDDEN = ("/home", "/root", "/run/user", "/tmp", "/var/tmp")
_PUBLIC_FILE, _PUBLIC_DIRECTORY = 0o644, 0o755


def setup_systemd(*, remove: bool = False) -> int:
    """Install or remove the files, and list the changes on standard error. Raises CliError."""
    if os.geteuid():
        raise CliError("this command writes to /etc and /usr/local: run it as root")
    root, is_booted = Path("/"), SYSTEMD_RUN_DIR.is_dir()
    try:
        units = _UNITS if _is_packaged() else _list_our_units(root)
        if remove and units and shutil.which("systemctl"):
            run_systemctl("disable", *(["--now"] if is_booted else []), *units)
        for change in remove_files(root) if remove else install_files(root, find_router()):
            print(change, file=sys.stderr)
    except OSError as error:
        raise CliError(f"unable to change {error.filename}: {error.strerror}") from error
    if is_booted:
        run_systemctl("daemon-reload")
    if not remove:
        print(_describe_next_step(root, is_booted), file=sys.stderr)
    return 0


def list_installed_paths(root: Path) -> list[Path]:
    """Return the units and generated files that `install_files` may change."""
    return [*(root / _UNIT_DIR / name for name in _UNITS), *(root / name for name in _GENERATORS)]


def install_files(root: Path, program: Path) -> Iterator[str]:
    """Write the files that differ, and yield a line for each change. Raises CliError, OSError."""
    units = {root / _UNIT_DIR / name: _render_unit(name, program) for name in _UNITS}
    for path in units:
        if path.resolve() == Path(os.devnull):
            raise CliError(f"{path.name} is masked: run 'systemctl unmask {path.name}' first")
    is_packaged = _is_packaged()
    for path, content in units.items():
        yield from _back_up_edited_unit(path)
        yield from _switch_to_packaged_unit(path) if is_packaged else _write_file(path, content)
    for name, generate in _GENERATORS.items():
        change = _remove_file(root / name) if is_packaged else _write_file(root / name, generate().encode())
        yield from _skip_if_read_only(root / name, change)
    if not os.path.lexists(settings := find_environment_file(root)):
        yield from _write_file(settings, (_TEMPLATES / "weave.env").read_bytes(), PRIVATE_FILE)


def remove_files(root: Path) -> Iterator[str]:
    """Remove what `install_files` wrote, and yield a line for each file that is removed or kept. Raises OSError."""
    ours = _list_our_units(root)
    for path in (root / _UNIT_DIR / name for name in _UNITS):
        if path.name in ours:
            yield from _back_up_edited_unit(path)
            yield from _remove_file(path)
        elif path.exists():
            yield f"kept {path}: this command did not write it"
    for name in _GENERATORS:
        yield from _skip_if_read_only(root / name, _remove_file(root / name))
    if (settings := find_environment_file(root)).exists():
        if settings.read_bytes() == (_TEMPLATES / "weave.env").read_bytes():
            yield from _remove_file(settings)
        else:
            yield f"kept {settings}: it has your settings"


def _is_packaged() -> bool:
    return Path(sys.executable).is_relative_to(_PACKAGE_DIR)


def _switch_to_packaged_unit(path: Path) -> Iterator[str]:
    """Remove a unit that hides the package's. If it was enabled, the package's unit is enabled instead."""
    for link in (directory / path.name for directory in path.parent.glob("*.wants")):
        if link.is_symlink() and link.resolve() == path:
            link.unlink()
            link.symlink_to(Path(_PACKAGE_UNIT_DIR, path.name))
    yield from _remove_file(path)


def _skip_if_read_only(path: Path, change: Iterator[str]) -> Iterator[str]:
    """Apply a change to a file that the service does not need. Image-based distributions have a read-only /usr."""
    try:
        yield from change
    except OSError as error:
        if error.errno != errno.EROFS:
            raise
        yield f"skipped {path}: {error.strerror}"


def find_router() -> Path:
    """Return the program `weaver` of this installation. Raises CliError if the service could not run it."""
    program = _PACKAGE_PROGRAM if _is_packaged() else Path(sysconfig.get_path("scripts"), "weaver")
    for path in (program, Path(sys.executable), Path(__file__)):
        for directory in _HIDDEN:
            if path.is_relative_to(directory) or path.resolve().is_relative_to(directory):
                raise CliError(
                    f"the service cannot run {path}, since {directory} is hidden from it: install weave_py and its "
                    "Python in /opt, for pipx with PIPX_HOME=/opt/pipx PIPX_BIN_DIR=/usr/local/bin"
                )
    if not program.is_file():
        raise CliError(f"{program} does not exist: install weave_py with pipx, or in a virtual environment")
    return program


def find_environment_file(root: Path) -> Path:
    """Return the file that exists, or else the usual one of the distribution."""
    debian, red_hat = root / "etc/default/weave", root / "etc/sysconfig/weave"
    return red_hat if red_hat.parent.is_dir() and not os.path.lexists(debian) else debian


def _describe_next_step(root: Path, is_booted: bool) -> str:
    if is_booted and is_unit_active():
        return "The service is running. After an upgrade: systemctl restart weave"
    units = f"{SOCKET_UNIT} weave" if shutil.which("dockerd") else "weave"
    command = f"systemctl enable --now {units}" if is_booted else f"systemctl enable {units} (systemd is not running)"
    return f"Next: write peers and password into {find_environment_file(root)}, then: {command}"


def _render_unit(name: str, program: Path) -> bytes:
    """Return the text of a unit. Raises CliError. Source: systemd.service(5), "Command lines"."""
    if re.search(r"""[\x00-\x1f\x7f"'\\$]""", str(program)):
        raise CliError(f"systemd cannot run {str(program)!r}: install weave_py in a path without special characters")

    def format_program(found: re.Match[bytes]) -> bytes:
        word = os.fsencode(program.with_name(found[1].decode())).replace(b"%", b"%%")
        return b'"%s"' % word if b" " in word else word

    text = _TEMPLATE_PROGRAM.sub(format_program, (_TEMPLATES / name).read_bytes())
    return _prepend_checksum(text)


def _prepend_checksum(text: bytes) -> bytes:
    return _HEADER + hashlib.sha256(text).hexdigest()[:12].encode() + b"\n" + text


def _list_our_units(root: Path) -> list[str]:
    paths = (root / _UNIT_DIR / name for name in _UNITS)
    return [path.name for path in paths if path.is_file() and _HEADER in path.read_bytes()]


def _back_up_edited_unit(path: Path) -> Iterator[str]:
    """Rename a unit that somebody else wrote or changed. systemd ignores names that end with a tilde."""
    if path.exists() and (content := path.read_bytes()) != _prepend_checksum(content.partition(b"\n")[2]):
        names = (path.with_name(f"{path.name}.~{number}~") for number in itertools.count(1))
        backup = path.rename(next(name for name in names if not os.path.lexists(name)))
        yield f"kept your {path.name} as {backup}: make lasting changes with 'systemctl edit {path.name}'"


def _write_file(path: Path, content: bytes, mode: int = _PUBLIC_FILE) -> Iterator[str]:
    if path.is_file() and path.read_bytes() == content:
        return
    for directory in reversed(path.parents):
        if not directory.exists():
            directory.mkdir()
            # Other users must be able to read the files, whatever root's umask is.
            directory.chmod(_PUBLIC_DIRECTORY)
    write_atomically(path, content, mode)
    yield f"wrote {path}"


def _remove_file(path: Path) -> Iterator[str]:
    if path.exists():
        path.unlink()
        yield f"removed {path}"
