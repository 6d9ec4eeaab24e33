"""Installs Kubernetes, etcd, CoreDNS and Helm from conda-forge."""

import os
import re
import shutil
from pathlib import Path

from lab.kubernetes.cache import CACHE, compute_digest, ensure_entry, hold_lock, open_section
from lab.net import LabError, run

DEFAULT_VERSION = os.environ.get("WEAVE_TEST_KUBERNETES", "1.34")
_INSTALL_TIMEOUT_S = 900
# Helm 4 does not support earlier releases of Kubernetes.
_FIRST_MINOR_WITH_HELM_4 = 31


def parse_minor_version(version: str) -> int:
    """Return 34 for "1.34". Raises LabError for any other form."""
    if not (match := re.fullmatch(r"1\.([0-9]+)", version)):
        raise LabError(f"{version!r} is not a Kubernetes version: write it like 1.34")
    return int(match[1])


def can_provide_programs(version: str) -> bool:
    """Whether the programs are in the cache, or can be installed."""
    return _locate_entry(version).exists() or shutil.which("micromamba") is not None


def install_programs(version: str) -> Path:
    """Return the directory with the programs for a Kubernetes version, and install them if needed."""

    def install(directory: Path) -> None:
        command = ("micromamba", "create", "--quiet", "--yes", "--override-channels", "--channel", "conda-forge")
        with hold_lock("micromamba"):
            run(*command, "--prefix", str(directory / "env"), *_list_packages(version), timeout=_INSTALL_TIMEOUT_S)

    open_section("programs", mode=0o755)
    return ensure_entry(_locate_entry(version), f"Kubernetes {version} and Helm", install) / "env/bin"


def _list_packages(version: str) -> list[str]:
    helm = 4 if parse_minor_version(version) >= _FIRST_MINOR_WITH_HELM_4 else 3
    kubernetes = [f"kubernetes-{part}={version}" for part in ("server", "node", "client")]
    return [*kubernetes, f"kubernetes-helm={helm}", "etcd", "coredns"]


def _locate_entry(version: str) -> Path:
    return CACHE / "programs" / f"{version}-{compute_digest(*_list_packages(version))}"
