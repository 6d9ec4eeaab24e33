"""Prepares all that a cluster starts from: programs, the nodes' root file system, and containerd's image store."""

import os
import shutil
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from lab.kubernetes import cgroups, images
from lab.kubernetes.cache import CACHE, compute_digest, ensure_entry, open_section, prune_section
from lab.kubernetes.programs import DEFAULT_VERSION, can_provide_programs, install_programs
from lab.net import run
from lab.releases import LATEST_RELEASE, extract_source, find_missing_source

CHECKOUT = Path(__file__).resolve().parents[2]
FILES = Path(__file__).with_name("files")
PREVIOUS_COMMIT = LATEST_RELEASE
# The names under which every node has the images. The checkout's image has the name that manifest and chart default to.
IMAGE = "weave-py:0.5.0"
PREVIOUS_IMAGE = f"weave-py:{PREVIOUS_COMMIT}"
TOOLS_IMAGE = "lab-tools:1"
PAUSE_IMAGE = "lab-pause:1"
# Nodes also have each image under this registry name, for commands that ask for one.
REGISTRY = "localhost"
_TOOLS = Path(__file__).with_name("tools")
_IMPORT_SCRIPT = """
root=$0 store=$1 archive=$2; shift 2
mount --bind "$store" "$root/var/lib/containerd"; mount --rbind /dev "$root/dev"
mount -t proc proc "$root/proc"; mount -t tmpfs tmpfs "$root/run"
echo 'version = 2\ndisabled_plugins = ["io.containerd.grpc.v1.cri"]' > "$root/run/config.toml"
chroot "$root" containerd --config /run/config.toml --log-level error &
until [ -S "$root/run/containerd/containerd.sock" ]; do kill -0 $!; sleep 0.1; done
chroot "$root" ctr --namespace k8s.io images import - < "$archive"
chroot "$root" ctr --namespace k8s.io images tag "$@"
kill $!; wait
"""


@dataclass(frozen=True, slots=True)
class Artifacts:
    """Directories in the cache. `previous` has the source of PREVIOUS_COMMIT, if its image is in the store."""

    version: str
    programs: Path
    node_root: Path
    image_store: Path
    previous: Path | None


def find_missing_prerequisite(version: str = DEFAULT_VERSION) -> str | None:
    """Return why this machine cannot run a cluster, in the form `what is missing: remedy`; None if it can."""
    if os.geteuid() != 0:
        return "a Kubernetes cluster needs root: use sudo"
    if not can_provide_programs(version):
        return "no micromamba to install Kubernetes: put it on root's PATH (https://mamba.readthedocs.io)"
    if problem := cgroups.find_problem():
        return problem
    for program in ("buildah", "mmdebstrap", "openssl"):
        if not shutil.which(program):
            return f"no {program} to prepare a Kubernetes cluster: script/bootstrap --kubernetes"
    existing = next(path for path in (CACHE, *CACHE.parents) if path.exists())
    if run("stat", "--file-system", "--format=%T", str(existing)).strip() == "overlayfs":
        return f"{CACHE} is on overlayfs, where containerd cannot work: set WEAVE_TEST_KUBERNETES_CACHE"
    return None


def prepare_artifacts(version: str = DEFAULT_VERSION, *, with_previous: bool = False) -> Artifacts:
    """Build what the cache lacks. `with_previous` adds the image of PREVIOUS_COMMIT, if the clone has that commit."""
    previous = _extract_previous_source() if with_previous else None
    with ThreadPoolExecutor() as pool:
        programs = pool.submit(install_programs, version)
        debian = images.build_debian_image()
        node = pool.submit(_prepare_node, debian)
        current = images.build_image("the image of this checkout", CHECKOUT, images.build_base_image())
        earlier = previous and images.build_image(f"the image of {PREVIOUS_COMMIT}", previous, debian)
        node_root, store = node.result()
        if earlier:
            store = _extend_store(store, node_root, earlier, PREVIOUS_IMAGE)
        store = _extend_store(store, node_root, current, IMAGE)
    images.prune_images()
    prune_section(open_section("stores"))
    return Artifacts(version, programs.result(), node_root, store, previous)


def list_image_names(name: str) -> tuple[str, str]:
    """Return the full names under which nodes have an image."""
    return f"docker.io/library/{name}", f"{REGISTRY}/{name}"


def copy_store(store: Path, target: Path) -> None:
    """Copy containerd's directory. Layers never change, so they are hard links; only the databases are real copies."""
    run("cp", "--archive", "--link", "--no-target-directory", str(store), str(target))
    for database in target.glob("*/*.db"):
        database.unlink()
        shutil.copy(store / database.relative_to(target), database)


def _prepare_node(base: str) -> tuple[Path, Path]:
    """Return the nodes' root file system, and a store with the lab's own images."""
    tools = images.build_image("the image for test pods", _TOOLS, base)
    node = images.build_image("the nodes' packages", _TOOLS, tools, "node.Dockerfile")
    pause = images.build_image("the sandbox image", _TOOLS, tools, "pause.Dockerfile")
    entry = open_section("roots") / f"root-{compute_digest(node)}"
    root = ensure_entry(entry, "the nodes' root file system", lambda directory: images.export_files(node, directory))
    return root, _extend_store(_extend_store(None, root, pause, PAUSE_IMAGE), root, tools, TOOLS_IMAGE)


def _extend_store(store: Path | None, node_root: Path, image: str, name: str) -> Path:
    """Return an image store that has the content of `store`, and `image` under `name`."""
    names = list_image_names(name)

    def fill(directory: Path) -> None:
        if store:
            copy_store(store, directory)
        archive = directory / "image.tar"
        images.export_archive(image, archive)
        script = ("sh", "-ec", _IMPORT_SCRIPT, str(node_root), str(directory), str(archive), image, *names)
        run(*images.CONFINED, "--net", *script, timeout=images.BUILD_TIMEOUT_S)
        archive.unlink()

    entry = open_section("stores") / f"store-{compute_digest(str(store), str(node_root), image, *names)}"
    return ensure_entry(entry, f"the nodes' copy of {name}", fill)


def _extract_previous_source() -> Path | None:
    if find_missing_source(PREVIOUS_COMMIT):
        return None
    entry = open_section("sources") / PREVIOUS_COMMIT
    return ensure_entry(entry, f"the source of {PREVIOUS_COMMIT}", partial(extract_source, PREVIOUS_COMMIT))
