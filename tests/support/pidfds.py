"""Descriptors of processes. The Pythons of uv and conda are built without `os.pidfd_open`."""

import ctypes
import errno
import os
import sys

# The same on all of Linux's common architectures.
SYS_PIDFD_OPEN = 434


def pidfd_open(pid: int) -> int:
    """A descriptor that becomes readable when the process has ended. Raises OSError."""
    if sys.platform != "linux":
        raise OSError(errno.ENOSYS, "only Linux has pidfds")
    descriptor = ctypes.CDLL(None, use_errno=True).syscall(*map(ctypes.c_long, (SYS_PIDFD_OPEN, pid, 0)))
    if descriptor < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return descriptor
