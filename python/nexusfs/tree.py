"""`Tree`: the calls on files and directories."""

from __future__ import annotations

import atexit
import contextlib
import functools
import io
import itertools
import os
import sys
import threading
import weakref
from collections.abc import Iterator
from typing import IO, TYPE_CHECKING, Any, Literal, Protocol, TypeVar, overload

from nexusfs import _expiry, _native
from nexusfs.file import RawFile, open_arguments, raw_mode
from nexusfs.results import DirEntry, Stat

if TYPE_CHECKING:
    from _typeshed import OpenBinaryMode, OpenTextMode, ReadableBuffer, StrOrBytesPath
    from typing_extensions import Self

# Larger than `io`'s, because filling or emptying it may take a round trip.
_BUFFER_BYTES = 128 << 10


class _Closable(Protocol):
    def close(self) -> None: ...


_C = TypeVar("_C", bound=_Closable)


class _Dependents:
    """What has to be closed before something else. It keeps nothing alive."""

    def __init__(self) -> None:
        self._members: weakref.WeakValueDictionary[int, _Closable] = weakref.WeakValueDictionary()
        self._keys = itertools.count()

    def add(self, member: _C) -> _C:
        self._members[next(self._keys)] = member
        return member

    def has_open_file(self) -> bool:
        members = (reference() for reference in self._members.valuerefs())
        return any(isinstance(member, RawFile) and not member.closed for member in members)

    def close(self) -> None:
        """Closes all, even if some fail. The newest is first, so a buffer is flushed before its raw file is closed."""
        with contextlib.ExitStack() as stack:
            for reference in self._members.valuerefs():
                if (member := reference()) is not None:
                    stack.callback(self._close, member)

    @staticmethod
    def _close(member: _Closable) -> None:
        # A buffer or text wrapper refuses to close after `detach`.
        with contextlib.suppress(ValueError):
            member.close()


_OF_PROCESS = _Dependents()
atexit.register(_OF_PROCESS.close)


@functools.cache
def _close_at_exit_of_worker(_pid: int) -> None:
    """The forked workers of `multiprocessing` skip `atexit`, and their branches would stay open for a lease."""

    def close() -> None:
        # A worker waits for its other threads only after this.
        if sum(not thread.daemon for thread in threading.enumerate()) == 1:
            _OF_PROCESS.close()

    if (util := sys.modules.get("multiprocessing.util")) and util.process.parent_process():
        util.Finalize(None, close, exitpriority=-sys.maxsize)


class Tree:
    """A tree of files: a volume, a server's view, a snapshot, a branch or a directory of one of them.

    The methods behave like the functions of the same names in `os`, `os.path`, `shutil` and `pathlib`. Every path
    starts at the tree's root, and neither `..` nor a symbolic link leads above it. Any number of threads may use a tree.
    """

    def __init__(self, native: _native.Fs, parent: Tree | None = None) -> None:
        self._native = native
        self._parent = parent
        self._dependents = _Dependents()
        self._is_closed = False
        (_OF_PROCESS if parent is None else parent._dependents).add(self)
        _close_at_exit_of_worker(os.getpid())
        _expiry.watch(self._workspace_warning)

    def _workspace_warning(self) -> str | None:
        if self._native.server_branch() is None:
            return None
        return self._native.server_warning() or ""

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exception: object) -> None:
        self.close()

    def __del__(self) -> None:
        # Open dependents keep the tree alive, so any that are left are being closed or collected themselves.
        if not self._is_closed:
            self._native.close()

    @property
    def closed(self) -> bool:
        """Whether it has been closed, or was opened before this process was forked."""
        return self._is_closed or self._native.is_inherited()

    def close(self) -> None:
        """Closes the tree, and the files, snapshots and branches that were opened from it."""
        if self.closed:
            return
        self._is_closed = True
        try:
            self._dependents.close()
        finally:
            self._native.close()
            self._parent = None

    @overload
    def open(
        self,
        path: StrOrBytesPath,
        mode: OpenTextMode = "r",
        buffering: int = -1,
        encoding: str | None = None,
        errors: str | None = None,
        newline: str | None = None,
    ) -> io.TextIOWrapper: ...

    @overload
    def open(  # type: ignore[overload-overlap]  # Only the value of `buffering` tells the two binary classes apart.
        self, path: StrOrBytesPath, mode: OpenBinaryMode, buffering: Literal[0]
    ) -> RawFile: ...

    @overload
    def open(self, path: StrOrBytesPath, mode: OpenBinaryMode, buffering: int = -1) -> IO[bytes]: ...

    @overload
    def open(
        self,
        path: StrOrBytesPath,
        mode: str,
        buffering: int = -1,
        encoding: str | None = None,
        errors: str | None = None,
        newline: str | None = None,
    ) -> IO[Any]: ...

    def open(
        self,
        path: StrOrBytesPath,
        mode: str = "r",
        buffering: int = -1,
        encoding: str | None = None,
        errors: str | None = None,
        newline: str | None = None,
    ) -> IO[Any] | RawFile:
        """Opens a file as the built-in `open` does, except that text is UTF-8 by default."""
        access = raw_mode(mode)
        is_binary = "b" in mode
        if is_binary and (encoding is not None or errors is not None or newline is not None):
            raise ValueError("binary mode takes no encoding, errors or newline argument")
        if not is_binary and buffering == 0:
            raise ValueError("can't have unbuffered text I/O")

        raw = self._dependents.add(RawFile(self._native.open(path, open_arguments(access)), path, access, owner=self))
        if buffering == 0:
            return raw
        try:
            buffer_class = io.BufferedRandom if "+" in mode else io.BufferedReader if "r" in mode else io.BufferedWriter
            buffered = self._dependents.add(buffer_class(raw, buffering if buffering > 1 else _BUFFER_BYTES))
            if is_binary:
                return buffered
            text = io.TextIOWrapper(buffered, encoding or "utf-8", errors, newline, line_buffering=buffering == 1)
        except BaseException:
            raw.close()
            raise
        vars(text)["mode"] = mode
        return self._dependents.add(text)

    def read_bytes(self, path: StrOrBytesPath) -> bytes:
        """Returns a file's content."""
        data = self._native.read_small(path)
        if data is not None:
            return data
        with self.open(path, "rb", 0) as file:
            return file.readall()

    def write_bytes(self, path: StrOrBytesPath, data: ReadableBuffer) -> int:
        """Creates a file or replaces its content. Returns the number of bytes."""
        view = memoryview(data)
        if view.nbytes <= _native.CHUNK_BYTES:
            self._native.write(path, view.tobytes())
            return view.nbytes
        # The cast refuses scattered memory before the file is emptied.
        view = view.cast("B")
        with self.open(path, "wb") as file:
            return file.write(view)

    def read_text(self, path: StrOrBytesPath, encoding: str = "utf-8", errors: str = "strict") -> str:
        """Returns a file's text. Line endings are not translated."""
        return self.read_bytes(path).decode(encoding, errors)

    def write_text(self, path: StrOrBytesPath, text: str, encoding: str = "utf-8", errors: str = "strict") -> int:
        """Creates a file or replaces its text. Returns the number of characters."""
        self.write_bytes(path, str.encode(text, encoding, errors))
        return len(text)

    def stat(self, path: StrOrBytesPath, *, follow_symlinks: bool = True) -> Stat:
        """Returns a file's attributes."""
        return self._native.metadata(path) if follow_symlinks else self._native.symlink_metadata(path)

    def exists(self, path: StrOrBytesPath, *, follow_symlinks: bool = True) -> bool:
        """Whether a path leads to a file. Unlike `os.path.exists`, it raises an error if it cannot tell."""
        return self._stat_if_exists(path, follow_symlinks) is not None

    def isfile(self, path: StrOrBytesPath) -> bool:
        """Whether a path leads to a regular file."""
        found = self._stat_if_exists(path, follow_symlinks=True)
        return found is not None and found.is_file()

    def isdir(self, path: StrOrBytesPath) -> bool:
        """Whether a path leads to a directory."""
        found = self._stat_if_exists(path, follow_symlinks=True)
        return found is not None and found.is_dir()

    def _stat_if_exists(self, path: StrOrBytesPath, follow_symlinks: bool) -> Stat | None:
        try:
            return self.stat(path, follow_symlinks=follow_symlinks)
        except (FileNotFoundError, NotADirectoryError):
            return None

    def listdir(self, path: StrOrBytesPath = "/") -> list[str]:
        """Returns the names in a directory, in no particular order."""
        return self._native.list_names(path)

    def scandir(self, path: StrOrBytesPath = "/") -> list[DirEntry]:
        """Returns the entries of a directory with their attributes, in no particular order."""
        return self._native.read_dir(path)

    def walk(self, top: StrOrBytesPath = "/") -> Iterator[tuple[str, list[str], list[str]]]:
        """Walks top-down, as `pathlib.Path.walk` does: symbolic links count as files. Errors are raised."""
        pending = [os.fsdecode(top)]
        while pending:
            directory = pending.pop()
            entries = self.scandir(directory)
            subdirectories = [entry.name for entry in entries if entry.stat.is_dir()]
            yield directory, subdirectories, [entry.name for entry in entries if not entry.stat.is_dir()]
            pending.extend(os.path.join(directory, name) for name in reversed(subdirectories))

    def mkdir(self, path: StrOrBytesPath) -> None:
        """Creates a directory."""
        self._native.create_dir(path)

    def makedirs(self, path: StrOrBytesPath, *, exist_ok: bool = False) -> None:
        """Creates a directory and its missing ancestors."""
        if not exist_ok:
            with contextlib.suppress(FileNotFoundError):
                self.mkdir(path)
                return
        self._native.create_dir_all(path)

    def remove(self, path: StrOrBytesPath) -> None:
        """Removes anything but a directory."""
        self._native.remove_file(path)

    def rmdir(self, path: StrOrBytesPath) -> None:
        """Removes an empty directory."""
        self._native.remove_dir(path)

    def rmtree(self, path: StrOrBytesPath) -> None:
        """Removes a directory and everything in it. Symbolic links are removed, never followed."""
        self._native.remove_dir_all(path)

    def rename(self, source: StrOrBytesPath, target: StrOrBytesPath, *, replace: bool = True) -> None:
        """Renames a file or directory. With `replace=False`, it fails if `target` exists."""
        (self._native.rename if replace else self._native.rename_no_replace)(source, target)

    def symlink(self, target: StrOrBytesPath, link: StrOrBytesPath) -> None:
        """Creates the symbolic link `link`, which points to `target`."""
        self._native.symlink(target, link)

    def link(self, original: StrOrBytesPath, link: StrOrBytesPath) -> None:
        """Gives the file `original` the further name `link`."""
        self._native.hard_link(original, link)

    def readlink(self, path: StrOrBytesPath) -> str:
        """Returns the target of a symbolic link."""
        return self._native.read_link(path)

    def realpath(self, path: StrOrBytesPath) -> str:
        """Returns the path of an existing file from the root, without `.`, `..` or symbolic links."""
        return self._native.canonicalize(path)

    def chmod(self, path: StrOrBytesPath, mode: int) -> None:
        """Changes a file's mode."""
        self._native.set_permissions(path, mode)

    def subtree(self, path: StrOrBytesPath) -> Tree:
        """Returns the tree below a directory, which paths cannot leave."""
        return Tree(self._native.subtree(path), self)
