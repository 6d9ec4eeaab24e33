"""Checks of the kernel: its version and the features that the router needs."""

import json
import os
import subprocess
import sys
from collections.abc import Iterator, Mapping
from pathlib import Path

from linux.errors import HostError
from weave_py.shared.runtime.check import CheckedHost
from weave_py.shared.runtime.finding import Finding, Severity
from weave_py.shared.runtime.problems import ProblemType

_MIN_VERSION = (5, 4)
_SAMPLE_SYSCTL = Path("/proc/sys/net/ipv4/ip_forward")
_FEATURES = {
    feature: ProblemType(
        f"kernel-without-{feature}", "kernel", severity, f"this kernel does not support {feature}: {{reason}}", remedy
    )
    for feature, severity, remedy in (
        ("tun", Severity.ERROR, "load the module: modprobe tun; a container also needs the device /dev/net/tun"),
        ("bridge", Severity.ERROR, "load the module: modprobe bridge"),
        ("veth", Severity.ERROR, "load the module: modprobe veth"),
        ("nftables", Severity.ERROR, "load the module: modprobe nf_tables"),
        (
            "vxlan",
            Severity.WARNING,
            "load the module: modprobe vxlan; without it frames use sleeve, which costs CPU time",
        ),
    )
}

OLD_KERNEL = ProblemType(
    "old-kernel", "kernel", Severity.ERROR, "the kernel is {major}.{minor}", "upgrade to Linux {min_version} or later"
)
FASTDP_UNAVAILABLE = ProblemType(
    "fastdp-unavailable",
    "kernel",
    Severity.WARNING,
    "frames use sleeve, which costs CPU time: {problem}",
    "{remedy}",
)
SYSCTLS_READ_ONLY = ProblemType(
    "sysctls-read-only",
    "kernel",
    Severity.WARNING,
    "/proc/sys cannot be written ({strerror}): interfaces keep the kernel's settings",
    "on Kubernetes, set appArmorProfile: {{type: Unconfined}} or privileged: true for the container weave",
)
_PROBE_TIMEOUT_S = 20.0  # for the probe of kernel features


def find_old_kernel(host: CheckedHost, release: str = "") -> Iterator[Finding]:
    """Report a kernel that is older than the router supports."""
    major, minor = (release or os.uname().release).split(".")[:2]
    version = int(major), int("".join(digit for digit in minor if digit.isdigit()) or 0)
    if version < _MIN_VERSION:
        yield OLD_KERNEL.describe(major=major, minor=version[1], min_version=".".join(map(str, _MIN_VERSION)))


def find_missing_features(host: CheckedHost) -> Iterator[Finding]:
    """Report devices and tables that this kernel cannot create."""
    yield from describe_missing_features(_probe_features())


def find_disabled_fastdp(host: CheckedHost) -> Iterator[Finding]:
    """Report that fastdp is enabled, but cannot run or cannot encrypt on this kernel."""
    router = host.sections.get("Router", {})
    # A host that runs alone has a password, but sends no frames.
    if router.get("ESPProblem") and not router.get("Connections"):
        return
    is_encrypting = any((row["Attrs"] or {}).get("encrypted") for row in router.get("Connections") or ())
    # Links within trusted subnets need no ESP.
    if (problem := router.get("ESPProblem")) and (is_encrypting or not router.get("TrustedSubnets")):
        # --no-fastdp is no remedy here, since it would also turn the flow cache off.
        remedy = "load the modules for encryption: modprobe -a esp4 gcm seqiv xfrm_user; then restart the router"
        yield FASTDP_UNAVAILABLE.describe(problem=f"encrypted without ESP: {problem}", remedy=remedy)
    elif problem := router.get("FastdpProblem"):
        yield FASTDP_UNAVAILABLE.describe(
            problem=problem, remedy="fix this and restart the router; or start it with --no-fastdp"
        )


def find_read_only_sysctls(host: CheckedHost, setting: Path = _SAMPLE_SYSCTL) -> Iterator[Finding]:
    """Report that something, such as AppArmor, forbids this process to write the sysctls of interfaces."""
    try:
        setting.open("r+").close()
    except OSError as failure:
        yield SYSCTLS_READ_ONLY.describe(strerror=(failure.strerror or "").lower())


def describe_missing_features(reasons: Mapping[str, str]) -> Iterator[Finding]:
    """A finding for each missing feature, with the reason."""
    for feature, reason in reasons.items():
        yield _FEATURES[feature].describe(reason=reason)


def _probe_features() -> dict[str, str]:
    """Find the missing features and their reasons, by running `probe` in its own network namespace."""
    command = ["unshare", "--net", sys.executable, "-P", "-m", "weave_py.router.daemon.problems.probe"]
    try:
        process = subprocess.run(
            command, capture_output=True, encoding="utf-8", errors="replace", timeout=_PROBE_TIMEOUT_S, check=True
        )
        return dict(json.loads(process.stdout))
    except (OSError, subprocess.SubprocessError, ValueError) as error:
        raise HostError("its features cannot be probed: that needs 'unshare --net' and CAP_SYS_ADMIN") from error
