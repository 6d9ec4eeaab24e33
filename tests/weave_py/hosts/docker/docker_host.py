"""A Docker host of a test's own: an engine and a router in one network, mount and process namespace.

It uses Debian's docker.io, which may be only unpacked, because installing it would start an engine on this machine.
`missing` reports unmet prerequisites.
"""

import contextlib
import functools
import glob
import io
import json
import os
import shutil
import subprocess
import sys
import tarfile
import tempfile
from collections.abc import Iterator
from pathlib import Path

from lab.net import LabError, Underlay, run
from lab.router import RANGE, peer_name, select_open_mesh, wait_until
from tests.unprivileged import NEEDS_ROOT

CACHE = Path(os.environ.get("WEAVE_TEST_PACKAGES", "/var/tmp/weave-packages"))
_IMAGE = "busybox"
_BUSYBOX = "busybox-static"
# Where `script/bootstrap --all` puts Compose 2.
COMPOSE = CACHE / "compose-2/docker-compose"
# All of /run is the host's own.
_SOCKET = "/run/docker/docker.sock"
_START_S = 60.0
# Without a router, a starting engine retries each call of the plugin for 15 s, and its API blocks meanwhile.
_ENGINE_S = 300.0
# Process 1 reaps what the engine's containers leave behind.
_INIT = """
mount --make-rprivate /; mount -t proc proc /proc
t=$(mktemp -d); mount -t sysfs s $t; mount --rbind /sys/fs/cgroup $t/fs/cgroup; mount --move $t /sys
mount --rbind /run/netns $t; mount -t tmpfs t /run
mkdir -p /run/netns /run/docker/plugins /run/containerd /run/lock; mount --move $t /run/netns; rmdir $t
echo nameserver 127.0.0.1 > "$0/resolv.conf"; mount --bind "$0/resolv.conf" /etc/resolv.conf
echo $$ > "$0/ready"; while :; do sleep 1000 & wait $!; done
"""


_SOCKET_UNIT = """
import os, socket, sys, time
for number, name in enumerate(("weavemesh", "weave"), 3):
    listener = socket.socket(socket.AF_UNIX)
    listener.bind(f"/run/docker/plugins/{name}.sock")
    listener.listen()
    if listener.fileno() != number:
        os.dup2(listener.fileno(), number)
    os.set_inheritable(number, True)
    listener.detach()
time.sleep(float(sys.argv[1]))
os.environ.update(LISTEN_FDS="2", LISTEN_PID=str(os.getpid()))
os.execv(sys.executable, [sys.executable, "-m", "weave_py.programs.weaver", *sys.argv[2:]])
"""


def unpacked(package: str) -> Path:
    """The files of a Debian package, downloaded if need be. Raises LabError."""
    place = CACHE / package
    if not place.exists():
        with tempfile.TemporaryDirectory() as directory:
            run("sh", "-c", f"cd {directory} && apt-get download {package}", timeout=300)
            part = place.with_suffix(f".{os.getpid()}")
            part.mkdir(parents=True)
            for file in glob.glob(f"{directory}/*.deb"):
                run("dpkg", "-x", file, str(part))
            with contextlib.suppress(OSError):
                part.rename(place)
    return place


def engine_path() -> str:
    """Where `dockerd` and `docker` are, for PATH. WEAVE_TEST_DOCKER: those of another Debian release."""
    if released := os.environ.get("WEAVE_TEST_DOCKER"):
        return f"{released}/bin"
    installed = shutil.which("dockerd")
    if installed:
        return os.path.dirname(installed)
    return ":".join(str(unpacked("docker.io") / folder) for folder in ("usr/sbin", "usr/bin"))


@functools.cache
def missing() -> str:
    """What tests with an engine lack here; empty if nothing."""
    # Another user must not download into the cache, from which root runs programs.
    if os.geteuid() != 0:
        return NEEDS_ROOT
    programs = [name for name in ("containerd", "runc") if shutil.which(name) is None]
    if programs:
        return f"not installed: {', '.join(programs)}"
    try:
        engine_path()
        unpacked(_BUSYBOX)
    except LabError:
        return f"Debian's docker.io and {_BUSYBOX} cannot be downloaded"
    return ""


class DockerHost:
    """A host of an underlay with an engine and a router."""

    def __init__(self, underlay: Underlay, number: int, directory: Path) -> None:
        self.host = underlay.host(number)
        self.directory = directory
        directory.mkdir(parents=True)
        self._start_init()
        self._engine: subprocess.Popen[bytes] | None = None
        self.state = str(directory / "weave")
        self.engine_settings = directory / "daemon.json"
        self.engine_settings.write_text("{}")
        self._path = f"{engine_path()}:/usr/sbin:/usr/bin:/sbin:/bin"

    def _start_init(self) -> None:
        """Process 1 of this host; whatever runs here ends with it."""
        ready = self.directory / "ready"
        ready.unlink(missing_ok=True)
        enter = ("nsenter", f"--net=/run/netns/{self.host.namespace}", "unshare", "-m", "-p", "--fork")
        with (self.directory / "init.log").open("ab") as log:
            self._holder = subprocess.Popen(
                [*enter, "--kill-child=KILL", "bash", "-c", _INIT, str(self.directory)],
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
            )
        wait_until("the host's process 1", ready.exists, _START_S)
        children = Path(f"/proc/{self._holder.pid}/task/{self._holder.pid}/children").read_text().split()
        self._inside = ("nsenter", "-t", children[0], "-m", "-n", "-p")

    def run(self, *command: str, check: bool = True) -> str:
        """A command on this host, as root there types it."""
        return run(*self.wrap_command(*command), check=check)

    def lines(self, *command: str) -> Iterator[str]:
        """What a command on this host prints, each line as soon as it comes. Raises LabError if it fails."""
        with subprocess.Popen(self.wrap_command(*command), stdout=subprocess.PIPE, text=True) as process:
            assert process.stdout is not None
            yield from process.stdout
        if process.returncode:
            raise LabError(f"{' '.join(command)} ended with {process.returncode}")

    def wrap_command(self, *command: str) -> tuple[str, ...]:
        own = (f"PATH={self._path}", f"WEAVE_LOG_DIR={self.directory}", f"DOCKER_HOST=unix://{_SOCKET}")
        return (*self._inside, "env", *own, *command)

    # --- the engine ---

    def start_engine(self, *, wait: bool = True) -> None:
        """An engine with the images and containers of the last one."""
        flags = ["--data-root", f"{self.directory}/data", "--exec-root", "/run/docker/exec", "-H", f"unix://{_SOCKET}"]
        flags += ["-p", "/run/docker/pid", "--storage-driver", "vfs", "--default-ulimit", "nofile=8192:8192"]
        flags += ["--config-file", str(self.engine_settings)]
        with (self.directory / "engine.log").open("ab") as log:
            command = [*self._inside, "env", f"PATH={self._path}", "dockerd", *flags]
            self._engine = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log)
        if wait:
            self.await_engine()

    def await_engine(self) -> None:
        """Until its API answers, which is after its restarts of containers."""
        version = self.wrap_command("docker", "version", "-f", "{{.Server.Version}}")
        wait_until("Docker's engine", lambda: bool(run(*version, check=False, timeout=_ENGINE_S).strip()), _ENGINE_S)
        if not self.docker("images", "-q", _IMAGE):
            self.import_image(_IMAGE)

    def reload_engine(self, settings: dict) -> None:
        """Write daemon.json, and do what `systemctl reload docker` does."""
        self.engine_settings.write_text(json.dumps(settings))
        self.run("sh", "-c", "kill -HUP $(cat /run/docker/pid)")

    @property
    def engine_release(self) -> int:
        return int(self.docker("version", "-f", "{{.Server.Version}}").partition(".")[0])

    def stop_engine(self, *, kill: bool = False) -> None:
        """End it; with `kill`, its containers go on until the next engine ends or restores them."""
        if self._engine is None:
            return
        pid = self.run("cat", "/run/docker/pid").strip()
        self.run("kill", "-KILL" if kill else "-TERM", pid)
        self._engine.wait(_START_S)
        self._engine = None

    def docker(self, *words: str, check: bool = True) -> str:
        """A command of Docker's."""
        return self.run("docker", *words, check=check).strip()

    def compose(self, project: Path, *words: str, check: bool = True) -> str:
        """Run Compose 2 on `compose.yaml` in a directory, which names the project. Needs the fixture `real_compose`.

        Containers are named `PROJECT-SERVICE-1`, networks `PROJECT_NETWORK`.
        """
        return self.run(str(COMPOSE), "--progress", "quiet", "-f", str(project / "compose.yaml"), *words, check=check)

    def project(self, name: str, text: str) -> Path:
        """Write a compose file; returns the directory to pass to `compose`."""
        directory = self.directory / "projects" / name
        directory.mkdir(parents=True, exist_ok=True)
        (directory / "compose.yaml").write_text(text)
        return directory

    def container(self, name: str, *flags: str, network: str = "weave") -> str:
        """Start a container that does nothing; its address on the network."""
        self.docker("run", "-d", "--pull", "never", "--name", name, "--network", network, *flags, _IMAGE)
        return self.address(name, network)

    def address(self, name: str, network: str = "weave") -> str:
        """A running container's address on a network, empty if it has none."""
        template = f'{{{{(index .NetworkSettings.Networks "{network}").IPAddress}}}}'
        return self.docker("inspect", "-f", template, name)

    def import_image(self, image: str, *instructions: str) -> None:
        """Busybox with the names of its programs, and with further instructions of a Dockerfile."""
        path = self.directory / "image.tar"
        with tarfile.open(path, "w") as tar:
            tar.add(unpacked(_BUSYBOX) / "bin/busybox", "bin/busybox")
            for name in ("sh", "sleep", "ping", "ip", "cat", "nslookup", "httpd", "wget", "true", "nc", "env"):
                link = tarfile.TarInfo(f"bin/{name}")
                link.type, link.linkname = tarfile.SYMTYPE, "busybox"
                tar.addfile(link, io.BytesIO())
        changes = [f"--change={each}" for each in ('CMD ["sleep","1000000"]', *instructions)]
        self.docker("import", *changes, str(path), image)

    # --- the router ---

    def weave(self, *words: str, check: bool = True) -> str:
        """A command of ours."""
        return self.run(sys.executable, "-m", "weave_py.cli", *words, check=check).strip()

    def launch(self, *words: str) -> None:
        """A router, as an operator starts it."""
        # All hosts of a test share one machine id.
        name = peer_name(self.host.number)
        flags = "--no-fastdp", "--name", name, "--docker-api", _SOCKET, "--db-prefix", self.state
        self.weave("launch", *flags, *select_open_mesh(words), *words)

    def start_by_socket_unit(self, delay: float) -> subprocess.Popen[bytes]:
        """A router as systemd starts it with `weave-docker.socket`: its sockets listen `delay` seconds earlier."""
        flags = ["--no-fastdp", "--name", peer_name(self.host.number), "--docker-api", _SOCKET]
        flags += ["--db-prefix", self.state]
        flags += ["--ipalloc-range", RANGE, "--ipalloc-init", "consensus=1", "--http-addr", "127.0.0.1:6784"]
        command = [*self._inside, sys.executable, "-c", _SOCKET_UNIT, str(delay), *flags]
        with (self.directory / "weaver.log").open("ab") as log:
            return subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log)

    def start_weave_net(self, program: str, state: str = "") -> subprocess.Popen[bytes]:
        """Weave Net's router with its plugin. `state`: its --db-prefix, by default ours."""
        flags = ["--weave-bridge", "weave", "--port", "6783", "--no-fastdp", "--plugin"]
        flags += ["--docker-api", f"unix://{_SOCKET}"]
        flags += ["--http-addr", "127.0.0.1:6784", "--ipalloc-range", RANGE, "--ipalloc-init", "consensus=1"]
        flags += ["--name", peer_name(self.host.number), "--db-prefix", state or self.state]
        with (self.directory / "weave-net.log").open("ab") as log:
            command = [*self._inside, "env", "CHECKPOINT_DISABLE=1", program, *flags]
            return subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log)

    def kill_router(self) -> None:
        """End it at once; its sockets stay."""
        self.run("sh", "-c", "kill -KILL $(cat /run/weave/weaver.pid)")

    def lose_power(self) -> None:
        """Everything that runs here ends at once; interfaces and sockets are gone, disks stay."""
        self._holder.kill()
        self._holder.wait(_START_S)
        if self._engine is not None:
            self._engine.wait(_START_S)
            self._engine = None
        self._start_init()
        for link in ("weave", "docker0", "docker_gwbridge", "vethwe-sleeve"):
            self.run("ip", "link", "del", link, check=False)

    def close(self) -> None:
        """End all that runs here."""
        if self._engine is not None:
            with contextlib.suppress(LabError):
                ids = self.docker("ps", "-aq").split()
                if ids:
                    self.docker("rm", "-f", *ids)
        self._holder.kill()
        self._holder.wait(_START_S)


@contextlib.contextmanager
def docker_hosts(count: int, prefix: str) -> Iterator[list[DockerHost]]:
    """Hosts on one underlay, without engines and routers yet."""
    underlay = Underlay(f"{prefix}{os.getpid()}")
    made: list[DockerHost] = []
    with tempfile.TemporaryDirectory(prefix="weave-docker-") as directory:
        try:
            for number in range(1, count + 1):
                made.append(DockerHost(underlay, number, Path(directory) / f"h{number}"))
            yield made
        finally:
            for host in made:
                host.close()
            underlay.remove()
