"""File objects: the raw file that `io`'s buffers and text wrappers are put on."""

from __future__ import annotations

import errno
import io
import operator
import os
import sys
import threading
from typing import IO, TYPE_CHECKING, Any

from nexusfs import _native
from nexusfs.errors import from_code
from nexusfs.results import Stat

if TYPE_CHECKING:
    from _typeshed import ReadableBuffer, StrOrBytesPath, WriteableBuffer

# Given a `BufferedWriter` that has a name, pandas 2 ignores the file and writes to that name on the local disk.
_REOPENS_BY_NAME = "pandas.io.parquet"


class RawFile(io.RawIOBase):
    """An unbuffered file, like `io.FileIO` without a descriptor. One read or write transfers at most 1 MiB."""

    def __init__(self, file: _native.File, name: StrOrBytesPath, mode: str, owner: object) -> None:
        """`mode` is one of `rb`, `wb`, `xb` and `ab`, with or without `+`. `owner` is kept alive."""
        self._name = os.fspath(name)
        self.mode = mode
        self._file = file
        self._owner = owner
        self._lock = threading.RLock()
        # None is the end of the file, wherever other writers have moved it.
        self._position: int | None = None if "a" in mode else 0

    @property
    def name(self) -> str | bytes:
        """The path in its tree, which means nothing on the local disk."""
        # Programs rely on the file's class and on the name's type, so only the caller can make the difference.
        caller = sys._getframe().f_back
        if caller is not None and caller.f_globals.get("__name__") == _REOPENS_BY_NAME:
            raise AttributeError("a file of Nexus has no name on the local disk")
        return self._name

    @name.setter
    def name(self, name: str | bytes) -> None:
        self._name = name

    def __repr__(self) -> str:
        return f"<nexusfs.RawFile name={self.name!r} mode={self.mode!r}>"

    def readable(self) -> bool:
        self._require_open()
        return "r" in self.mode or "+" in self.mode

    def writable(self) -> bool:
        self._require_open()
        return self.mode != "rb"

    def seekable(self) -> bool:
        self._require_open()
        return True

    def read(self, size: int | None = -1, /) -> bytes:
        if size is None or size < 0:
            return self.readall()
        self._require_readable()
        with self._lock:
            position = self.tell()
            data = self._file.read_at(position, size)
            self._position = position + len(data)
        return data

    def readall(self) -> bytes:
        self._require_readable()
        # A BytesIO takes over and gives back its bytes without copying them.
        content = io.BytesIO(bytes(max(self.stat().st_size - self.tell(), 0)))
        filled = 0
        with content.getbuffer() as view:
            while filled < len(view) and (count := self.readinto(view[filled:])):
                filled += count
        # The file may have shrunk or grown meanwhile.
        content.truncate(content.seek(filled))
        while chunk := self.read(_native.CHUNK_BYTES):
            content.write(chunk)
        return content.getvalue()

    def readinto(self, buffer: WriteableBuffer, /) -> int:
        self._require_readable()
        with self._lock, memoryview(buffer) as whole, whole.cast("B") as view:
            position = self.tell()
            count = self._file.read_into(position, view)
            self._position = position + count
        return count

    def write(self, data: ReadableBuffer, /) -> int:
        self._require_writable()
        with memoryview(data) as view:
            chunk = view.cast("B")[: _native.CHUNK_BYTES].tobytes() if view.nbytes else b""
        with self._lock:
            position = self._position or 0
            count = self._file.write_at(position, chunk)
            if count:
                self._position = None if "a" in self.mode else position + count
        return count

    def tell(self) -> int:
        self._require_open()
        position = self._position
        return self.stat().st_size if position is None else position

    def seek(self, offset: int, whence: int = os.SEEK_SET, /) -> int:
        self._require_open()
        position = operator.index(offset)
        with self._lock:
            if whence == os.SEEK_CUR:
                position += self.tell()
            elif whence == os.SEEK_END:
                position += self.stat().st_size
            elif whence != os.SEEK_SET:
                raise ValueError(f"whence value {whence} unsupported")
            self._position = _offset(position)
        return position

    def truncate(self, size: int | None = None, /) -> int:
        self._require_writable()
        size = self.tell() if size is None else _offset(size)
        with self._lock:
            self._position = self.tell()
            self._file.truncate(size)
        return size

    def stat(self) -> Stat:
        """Returns the file's attributes."""
        return self._file.stat()

    def fsync(self) -> None:
        """Makes what has been written durable."""
        self._file.fsync()

    def close(self) -> None:
        """Closes the file, and reports any write that has failed since it returned."""
        try:
            self._file.close()
        finally:
            super().close()
            self._owner = None

    def _require_open(self) -> None:
        if self.closed:
            raise ValueError("I/O operation on closed file")

    def _require_readable(self) -> None:
        if not self.readable():
            raise io.UnsupportedOperation("File not open for reading")

    def _require_writable(self) -> None:
        if not self.writable():
            raise io.UnsupportedOperation("File not open for writing")


def _offset(value: int) -> int:
    if value < 0:
        raise from_code("invalid_input", os.strerror(errno.EINVAL), errno=errno.EINVAL)
    return value


def raw_mode(mode: str) -> str:
    """Checks a mode of `open`, and returns that of its raw file."""
    letters = set(mode)
    access = letters & set("rwxa")
    if len(letters) != len(mode) or len(access) != 1 or letters - access - set("+bt") or {"b", "t"} <= letters:
        raise ValueError(f"invalid mode: {mode!r}")
    return access.pop() + ("b+" if "+" in letters else "b")


def open_arguments(mode: str) -> _native.OpenArguments:
    """Translates the mode of a raw file."""
    return {
        "read": "r" in mode or "+" in mode,
        "write": mode != "rb",
        "append": "a" in mode,
        "truncate": "w" in mode,
        "create": "w" in mode or "a" in mode,
        "create_new": "x" in mode,
    }


def fsync(file: IO[Any] | RawFile) -> None:
    """Flushes a file of Nexus and makes it durable. `os.fsync` cannot, because the file has no descriptor."""
    buffered = getattr(file, "buffer", file)
    raw = getattr(buffered, "raw", buffered)
    if not isinstance(raw, RawFile):
        raise TypeError(f"{file!r} is not a file of Nexus")
    file.flush()
    raw.fsync()
