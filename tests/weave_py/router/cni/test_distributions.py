"""The CNI directories of Kubernetes distributions are found from their containerd's configuration."""

from pathlib import Path

import pytest

from weave_py.router.cni.directories import find_cni_directories

K3S, SNAP = "var/lib/rancher/k3s", "var/snap/microk8s/7000"


@pytest.mark.parametrize(
    ("file", "plugins", "configurations"),
    [
        (f"{K3S}/agent/etc/containerd/config.toml", f"{K3S}/data/cni", f"{K3S}/agent/etc/cni/net.d"),
        ("var/lib/rancher/rke2/agent/etc/containerd/config.toml", "opt/edited/bin", "etc/cni/net.d"),
        (f"{SNAP}/args/containerd.toml", f"{SNAP}/opt/cni/bin", f"{SNAP}/args/cni-network"),
    ],
    ids=["k3s", "RKE2", "MicroK8s"],
)
def test_configured_directories_are_found(tmp_path: Path, file: str, plugins: str, configurations: str) -> None:
    (tmp_path / SNAP).mkdir(parents=True)
    (tmp_path / SNAP).with_name("current").symlink_to("7000")
    (tmp_path / file).parent.mkdir(parents=True)
    table = f'[plugins."io.containerd.grpc.v1.cri".cni]\nbin_dir = "/{plugins}"\nconf_dir = "/{configurations}"\n'
    (tmp_path / file).write_text(table)
    assert find_cni_directories(tmp_path) == [
        (tmp_path / "opt/cni/bin", tmp_path / "etc/cni/net.d"),
        (tmp_path / plugins, tmp_path / configurations),
    ]
