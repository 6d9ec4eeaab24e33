"""Builds sleeve's C extension for `setup.py`, through cffi's API mode and linked to libsodium.

Without a compiler or the headers of libsodium and Python, the installation succeeds without the extension, and sleeve
runs in Python. If all of them are present, a compiler error fails the build.
WEAVE_SANITIZE=1 adds the address and undefined-behaviour sanitizers.
"""

import os
import shlex
import subprocess
import sysconfig
from pathlib import Path

from cffi import FFI

_CORE = Path("sleeve/core")
_FLAGS = ["-std=gnu11", "-O2", "-D_GNU_SOURCE", "-fvisibility=hidden", "-Wall", "-Wextra"]
_SANITIZE = ["-O1", "-g", "-fno-omit-frame-pointer", "-fsanitize=address,undefined", "-fno-sanitize-recover=undefined"]


def _has_build_requirements() -> bool:
    compiler = shlex.split(os.environ.get("CC") or sysconfig.get_config_var("CC"))
    flags = shlex.split(f"{os.environ.get('CFLAGS', '')} {os.environ.get('CPPFLAGS', '')}")
    command = [*compiler, *flags, f"-I{sysconfig.get_path('include')}", "-E", "-x", "c", "-"]
    try:
        subprocess.run(command, input=b"#include <Python.h>\n#include <sodium.h>\n", capture_output=True, check=True)
    except OSError, subprocess.CalledProcessError:
        return False
    return True


ffibuilder = FFI()
ffibuilder.cdef((_CORE / "api.h").read_text())
_sanitize = _SANITIZE if os.environ.get("WEAVE_SANITIZE") else []
ffibuilder.set_source(
    "sleeve._sleeve",
    '#include "core.h"',
    sources=sorted(str(path) for path in _CORE.glob("*.c")),
    depends=sorted(str(path) for path in _CORE.glob("*.h")),
    include_dirs=[str(_CORE)],
    libraries=["sodium"],
    extra_compile_args=_FLAGS + _sanitize,
    extra_link_args=["-pthread", *_sanitize],
    optional=not _has_build_requirements(),
)
