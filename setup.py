"""Builds sleeve's C extension and the two shims, and gives the wheel one top-level package. See also pyproject.toml."""

import subprocess
import sys
import sysconfig
from pathlib import Path

from setuptools import setup
from setuptools.command.build_py import build_py
from setuptools.command.install_lib import install_lib

_LIBRARY_PACKAGES = ("dns", "fastdp", "linux", "mesh", "sleeve")


class BuildWithShims(build_py):
    """Also compiles the shims, which are programs that lie next to the modules of their packages."""

    def run(self) -> None:
        super().run()
        package = Path("." if self.editable_mode else self.build_lib, "weave_py")
        subprocess.run([sys.executable, "weave_py/router/cni/build_shim.py", str(package)], check=True)


class InstallAsOnePackage(install_lib):
    """Moves the library packages into `weave_py/_lib`, which `weave_py/__init__.py` adds to the import path."""

    def install(self) -> list[str]:
        root = Path(self.install_dir)
        files = [Path(name).relative_to(root) for name in super().install() or []]
        library = root / "weave_py/_lib"
        library.mkdir()
        for package in _LIBRARY_PACKAGES:
            (root / package).rename(library / package)
        return [str((library if file.parts[0] in _LIBRARY_PACKAGES else root) / file) for file in files]


setup(
    cffi_modules=["sleeve/build_core.py:ffibuilder"],
    cmdclass={"build_py": BuildWithShims, "install_lib": InstallAsOnePackage},
    # cffi keeps to the stable ABI, so one wheel serves all later Pythons. Free-threaded builds have no stable ABI.
    options={} if sysconfig.get_config_var("Py_GIL_DISABLED") else {"bdist_wheel": {"py_limited_api": "cp314"}},
)
