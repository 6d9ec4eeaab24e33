"""Generates `mmsg_abi.py`, the C declarations for `mmsg.py` in cffi's compiled form. `script/generate` runs it.

Parsing the declarations at run time would need cffi's C parser, which adds 30 ms to each start.
"""

import tempfile
from pathlib import Path

from cffi import FFI

TARGET = Path(__file__).with_name("mmsg_abi.py")
_PREAMBLE = (
    '"""Declarations of the socket calls of `mmsg.py`, made by `build_mmsg.py`."""\n\n# ruff: noqa\n# fmt: off\n'
)
_DECLARATIONS = """
struct iovec { void *iov_base; size_t iov_len; };
struct msghdr { void *msg_name; unsigned int msg_namelen; struct iovec *msg_iov; size_t msg_iovlen;
                void *msg_control; size_t msg_controllen; int msg_flags; };
struct mmsghdr { struct msghdr msg_hdr; unsigned int msg_len; };
int recvmmsg(int sockfd, struct mmsghdr *msgvec, unsigned int vlen, int flags, void *timeout);
int connect(int sockfd, const void *addr, unsigned int addrlen);
int sendmmsg(int sockfd, struct mmsghdr *msgvec, unsigned int vlen, int flags);
"""


def generate_module() -> str:
    """The text of the module."""
    ffi = FFI()
    ffi.cdef(_DECLARATIONS)
    ffi.set_source("dns.mmsg_abi", None)
    with tempfile.TemporaryDirectory() as directory:
        path = Path(directory) / "made.py"
        ffi.emit_python_code(str(path))
        return _PREAMBLE + path.read_text()


if __name__ == "__main__":
    TARGET.write_text(generate_module())
