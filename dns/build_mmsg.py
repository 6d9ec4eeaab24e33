"""Writes `mmsg_abi.py`, the declarations of `mmsg.py` in cffi's compiled form, for `script/generate`.

A router that reads them from C needs cffi's parser, which costs each start 30 ms.
"""

import tempfile
from pathlib import Path

from cffi import FFI

TARGET = Path(__file__).with_name("mmsg_abi.py")
_FIRST_LINE = '"""Declarations of the socket calls of `mmsg.py`, made by `build_mmsg.py`."""\n# ruff: noqa\n'
_DECLARATIONS = """
struct iovec { void *iov_base; size_t iov_len; };
struct msghdr { void *msg_name; unsigned int msg_namelen; struct iovec *msg_iov; size_t msg_iovlen;
                void *msg_control; size_t msg_controllen; int msg_flags; };
struct mmsghdr { struct msghdr msg_hdr; unsigned int msg_len; };
int recvmmsg(int sockfd, struct mmsghdr *msgvec, unsigned int vlen, int flags, void *timeout);
int connect(int sockfd, const void *addr, unsigned int addrlen);
int sendmmsg(int sockfd, struct mmsghdr *msgvec, unsigned int vlen, int flags);
"""


def module() -> str:
    """The text of the module."""
    ffi = FFI()
    ffi.cdef(_DECLARATIONS)
    ffi.set_source("dns.mmsg_abi", None)
    with tempfile.TemporaryDirectory() as directory:
        made = Path(directory) / "made.py"
        ffi.emit_python_code(str(made))
        return _FIRST_LINE + made.read_text()


if __name__ == "__main__":
    TARGET.write_text(module())
