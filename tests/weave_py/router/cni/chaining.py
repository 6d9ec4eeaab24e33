"""Runs the reference CNI plugins, as a runtime does after ours."""

import json
import subprocess
from pathlib import Path
from typing import Any

from lab.net import NETNS
from tests.clusters import Cluster

PLUGINS = Path("/usr/lib/cni")


def run_plugin(node: Cluster, name: str, command: str, pod: str, more: dict[str, Any]) -> str:
    """Run another plugin on the node, and return its output."""
    variables = {
        "CNI_COMMAND": command,
        "CNI_CONTAINERID": "chained",
        "CNI_NETNS": str(NETNS / pod),
        "CNI_IFNAME": "eth0",
        "CNI_PATH": str(PLUGINS),
        "PATH": "/usr/sbin:/usr/bin:/sbin:/bin",
    }
    host = f"--net={NETNS / node.underlay.host(1).namespace}"
    done = subprocess.run(
        ["nsenter", host, PLUGINS / name],
        input=json.dumps({"name": "weave", "type": name, **more}),
        capture_output=True,
        text=True,
        env=variables,
        timeout=60,
        check=False,
    )
    assert done.returncode == 0, (name, command, done)
    return done.stdout
