"""Saves a file's handle as an NFS server would, or prints what it opens. Arguments: the handle's file, and a path."""

import ctypes
import errno
import os
import struct
import sys
from pathlib import Path

AT_FDCWD = -100
MAX_HANDLE_BYTES = 128
libc = ctypes.CDLL(None, use_errno=True)
saved, path = map(Path, sys.argv[1:])

if saved.exists():
    fd = libc.open_by_handle_at(os.open(path, os.O_RDONLY), saved.read_bytes(), os.O_RDONLY)
    print(errno.errorcode[ctypes.get_errno()] if fd < 0 else os.read(fd, 100).decode())
else:
    handle = ctypes.create_string_buffer(struct.pack("I", MAX_HANDLE_BYTES), 8 + MAX_HANDLE_BYTES)
    assert libc.name_to_handle_at(AT_FDCWD, bytes(path), handle, ctypes.byref(ctypes.c_int()), 0) == 0
    saved.write_bytes(handle.raw)
