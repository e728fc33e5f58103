"""Opens files of a view by their handles. Arguments: the owner's mount, and the view that edges.rs describes."""

import ctypes
import errno
import os
import struct
import sys
from pathlib import Path

AT_FDCWD = -100
MAX_HANDLE_BYTES = 128
libc = ctypes.CDLL(None, use_errno=True)
owner, view = map(Path, sys.argv[1:])
mount = os.open(view, os.O_RDONLY)


def handle_of(path):
    handle = ctypes.create_string_buffer(struct.pack("I", MAX_HANDLE_BYTES), 8 + MAX_HANDLE_BYTES)
    result = libc.name_to_handle_at(AT_FDCWD, bytes(path), handle, ctypes.byref(ctypes.c_int()), 0)
    assert result == 0, f"{path}: {os.strerror(ctypes.get_errno())}"
    return handle


def error_of(handle, flags=os.O_RDONLY):
    """The errno of opening a handle in the view, or 0."""
    fd = libc.open_by_handle_at(mount, handle, flags)
    if fd < 0:
        return ctypes.get_errno()
    os.close(fd)
    return 0


ABSENT = errno.ENOENT, errno.ESTALE

main = handle_of(view / "app/main")
assert error_of(main, os.O_RDWR) == 0
for name in "docs/manual", "app/.git/config":
    assert error_of(handle_of(view / name)) == 0, name
    assert error_of(handle_of(view / name), os.O_RDWR) == errno.EACCES, name

# Handles are the same in every mount of a volume, so the refusals below are about rights.
assert error_of(handle_of(owner / "app/sub/file")) == 0
for name in "app/.env", "private", "private/secret":
    assert error_of(handle_of(owner / name)) in ABSENT, name

(owner / "app/main").rename(owner / "private/main")
assert error_of(main) in ABSENT
