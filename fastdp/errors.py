"""The error of the kernel's data paths."""

import contextlib
from collections.abc import Iterator

from linux.bpf import tc
from linux.bpf.elf import ObjectError
from linux.bpf.syscall import BpfError
from linux.errors import HostError


class KernelError(Exception):
    """The kernel does not support the data path. The message is one line for people."""


@contextlib.contextmanager
def translate_errors() -> Iterator[None]:
    """Raise KernelError in place of the errors of loading and attaching eBPF programs."""
    try:
        yield
    except tc.AttachError as error:
        raise KernelError(f"the kernel cannot attach a program to an interface: {error.strerror}") from error
    except BpfError as error:
        raise KernelError(f"no BPF: {error.strerror}") from error
    except (ObjectError, OSError) as error:
        raise KernelError(str(error)) from error


@contextlib.contextmanager
def as_kernel_error() -> Iterator[None]:
    """Convert a HostError into the KernelError that fastdp expects."""
    try:
        yield
    except HostError as error:
        raise KernelError(str(error)) from error
