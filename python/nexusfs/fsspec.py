"""The `nexus://` protocol of fsspec, which finds it by an entry point."""

from __future__ import annotations

import contextlib
import errno
import glob
import os
import posixpath
import shutil
import threading
import weakref
from collections.abc import Iterable
from dataclasses import dataclass, field
from datetime import datetime, timezone
from functools import partial
from typing import IO, TYPE_CHECKING, Any

from fsspec import AbstractFileSystem
from fsspec.utils import stringify_path

import nexusfs
from nexusfs import _native
from nexusfs._moving import Move, PendingFile, move_all
from nexusfs.errors import from_code
from nexusfs.results import Stat
from nexusfs.tree import Tree

if TYPE_CHECKING:
    from _typeshed import StrOrBytesPath

_SCHEME = "nexus://"


@dataclass(frozen=True)
class _Location:
    """Where the files are, and how to reach them."""

    data_dir: StrOrBytesPath | None
    address: str | None
    token: str | None = field(repr=False)
    token_file: StrOrBytesPath | None
    tls_ca: StrOrBytesPath | None
    timeout: float | None

    def open(self) -> Tree:
        if self.data_dir is not None:
            return nexusfs.open(self.data_dir)
        return nexusfs.connect(
            self.address, self.token, token_file=self.token_file, tls_ca=self.tls_ca, timeout=self.timeout
        )


class _SharedTrees:
    """One tree per location. fsspec makes an instance per thread, but a volume can be opened only once."""

    def __init__(self) -> None:
        self._reset()
        os.register_at_fork(after_in_child=self._reset)

    def _reset(self) -> None:
        self._lock = threading.Lock()
        self._trees: weakref.WeakValueDictionary[_Location, Tree] = weakref.WeakValueDictionary()

    def get(self, location: _Location) -> Tree:
        with self._lock:
            tree = self._trees.get(location)
            if tree is None or tree.closed:
                tree = self._trees[location] = location.open()
            return tree


_SHARED = _SharedTrees()


def _address_in(path: str) -> str:
    """Returns the server that a URL names, or an empty string."""
    address = path.removeprefix(_SCHEME).partition("/")[0] if path.startswith(_SCHEME) else ""
    if "@" in address:
        raise ValueError("a nexus:// URL takes no user or token: pass the option token, or set NEXUS_TOKEN")
    return address


def _path_on(server: str | None, path: Any) -> Any:
    """Strips the protocol, and refuses the URL of another server."""
    for one in path if isinstance(path, list) else [path]:
        if _address_in(stringify_path(one)) not in ("", server):
            raise ValueError(f"{one} is not on this file system: open it with fsspec.url_to_fs")
    return NexusFileSystem._strip_protocol(path)


class _CachedByRealPath(type(AbstractFileSystem)):  # type: ignore[misc]  # fsspec's metaclass has no public name.
    """fsspec caches and pickles an instance by its options, so they must not depend on the working directory."""

    def __call__(cls, *arguments: Any, **options: Any) -> Any:
        if options.get("data_dir"):
            options["data_dir"] = os.path.realpath(os.fsdecode(options["data_dir"]))
        return super().__call__(*arguments, **options)


class NexusFileSystem(AbstractFileSystem, metaclass=_CachedByRealPath):
    """The files of a server, as `nexus://HOST:PORT/PATH`, or of a volume or open tree, as `nexus:///PATH`.

    Args:
        address: The server, unless the URL names it. `token`, `token_file`, `tls_ca`, `timeout` and all their defaults
            are those of `nexusfs.connect`.
        data_dir: A volume to open in this process, instead of a server.
        fs: An open `nexusfs.Fs`, snapshot or branch, instead of a server.
        auto_mkdir: Create the missing directories of a file that is written.
    """

    protocol = "nexus"
    root_marker = "/"

    def __init__(
        self,
        address: str | None = None,
        *,
        token: str | None = None,
        token_file: StrOrBytesPath | None = None,
        tls_ca: StrOrBytesPath | None = None,
        timeout: float | None = None,
        data_dir: StrOrBytesPath | None = None,
        fs: Tree | None = None,
        auto_mkdir: bool = False,
        **options: Any,
    ) -> None:
        if sum(source is not None for source in (address, data_dir, fs)) > 1:
            raise ValueError("name only one of a server, data_dir and fs: a URL without a server is nexus:///PATH")
        super().__init__(**options)
        self.auto_mkdir = auto_mkdir
        self._is_borrowed = fs is not None
        self._location = _Location(
            data_dir=data_dir,
            address=address,
            token=token,
            token_file=token_file,
            tls_ca=tls_ca,
            timeout=timeout,
        )
        self._files = fs or _SHARED.get(self._location)
        server = (address or os.environ.get("NEXUS_SERVER")) if fs is None and data_dir is None else None
        # Every path passes through this method, which fsspec also calls without an instance.
        vars(self)["_strip_protocol"] = partial(_path_on, server)

    @property
    def files(self) -> Tree:
        """The tree below this file system. Unless it was passed as `fs`, it is opened again after `close` or a fork."""
        if self._files.closed and not self._is_borrowed:
            self._files = _SHARED.get(self._location)
        return self._files

    def close(self) -> None:
        """Closes the volume or connection, for all instances that share it. A tree passed as `fs` stays open."""
        if not self._is_borrowed:
            self._files.close()

    @classmethod
    def _strip_protocol(cls, path: Any) -> Any:
        if isinstance(path, list):
            return [cls._strip_protocol(one) for one in path]
        path = stringify_path(path)
        if path.startswith(_SCHEME):
            path = path.removeprefix(_SCHEME).partition("/")[2]
        return "/" + path.strip("/")

    @staticmethod
    def _get_kwargs_from_urls(path: str) -> dict[str, str]:
        address = _address_in(path)
        return {"address": address} if address else {}

    def unstrip_protocol(self, name: str) -> str:
        return f"{_SCHEME}{self._location.address or ''}{self._strip_protocol(name)}"

    def info(self, path: str, **options: Any) -> dict[str, Any]:
        path = self._strip_protocol(path)
        return self._describe(path, self.files.stat(path, follow_symlinks=False))

    def ls(self, path: str, detail: bool = True, **options: Any) -> list[Any]:
        path = self._strip_protocol(path)
        try:
            entries = [self._describe(entry.path, entry.stat) for entry in self.files.scandir(path)]
        except NotADirectoryError:
            entries = [self.info(path)]
        for entry in entries:
            # fsspec descends into whatever a listing calls a directory, and links can form a cycle.
            if entry["islink"] and entry["type"] == "directory":
                entry["type"] = "other"
        entries.sort(key=lambda entry: entry["name"])
        return entries if detail else [entry["name"] for entry in entries]

    def _describe(self, path: str, stat: Stat) -> dict[str, Any]:
        link: dict[str, Any] = {"islink": stat.is_symlink()}
        if stat.is_symlink():
            link["destination"] = self.files.readlink(path)
            try:
                stat = self.files.stat(path)
            except OSError as error:
                if error.errno not in (errno.ENOENT, errno.ENOTDIR, errno.ELOOP, errno.EACCES):
                    raise
        return {
            "name": path,
            "size": stat.st_size,
            "type": "directory" if stat.is_dir() else "file" if stat.is_file() else "other",
            "mode": stat.st_mode,
            "uid": stat.st_uid,
            "gid": stat.st_gid,
            "ino": stat.st_ino,
            "nlink": stat.st_nlink,
            "mtime": stat.st_mtime,
            "created": stat.st_birthtime,
            **link,
        }

    # fsspec's own versions of these answer False after any exception, such as a lost server or Ctrl-C.
    def exists(self, path: str, **options: Any) -> bool:
        return self.files.exists(self._strip_protocol(path))

    def lexists(self, path: str, **options: Any) -> bool:
        return self.files.exists(self._strip_protocol(path), follow_symlinks=False)

    def isfile(self, path: str) -> bool:
        return self.files.isfile(self._strip_protocol(path))

    def isdir(self, path: str) -> bool:
        return self.files.isdir(self._strip_protocol(path))

    def created(self, path: str) -> datetime:
        return datetime.fromtimestamp(self.info(path)["created"], timezone.utc)

    def modified(self, path: str) -> datetime:
        return datetime.fromtimestamp(self.info(path)["mtime"], timezone.utc)

    def mkdir(self, path: str, create_parents: bool = True, **options: Any) -> None:
        (self.files.makedirs if create_parents else self.files.mkdir)(self._strip_protocol(path))

    def makedirs(self, path: str, exist_ok: bool = False) -> None:
        self.files.makedirs(self._strip_protocol(path), exist_ok=exist_ok)

    def rmdir(self, path: str) -> None:
        self.files.rmdir(self._strip_protocol(path))

    def rm_file(self, path: str) -> None:
        self.files.remove(self._strip_protocol(path))

    def rm(self, path: str | list[str], recursive: bool = False, maxdepth: int | None = None) -> None:
        if maxdepth is not None:
            raise from_code("unsupported", "rm takes no maxdepth", "remove the results of find or glob instead")
        # fsspec's own version would remove what a symbolic link to a directory points to.
        for one in sorted(set(self._matches(path if isinstance(path, list) else [path])), reverse=True):
            if recursive and self.files.stat(one, follow_symlinks=False).is_dir():
                self.files.rmtree(one)
            else:
                self.files.remove(one)

    def _matches(self, patterns: Iterable[str]) -> Iterable[str]:
        for pattern in map(self._strip_protocol, patterns):
            yield from self.expand_path(pattern) if self._is_pattern(pattern) else [pattern]

    def _is_pattern(self, path: str) -> bool:
        return glob.has_magic(path) and not self.lexists(path)

    def mv(self, path1: Any, path2: Any, recursive: bool = False, maxdepth: int | None = None, **options: Any) -> None:
        # fsspec's own version copies the sources and then removes them, including what it has not copied.
        if maxdepth is not None:
            raise from_code("unsupported", "mv takes no maxdepth", "move the results of find or glob instead")
        named = self._strip_protocol(path1 if isinstance(path1, list) else [path1])
        if isinstance(path2, list):
            moves = [Move(source, self._writable_path(target)) for source, target in zip(named, path2, strict=True)]
        else:
            target = self._strip_protocol(path2)
            if named == [target] and self.lexists(target):
                return
            is_several = isinstance(path1, list) or self._is_pattern(named[0])
            is_into = is_several or stringify_path(path2).endswith("/") or self.isdir(target)
            moves = [
                Move(source, self._writable_path(f"{target}/{posixpath.basename(source)}" if is_into else target))
                for source in dict.fromkeys(self._matches(named))
            ]
        move_all(self.files, moves)

    def cp_file(self, path1: str, path2: str, **options: Any) -> None:
        source = self._strip_protocol(path1)
        stat = self.files.stat(source)
        if stat.is_dir():
            self.makedirs(path2, exist_ok=True)
            return
        target = self._writable_path(path2)
        with contextlib.suppress(FileNotFoundError):
            if self.files.stat(target).st_ino == stat.st_ino:
                raise shutil.SameFileError(f"{source!r} and {target!r} are the same file")
        with self.files.open(source, "rb") as reader, self.files.open(target, "wb") as writer:
            shutil.copyfileobj(reader, writer, _native.CHUNK_BYTES)

    def cat_file(self, path: str, start: int | None = None, end: int | None = None, **options: Any) -> bytes:
        path = self._strip_protocol(path)
        if start is None and end is None:
            return self.files.read_bytes(path)
        with self.files.open(path, "rb") as file:
            wanted = range(file.seek(0, os.SEEK_END))[start:end]
            file.seek(wanted.start)
            return file.read(len(wanted))

    def _open(
        self,
        path: str,
        mode: str = "rb",
        block_size: int | None = None,
        autocommit: bool = True,
        cache_options: object = None,
        **options: Any,
    ) -> IO[bytes]:
        path = self._strip_protocol(path) if "r" in mode else self._writable_path(path)
        if not autocommit and mode != "rb":
            if mode not in ("wb", "xb"):
                raise from_code("unsupported", f"a transaction cannot open a file with the mode {mode!r}")
            return PendingFile(self.files, path, like=path, replace=mode == "wb")
        file: IO[bytes] = self.files.open(path, mode)
        # Users of fsspec expect these attributes of its own file class.
        vars(file).update(fs=self, path=path, blocksize=_native.CHUNK_BYTES)
        if mode == "rb":
            vars(file).update(size=file.seek(0, os.SEEK_END))
            file.seek(0)
        return file

    def _writable_path(self, path: str) -> str:
        stripped: str = self._strip_protocol(path)
        if self.auto_mkdir:
            self.makedirs(self._parent(stripped), exist_ok=True)
        return stripped
