"""Descriptors that report the end of a process or of its input, even if the program has forked."""

from __future__ import annotations

import os
import threading
import weakref
from io import FileIO

# The number is the same on all architectures that have sandboxes.
_SYS_PIDFD_OPEN = 434

_write_ends: weakref.WeakSet[FileIO] = weakref.WeakSet()
# Keeps a fork in another thread from copying a write end that is not listed yet.
_lock = threading.RLock()


def private_pipe() -> tuple[FileIO, FileIO]:
    """Returns the read and write ends of a pipe. Forked processes get no write end, so they cannot keep it open."""
    with _lock:
        read_fd, write_fd = os.pipe()
        write_end = FileIO(write_fd, "w")
        _write_ends.add(write_end)
    return FileIO(read_fd, "r"), write_end


def _close_write_ends() -> None:
    for write_end in list(_write_ends):
        write_end.close()
    _lock.release()


os.register_at_fork(before=_lock.acquire, after_in_parent=_lock.release, after_in_child=_close_write_ends)


def exit_notice(pid: int) -> FileIO:
    """Returns a descriptor that becomes readable when the process exits."""
    if hasattr(os, "pidfd_open"):
        return FileIO(os.pidfd_open(pid), "r")
    # Portable builds of Python, such as conda's, are compiled against headers that lack the call.
    import ctypes

    fd = ctypes.CDLL(None, use_errno=True).syscall(_SYS_PIDFD_OPEN, pid, 0)
    if fd < 0:
        raise OSError(ctypes.get_errno(), f"cannot watch process {pid}: {os.strerror(ctypes.get_errno())}")
    return FileIO(fd, "r")
