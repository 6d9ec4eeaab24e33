"""Preparation of a node."""

import json
import logging
import os
import subprocess
import sys
from pathlib import Path

import pytest

from linux.errors import HostError
from weave_py.programs.kube.init import install_plugin, load_modules, plugin_directory, remount_sysctls_writable

LOG = logging.getLogger("test")


def test_plugin_directory_is_the_configured_or_first_existing_one(tmp_path: Path) -> None:
    environment = {"HOST_ROOT": str(tmp_path)}
    with pytest.raises(
        HostError, match=f"Failed to install the Weave CNI plugin: there is neither {tmp_path}/opt/cni/bin"
    ):
        plugin_directory(environment)
    (tmp_path / "home/kubernetes/bin").mkdir(parents=True)
    assert plugin_directory(environment) == tmp_path / "home/kubernetes/bin"
    (tmp_path / "opt/cni/bin").mkdir(parents=True)
    assert plugin_directory(environment) == tmp_path / "opt/cni/bin"
    assert plugin_directory({**environment, "WEAVE_CNI_PLUGIN_DIR": "/elsewhere"}) == Path("/elsewhere")


def test_plugin_and_configuration_are_installed(tmp_path: Path) -> None:
    """Beside whatever else the node has there, and its configuration is ours from the first start."""
    (tmp_path / "opt/cni/bin").mkdir(parents=True)
    install_plugin({"HOST_ROOT": str(tmp_path), "HAIRPIN_MODE": "false"}, LOG)
    plugin = tmp_path / "opt/cni/bin/weave-net"
    assert os.access(plugin, os.X_OK)
    written = json.loads((tmp_path / "etc/cni/net.d/10-weave.conflist").read_text())
    assert written["plugins"][0]["hairpinMode"] is False


def test_plugin_is_also_installed_for_a_runtime_with_other_directories(tmp_path: Path) -> None:
    """Debian's containerd: the node would be ready, and no pod start. Its root is mounted besides the usual places."""
    usual, node = tmp_path / "host", tmp_path / "node"
    for directory in (usual / "opt/cni/bin", node / "etc/containerd", node / "usr/lib"):
        directory.mkdir(parents=True)
    settings = '[plugins."io.containerd.grpc.v1.cri".cni]\nbin_dir = "/usr/lib/cni"\nconf_dir = "/etc/cni/net.d"\n'
    (node / "etc/containerd/config.toml").write_text(settings)
    install_plugin({"HOST_ROOT": str(usual), "NODE_ROOT": str(node), "WEAVE_CNI_REPLACE": "1"}, LOG)
    assert os.access(node / "usr/lib/cni/weave-net", os.X_OK) and os.access(usual / "opt/cni/bin/weave-net", os.X_OK)


def test_missing_kernel_modules_are_not_an_error() -> None:
    load_modules(LOG)


def test_read_only_proc_sys_is_remounted_writable() -> None:
    """As in a container that is not privileged: /proc/sys is mounted once more, read-only."""
    program = (
        "mount --bind /proc/sys /proc/sys && mount -o remount,bind,ro,nosuid,nodev,noexec /proc/sys && "
        "! (echo 1 > /proc/sys/net/ipv4/ip_forward) 2>/dev/null && python3 -c 'import logging;"
        "from weave_py.programs.kube.init import remount_sysctls_writable; "
        'remount_sysctls_writable(logging.getLogger("test"))\' && '
        "echo 1 > /proc/sys/net/ipv4/ip_forward"
    )
    path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
    command = ["unshare", "--mount", "--net", "bash", "-c", program]
    done = subprocess.run(command, capture_output=True, text=True, env={"PATH": path}, timeout=300, check=False)
    assert done.returncode == 0, done.stderr
    remount_sysctls_writable(LOG)
