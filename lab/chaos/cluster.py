"""The hosts and routers of a variant: starts and stops them, and keeps the state of each on a small tmpfs.

It must run in its own mount namespace, because only the end of that namespace removes the mounts and the hosts.
"""

import json
import shutil
import sys
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from lab.chaos.plan import SPARSE_HOSTS, Release, Topology, Variant
from lab.chaos.switch import Switch
from lab.many_links import make_slow_variables
from lab.net import LabError, Underlay, inside, run
from lab.router import RANGE, Router, wait_until

PREFIX6 = "fd00:32::"
# Nothing has this address, and no query leaves the mesh's domain. Without an upstream server the doctor would warn.
_UPSTREAM = "10.99.0.253"
_DISK_SIZE = "48m"
_START_TIMEOUT_S = 60.0
_START_POLL_S = 0.05
_STATE_FILES = "weavedata.sqlite*"


@dataclass(frozen=True, slots=True)
class Programs:
    """The paths of the releases: checkouts of weave_py (None for this one), and the router of Weave Net 2.8."""

    current: Path | None = None
    earlier: Path | None = None
    weave_net: str | None = None


@dataclass(slots=True)
class Node(Router):
    """A router of the cluster. `variables` are added to the environment of its current incarnation."""

    release: Release = Release.CURRENT
    variables: Mapping[str, str] = field(default_factory=dict)

    @property
    def disk(self) -> Path:
        """The mount point of the file system that holds the router's state."""
        return self.directory / "disk"

    @property
    def filler(self) -> Path:
        """The file that exists while the disk is full."""
        return self.disk / "filler"

    def _program(self) -> list[str]:
        return ["env", *(f"{name}={value}" for name, value in self.variables.items()), *Router._program(self)]

    def run_cli(self, *arguments: str, check: bool = True) -> str:
        """Run the command line of this router's release in its host."""
        # With its own root directory the doctor sees nothing that the machine has installed.
        variables = [f"WEAVE_RUN_DIR={self.directory}", f"HOST_ROOT={self.directory}"]
        variables += [f"PYTHONPATH={self.build}"] if self.build else []
        # -P keeps the working directory, which may be another checkout, out of the module path.
        command = ("env", *variables, sys.executable, "-P", "-m", "weave_py.cli", *arguments)
        return run(*inside(self.host.namespace, *command), check=check)

    def run_ip(self, *arguments: str) -> str:
        """Run `ip` in its host."""
        return run("ip", "-n", self.host.namespace, *arguments)

    def list_interfaces(self) -> dict[str, Any]:
        """Return the details of the host's interfaces, by name."""
        return {link["ifname"]: link for link in json.loads(self.run_ip("-json", "-details", "link"))}

    def await_answer(self) -> None:
        """Wait for the first answer of the HTTP API. Raises LabError."""
        condition = f"router {self.host.number} answers"
        wait_until(condition, lambda: self.has_exited() or self.is_responding(), _START_TIMEOUT_S, _START_POLL_S)
        if self.has_exited():
            raise LabError(f"router {self.host.number} exited during startup: {self.log[-300:]}")

    def back_up_state(self) -> None:
        """Copy the state of the running router, as docs/backup.md describes."""
        shutil.rmtree(self.directory / "backup", ignore_errors=True)
        (self.directory / "backup").mkdir()
        for path in self.disk.glob(_STATE_FILES):
            if not path.name.endswith("-shm"):
                shutil.copy(path, self.directory / "backup")

    def remove_state(self) -> None:
        """Delete the state of the stopped router."""
        for path in self.disk.glob(_STATE_FILES):
            path.unlink()

    def restore_state(self) -> None:
        """Replace the state of the stopped router by the last backup."""
        self.remove_state()
        for path in (self.directory / "backup").iterdir():
            shutil.copy(path, self.disk)


class Cluster:
    """The hosts of a variant, with logs below `directory`. No router runs until it is started."""

    def __init__(self, variant: Variant, programs: Programs, directory: Path) -> None:
        self.variant = variant
        self.underlay = Underlay("chaos")
        self.nodes: dict[int, Node] = {}
        for number in variant.hosts:
            release = variant.release(number)
            self.nodes[number] = node = Node(
                self.underlay.host(number),
                directory / f"host{number}",
                foreign=programs.weave_net if release is Release.WEAVE_NET else None,
                password="the first password of this mesh" if variant.password else None,
                ipam=RANGE,
                dns=True,
                build={Release.CURRENT: programs.current, Release.EARLIER: programs.earlier}.get(release),
                fastdp=number in variant.fast,
                release=release,
            )
            node.disk.mkdir(parents=True)
            run("mount", "-t", "tmpfs", "-o", f"size={_DISK_SIZE},mode=700", "chaos", str(node.disk))
            self._prepare_interface(number)
        self.switch = Switch(self.underlay.switch)

    def start(self, number: int, variables: Mapping[str, str] | None = None, *, wait: bool = True) -> None:
        """Start a router with these environment variables, and wait for its first answer."""
        node, variant = self.nodes[number], self.variant
        node.variables = variables or {}
        if variant.slow_heartbeats and node.release is Release.CURRENT:
            node.variables = {**node.variables, **make_slow_variables(node.build)}
        if variant.topology is Topology.SPARSE:
            node.variables = {**node.variables, "WEAVE_TEST_SPARSE_ABOVE": str(SPARSE_HOSTS - 1)}
        flags = ["--db-prefix", str(node.disk / "weave"), "--ipalloc-init", f"consensus={len(self.nodes)}"]
        if variant.topology is Topology.CHAIN:
            flags.append("--no-discovery")
        if node.release is not Release.WEAVE_NET:
            flags += ["--ipalloc-range6", f"{PREFIX6}/64", "--dns-upstream", _UPSTREAM, "--docker-api="]
            flags += ["--mesh-degree", str(variant.degree)] if variant.topology is Topology.DEGREE else []
        # Builds without this file have no fast paths, and would refuse their flags.
        has_fast_paths = node.build is None or (node.build / "fastdp/offload.py").exists()
        if node.fastdp and node.release is Release.CURRENT and has_fast_paths:
            flags += [f"--flow-cache={variant.flow_cache}", f"--direct-routing={variant.direct_routing}"]
        node.start([self.nodes[other].host.address for other in variant.targets(number)], *flags)
        if wait:
            node.await_answer()

    def start_all(self) -> None:
        """Start all routers at once, and wait for their answers."""
        for number in self.nodes:
            self.start(number, wait=False)
        for node in self.nodes.values():
            node.await_answer()

    def stop_all(self) -> None:
        """Kill all routers."""
        for node in self.nodes.values():
            node.stop(kill=True)

    def list_pids(self) -> list[int]:
        """Return the PIDs of the routers that have been started. Any thread may call this."""
        return [process.pid for node in self.nodes.values() if (process := node.process) is not None]

    def redial_from_older_routers(self) -> None:
        """Run `weave connect` on older routers, which otherwise wait up to minutes before they dial again."""
        for number, node in self.nodes.items():
            peers = "&".join(f"peer={self.nodes[other].host.address}" for other in self.variant.targets(number))
            if peers and node.release is not Release.CURRENT:
                node.request_ok("POST", f"/connect?{peers}")

    def power_off(self, number: int) -> None:
        """Kill a router, and discard the kernel state of its host."""
        self.nodes[number].stop(kill=True)
        run("ip", "-n", self.underlay.switch, "link", "del", f"p{number}")
        run("ip", "netns", "del", self.underlay.hosts.pop(number).namespace)

    def power_on(self, number: int) -> None:
        """Create a host again, and start its router."""
        self.underlay.host(number)
        self._prepare_interface(number)
        self.start(number)

    def _prepare_interface(self, number: int) -> None:
        node = self.nodes[number]
        # A real network card keeps its MAC address across a reboot.
        node.run_ip("link", "set", "eth0", "address", f"02:99:00:00:00:{number:02x}")
        # UDP GSO is disabled, because the switch must see single datagrams, as on a wire.
        run(*inside(node.host.namespace, "ethtool", "-K", "eth0", "tx-udp-segmentation", "off"))
