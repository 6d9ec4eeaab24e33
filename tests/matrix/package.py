"""The Debian package of this checkout's tracked files, for the machines of `tests.matrix.machine`."""

import shutil
from pathlib import Path

from lab.kubernetes.cache import compute_digest, ensure_entry, open_section, prune_section
from tests.matrix.machine import ROOT, Machine, run

_NOT_PACKAGED = (":!tests", ":!lab", ":!bench", ":!docs", ":!deploy/helm", ":!*.md")


def build_package() -> Path:
    """Return the package, and build it if the lab's cache lacks it."""

    def build(directory: Path) -> None:
        run("env", "DPKG_DEB_COMPRESSOR_TYPE=none", f"{ROOT}/script/release", "--deb", str(directory), timeout=900)

    names = run("git", "-C", str(ROOT), "ls-files", *_NOT_PACKAGED).splitlines()
    digest = compute_digest(*names, *((ROOT / name).read_bytes() for name in names if (ROOT / name).is_file()))
    prune_section(section := open_section("packages"))
    (package,) = ensure_entry(section / digest, "the Debian package", build).glob("*.deb")
    return package


def install_package(host: Machine) -> str:
    """Install the package on a running machine, and return apt's output. To dpkg, a repetition is an upgrade."""
    shutil.copy(build_package(), host.root / "srv/weave-py.deb")
    return host.run("apt-get", "install", "--yes", "--reinstall", "/srv/weave-py.deb", timeout=300)
