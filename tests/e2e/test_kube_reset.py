"""`weave-kube reset` on a host whose router has run, with a directory in place of the node's root."""

import json
import os
import socket
import subprocess
import sys
from pathlib import Path

from lab.net import inside, run
from lab.router import RANGE, wait_until
from tests.clusters import cluster
from tests.kube_nodes import PORT, Kube, kubernetes, node
from weave_py.router.cni.directories import find_cni_directories
from weave_py.router.cni.install import install_all
from weave_py.shared.kube_api.resource import BRIDGE_ADDRESSES, POD_ADDRESSES


def describe_node(namespace: str, root: Path) -> list[str]:
    """List the interfaces, packet rules and files."""
    links = [link["ifname"] for link in json.loads(run("ip", "-n", namespace, "-j", "link"))]
    files = sorted(str(path) for path in root.rglob("*"))
    return [*links, *run(*inside(namespace, "nft", "list", "ruleset")).splitlines(), *files]


def reset_node(kube: Kube, root: Path) -> subprocess.CompletedProcess[str]:
    variables = {
        "PATH": os.environ["PATH"],
        "HOSTNAME": node(1),
        "NODE_ROOT": str(root),
        "HOST_ROOT": str(root / "not-mounted"),
        "DB_PREFIX": str(root / "not-mounted/weave-net"),
        "WEAVE_KUBE_API": f"http://10.99.0.254:{PORT}",
        "WEAVE_KUBE_TOKEN_FILE": str(kube.token),
    }
    command = inside(kube.testbed.underlay.host(1).namespace, sys.executable, "-m", "weave_py.programs.kube")
    return subprocess.run(
        [*command, "reset", "--timeout=0"], env=variables, capture_output=True, text=True, check=False
    )


def test_reset_refuses_while_weave_runs_and_then_restores_the_node(tmp_path: Path) -> None:
    root = tmp_path / "n"
    for directory in ("etc/cni/net.d", "etc/containerd", "opt/cni/bin", "usr/lib/cni", "var/lib", "run"):
        (root / directory).mkdir(parents=True)
    (root / "etc/containerd/config.toml").write_text('[plugins.cri.cni]\nbin_dir = "/usr/lib/cni"\n')
    (root / "etc/cni/net.d/05-other.conf").write_text('{"name": "other", "type": "bridge"}')
    with cluster(ipam=RANGE) as testbed, kubernetes(testbed, tmp_path) as kube:
        namespace = testbed.underlay.host(1).namespace
        before = describe_node(namespace, root)
        install_all(find_cni_directories(root), "0.1.0", None, replace=True)
        (root / "var/lib/weave/npc").mkdir(parents=True)
        (root / "var/lib/weave/npc/flows.jsonl.gz").touch()
        (root / "run/weave").mkdir()
        kube.add(1)
        router = kube.start(1, DB_PREFIX=str(root / "var/lib/weave/weave-net"), WEAVE_NO_FASTDP="")
        wait_until("the condition is set", lambda: kube.condition(1) == "False WeaveIsUp", 60)
        testbed.attach(1)

        refused = [reset_node(kube, root)]
        router.stop(kill=True)
        with socket.socket(socket.AF_UNIX) as policy_controller:
            policy_controller.bind(str(root / "run/weave/npc.sock"))
            policy_controller.listen()
            refused.append(reset_node(kube, root))
        for result in refused:
            assert result.returncode == 1
            assert result.stderr.splitlines()[-1].startswith("weave still runs on this node, so nothing was removed")
        assert {"weave", str(root / "usr/lib/cni/weave-net")} <= set(describe_node(namespace, root))

        document = kube.api.objects.get("nodes", node(1))
        annotations = {BRIDGE_ADDRESSES: "10.32.0.1", POD_ADDRESSES: "{}", "example.org/other": "stays"}
        kube.api.objects.put("nodes", {**document, "metadata": {**document["metadata"], "annotations": annotations}})
        first, second = reset_node(kube, root), reset_node(kube, root)
        assert (first.returncode, second.returncode) == (0, 0), first.stderr + second.stderr
        assert "removed" not in second.stderr
        assert describe_node(namespace, root) == before
        assert kube.condition(1) == ""
        assert kube.api.objects.get("nodes", node(1))["metadata"]["annotations"] == {"example.org/other": "stays"}
