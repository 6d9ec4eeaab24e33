"""The Debian package of this checkout's tracked files, for the machines of `tests.matrix.machine`.

`python -m tests.matrix.package` builds it, and prints the directory of its Python.
"""

import shutil
from pathlib import Path

from lab.kubernetes.cache import compute_digest, ensure_entry, open_section, prune_section
from tests.matrix.machine import ROOT, Machine, run

_NOT_PACKAGED = (":!tests", ":!lab", ":!bench", ":!docs", ":!deploy/helm", ":!*.md")


def build_package() -> Path:
    """Return the package, and build it if the lab's cache lacks it."""

    def build(directory: Path) -> None:
        run("env", "DPKG_DEB_COMPRESSOR_TYPE=none", f"{ROOT}/script/release", "--deb", str(directory), timeout=900)
        run("dpkg-deb", "--extract", *map(str, directory.glob("*.deb")), str(directory / "files"))

    names = run("git", "-C", str(ROOT), "ls-files", *_NOT_PACKAGED).splitlines()
    paths = [Path(__file__), *(ROOT / name for name in names)]
    digest = compute_digest(*names, *(path.read_bytes() for path in paths if path.is_file()))
    prune_section(section := open_section("packages"))
    (package,) = ensure_entry(section / digest, "the Debian package", build).glob("*.deb")
    return package


def find_runtime() -> Path:
    """Return the package's /usr/lib/weave-py, unpacked. Its `bin/python3` runs the package's code on this host."""
    return build_package().parent / "files/usr/lib/weave-py"


def install_package(host: Machine) -> str:
    """Install the package on a running machine, and return apt's output. To dpkg, a repetition is an upgrade."""
    shutil.copy(build_package(), host.root / "srv/weave-py.deb")
    return host.run("apt-get", "install", "--yes", "--reinstall", "/srv/weave-py.deb", timeout=300)


if __name__ == "__main__":
    print(find_runtime())
