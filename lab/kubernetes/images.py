"""Builds container images with buildah, without a registry.

A Debian 13 with conda-forge's Python stands in for the Dockerfile's base image: the same versions, but not the same
bytes. With Debian's own Python, it stands in for the base image of 0.4.0.
"""

import re
import shlex
import shutil
import tempfile
from collections.abc import Iterator
from pathlib import Path

from lab.kubernetes.cache import compute_digest, ensure_entry, open_section, prune_section
from lab.net import run

BUILD_TIMEOUT_S = 1200
_CHECKOUT = Path(__file__).parents[2]
# Whatever the command mounts or starts ends with it, and the command ends with its caller.
CONFINED = ("setpriv", "--pdeathsig", "KILL", "unshare", "--mount", "--pid", "--kill-child", "--mount-proc")
_BASE_RECIPE = r"""
mmdebstrap --quiet --variant=apt --include=ca-certificates,python3,python3-dev,python3-venv \
    --dpkgopt=force-unsafe-io --dpkgopt='path-exclude=/usr/share/doc/*' --dpkgopt='path-exclude=/usr/share/man/*' \
    --dpkgopt='path-exclude=/usr/share/locale/*' --aptopt='Acquire::Languages "none"' \
    --dpkgopt='path-include=/usr/share/doc/*/copyright' trixie "$root" http://deb.debian.org/debian
ln -s /usr/bin/python3 "$root/usr/local/bin/python"
rm "$root"/usr/lib/python3*/EXTERNALLY-MANAGED
# Builds trust the certificate authorities that this machine trusts.
cp /etc/ssl/certs/ca-certificates.crt "$root/etc/ssl/certs/"
printf '[global]\ncert = /etc/ssl/certs/ca-certificates.crt\n' > "$root/etc/pip.conf"
"""
_PYTHON_RECIPE = """
mkdir -p "$root/opt"; cp -a {python} "$root/opt/cpython"
for name in python python3; do ln -sf /opt/cpython/bin/python3 "$root/usr/local/bin/$name"; done
"""


def fetch_python(version: str) -> Path:
    """Return a directory with a Python that works there, and when it is copied to /opt/cpython."""
    return Path(run(str(_CHECKOUT / "script/fetch-python"), version, timeout=BUILD_TIMEOUT_S).strip())


def build_debian_image() -> str:
    """Return the name of an image of Debian with its own Python, and build it if needed."""
    return _apply_recipe("the image of Debian", "scratch", _BASE_RECIPE)


def build_base_image() -> str:
    """Return the name of the stand-in for the base image, and build it if needed."""
    (version,) = re.findall(r"(?m)^ARG BASE=python:([0-9.]+)", (_CHECKOUT / "Dockerfile").read_text())
    recipe = _PYTHON_RECIPE.format(python=shlex.quote(str(fetch_python(version))))
    return _apply_recipe("the base image", build_debian_image(), recipe)


def _apply_recipe(description: str, base: str, recipe: str) -> str:
    """Return the name of the image that a script makes of `base`, whose files it finds in `$root`."""
    digest = compute_digest(base, recipe)

    def build(_: Path) -> None:
        script = f"""
            container=$("$@" from --pull-never --signature-policy "$0" {base}); root=$("$@" mount "$container")
            {recipe}
            "$@" config --created-by lab "$container"
            "$@" commit --quiet --rm --signature-policy "$0" "$container" {_name_image(digest)}
        """
        run(*CONFINED, "sh", "-ec", script, _write_policy(), *_locate_buildah(), timeout=BUILD_TIMEOUT_S)

    ensure_entry(open_section("images") / digest, description, build)
    return _name_image(digest)


def build_image(description: str, source: Path, base: str, dockerfile: str = "Dockerfile") -> str:
    """Return the name of the image that a directory yields on `base`, and build it if its content is new."""
    # The files are read once, so that an edit during the build cannot get into an image with the old digest.
    files = {path: path.read_bytes() for path in sorted({source / dockerfile, *list_context(source)})}
    modes = {path: 0o755 if path.stat().st_mode & 0o100 else 0o644 for path in files}
    listing = [f"{path.relative_to(source)} {mode}" for path, mode in modes.items()]
    digest = compute_digest(base, dockerfile, *listing, *files.values())

    def build(directory: Path) -> None:
        context = directory / "context"
        for path, content in files.items():
            copy = context / path.relative_to(source)
            copy.parent.mkdir(parents=True, exist_ok=True)
            copy.write_bytes(content)
            copy.chmod(modes[path])
        _run_buildah(
            *("bud", "--layers", "--force-rm", "--isolation=chroot", "--network=host", "--pull-never"),
            *("--format=docker", "--signature-policy", _write_policy(), "--build-arg", f"BASE={base}"),
            *("--file", str(context / dockerfile), "--tag", _name_image(digest), str(context)),
        )
        shutil.rmtree(context)

    ensure_entry(open_section("images") / digest, description, build)
    return _name_image(digest)


def list_context(source: Path) -> Iterator[Path]:
    """Yield the files of a build context. Its .dockerignore, if any, is `*` followed by exceptions and exclusions."""
    ignore = source / ".dockerignore"
    rules = [line.strip() for line in ignore.read_text().splitlines()] if ignore.exists() else ["!*", "**/__pycache__"]
    excluded = [rule.removeprefix("**/") for rule in rules if rule not in ("", "*") and rule[0] not in "!#"]
    for top in (path for rule in rules if rule.startswith("!") for path in source.glob(rule[1:])):
        for path in (top, *top.rglob("*")):
            relative = path.relative_to(source)
            if path.is_file() and not any(p.match(rule) for p in (relative, *relative.parents) for rule in excluded):
                yield path


def export_archive(image: str, archive: Path) -> None:
    """Write an image to a file that containerd can import."""
    _run_buildah("push", "--quiet", "--signature-policy", _write_policy(), image, f"docker-archive:{archive}:{image}")


def export_files(image: str, directory: Path) -> None:
    """Copy an image's file system into a directory."""
    script = f"""
        container=$("$@" from --pull-never --signature-policy "$0" {image})
        cp -a "$("$@" mount "$container")/." "$TARGET"
        "$@" rm "$container"
    """
    command = ("env", f"TARGET={directory}", "sh", "-ec", script, _write_policy(), *_locate_buildah())
    run(*CONFINED, *command, timeout=BUILD_TIMEOUT_S)


def prune_images() -> None:
    """Remove the images that are no longer in use."""
    prune_section(open_section("images"), lambda entry: _run_buildah("rmi", _name_image(entry.name), check=False))


def _name_image(digest: str) -> str:
    return f"localhost/lab:{digest}"


def _locate_buildah() -> tuple[str, ...]:
    storage = open_section("buildah")
    return ("buildah", f"--root={storage}/root", f"--runroot={storage}/run", "--storage-driver=overlay")


def _run_buildah(*arguments: str, check: bool = True) -> None:
    run(*CONFINED, *_locate_buildah(), *arguments, check=check, timeout=BUILD_TIMEOUT_S)


def _write_policy() -> str:
    """Return the path of a signature policy that accepts the lab's own, unsigned images."""
    policy = open_section("buildah") / "policy.json"
    if not policy.exists():
        with tempfile.NamedTemporaryFile("w", dir=policy.parent, delete=False) as file:
            file.write('{"default": [{"type": "insecureAcceptAnything"}]}')
        Path(file.name).rename(policy)
    return str(policy)
