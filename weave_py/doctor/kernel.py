"""Checks of the kernel: its version and the features that the router needs."""

import json
import os
import subprocess
import sys
from collections.abc import Iterator, Mapping
from pathlib import Path

from weave_py.doctor.check import Host
from weave_py.doctor.finding import Finding, Severity, error, warning

_OLDEST = (5, 4)
_A_SETTING = Path("/proc/sys/net/ipv4/ip_forward")
_PROBE_LIMIT_S = 20.0
_FEATURES = {
    "tun": (Severity.ERROR, "load the module: modprobe tun"),
    "bridge": (Severity.ERROR, "load the module: modprobe bridge"),
    "veth": (Severity.ERROR, "load the module: modprobe veth"),
    "nftables": (Severity.ERROR, "load the module: modprobe nf_tables"),
    "vxlan": (Severity.WARNING, "load the module: modprobe vxlan; without it frames use sleeve, which costs CPU time"),
}


def version(host: Host, release: str = "") -> Iterator[Finding]:
    """The kernel is too old."""
    major, minor = (release or os.uname().release).split(".")[:2]
    have = int(major), int("".join(digit for digit in minor if digit.isdigit()) or 0)
    if have < _OLDEST:
        yield error(f"the kernel is {major}.{have[1]}", f"run {'.'.join(map(str, _OLDEST))} or later")


def features(host: Host) -> Iterator[Finding]:
    """Devices and tables that this kernel cannot create."""
    yield from lacking(_probe())


def without_fastdp(host: Host) -> Iterator[Finding]:
    """The kernel does not carry frames although it should."""
    problem = (host.said.get("Router") or {}).get("FastdpProblem")
    if problem:
        remedy = (
            "load the modules for encryption: modprobe -a esp4 gcm seqiv xfrm_user; then restart the router"
            if "ESP" in problem
            else "fix this and restart the router"
        )
        yield warning(f"frames use sleeve, which costs CPU time: {problem}", f"{remedy}; or start it with --no-fastdp")


def settings_kept(host: Host, setting: Path = _A_SETTING) -> Iterator[Finding]:
    """Something, such as AppArmor, forbids this process to change settings of interfaces."""
    try:
        setting.open("r+").close()
    except OSError as trouble:
        yield warning(
            f"/proc/sys cannot be written ({(trouble.strerror or '').lower()}): interfaces keep the kernel's settings",
            "on Kubernetes, for the container weave: appArmorProfile: {type: Unconfined}, or else privileged: true",
        )


def lacking(reasons: Mapping[str, str]) -> Iterator[Finding]:
    """A finding for each missing feature, with the reason."""
    for feature, reason in reasons.items():
        severity, remedy = _FEATURES[feature]
        yield Finding(severity, f"this kernel does not support {feature}: {reason}", remedy)


def _probe() -> dict[str, str]:
    """The missing features with their reasons, tried by a program in a network namespace of its own."""
    command = ["unshare", "--net", sys.executable, "-P", "-m", "weave_py.doctor.probe"]
    try:
        done = subprocess.run(
            command, capture_output=True, encoding="utf-8", errors="replace", timeout=_PROBE_LIMIT_S, check=True
        )
        found: dict[str, str] = json.loads(done.stdout)
    except (OSError, subprocess.SubprocessError, ValueError):
        # Probably a container without the rights to try anything; the router's log names what it lacks.
        return {}
    return found
