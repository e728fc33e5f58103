"""The `nexus://` protocol of fsspec, which finds it by an entry point."""

from __future__ import annotations

import contextlib
import errno
import fnmatch
import glob
import os
import posixpath
import re
import shutil
import threading
import warnings
import weakref
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field, replace
from datetime import datetime, timezone
from functools import partial
from pathlib import Path
from typing import IO, TYPE_CHECKING, Any

from fsspec import AbstractFileSystem
from fsspec.implementations.local import LocalFileSystem
from fsspec.utils import stringify_path

import nexusfs
from nexusfs import _cached_branches, _mapping, _native
from nexusfs._moving import Move, PendingFile, move_all
from nexusfs.errors import from_code
from nexusfs.results import Stat
from nexusfs.tree import Tree

if TYPE_CHECKING:
    from _typeshed import StrOrBytesPath

_SCHEME = "nexus://"
# The options that fsspec gives to every file system.
_COMMON_OPTIONS = {"asynchronous", "listings_expiry_time", "loop", "max_paths", "use_listings_cache"}


@dataclass(frozen=True)
class _Login:
    """The options for a server, completed from the environment. Another token may stand for another workspace."""

    address: str | None
    token: str | None = field(repr=False)
    token_file: StrOrBytesPath | None
    tls_ca: StrOrBytesPath | None
    token_in_file: bytes | None = field(default=None, repr=False)

    def completed(self) -> _Login:
        """Fills in what the environment and the token's file say at this moment."""
        token = self.token
        file = self.token_file
        if token is None and file is None:
            token = os.environ.get("NEXUS_TOKEN") or None
            file = None if token else os.environ.get("NEXUS_TOKEN_FILE") or None
        content = None
        if file is not None:
            file = Path(os.fsdecode(file)).absolute()
            # A pipe can be read only once. Connecting reports the errors.
            with contextlib.suppress(OSError):
                content = file.read_bytes() if file.is_file() else None
        return _Login(self.address or os.environ.get("NEXUS_SERVER") or None, token, file, self.tls_ca, content)


@dataclass(frozen=True)
class _Location:
    """Where the files are, and how to reach them."""

    data_dir: StrOrBytesPath | None
    login: _Login | None
    timeout: float | None
    fs: Tree | None
    read_only: bool
    branch: str | None
    snapshot: str | None

    @property
    def whole(self) -> _Location:
        """The volume or connection itself. Only a server knows `read_only`, and a volume opens only once."""
        return replace(self, branch=None, snapshot=None, read_only=self.read_only and self.login is not None)

    def open(self) -> Tree:
        tree = self._open()
        if tree is not self.fs and (branch := self.branch or tree._native.server_branch()):
            _cached_branches.add(tree, branch)
        return tree

    def _open(self) -> Tree:
        if self != self.whole:
            return self._open_in(_SHARED.get(self.whole))
        if self.fs is not None:
            return self.fs
        if self.data_dir is not None:
            return nexusfs.open(self.data_dir)
        assert self.login is not None
        return nexusfs.connect(
            self.login.address,
            self.login.token,
            token_file=self.login.token_file,
            tls_ca=self.login.tls_ca,
            read_only=self.read_only,
            timeout=self.timeout,
        )

    def _open_in(self, whole: Tree) -> Tree:
        name = self.branch or self.snapshot
        if name is None:
            return whole
        if not isinstance(whole, nexusfs.Fs):
            raise TypeError("with branch or snapshot, fs must be a whole volume or connection")
        # A `Branch` would keep the volume open after it is closed itself.
        return Tree(whole._native.open_branch(name), whole) if self.branch else whole.open_snapshot(name)


class _SharedTrees:
    """One tree per location. fsspec makes an instance per thread, but a volume can be opened only once."""

    def __init__(self) -> None:
        self._reset()
        os.register_at_fork(after_in_child=self._reset)

    def _reset(self) -> None:
        self._lock = threading.RLock()
        self._trees: weakref.WeakValueDictionary[_Location, Tree] = weakref.WeakValueDictionary()

    def get(self, location: _Location) -> Tree:
        if location.fs is not None:
            # As a key, it would be kept alive.
            return location.open()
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
    if path.startswith(_SCHEME) and (option := re.search(r"\?(?:.*&)?(branch|snapshot|read_only)=", path)):
        raise ValueError(f"a nexus:// URL has no query: pass {option[1]} as a storage option")
    return address


def _path_on(server: str | None, path: Any) -> Any:
    """Strips the protocol, and refuses the URL of another server."""
    for one in path if isinstance(path, list) else [path]:
        if _address_in(stringify_path(one)) not in ("", server):
            raise ValueError(f"{one} is not on this file system: open it with fsspec.url_to_fs")
    return NexusFileSystem._strip_protocol(path)


def _raise_unless_missing(error: OSError) -> None:
    if not isinstance(error, FileNotFoundError | NotADirectoryError):
        raise error


def _raise_if_on_the_way(pattern: str, error: OSError) -> None:
    """fsspec's `glob` also lists directories in which nothing can match. Their errors leave its result complete."""
    names = error.filename.split("/") if error.filename else []
    for name, wanted in zip(names, pattern.split("/"), strict=False):
        if "**" in wanted:
            break
        if name and not fnmatch.fnmatchcase(name, wanted):
            return
    _raise_unless_missing(error)


def _local_source(path: Any) -> str:
    """fsspec drops from a list of local files those that are missing, and those whose names look like patterns."""
    local: str = LocalFileSystem._strip_protocol(path)
    if glob.has_magic(local) and not os.path.lexists(local):
        return local
    os.lstat(local)
    return glob.escape(local)


class _CachedByTarget(type(AbstractFileSystem)):  # type: ignore[misc]  # fsspec's metaclass has no public name.
    """fsspec caches and pickles an instance by its options, whose meaning depends on the directory and environment."""

    def __call__(cls, *arguments: Any, **options: Any) -> Any:
        if options.get("data_dir"):
            options["data_dir"] = os.path.realpath(os.path.expanduser(os.fsdecode(options["data_dir"])))
        instance = super().__call__(*arguments, **options)
        if instance._has_outdated_login():
            cls._cache.pop(instance._fs_token, None)
            instance = super().__call__(*arguments, **options)
        return instance


class NexusFileSystem(AbstractFileSystem, metaclass=_CachedByTarget):
    """The files of a server, as `nexus://HOST:PORT/PATH`, or of a volume or open tree, as `nexus:///PATH`.

    Args:
        address: The server, unless the URL names it. `token`, `token_file`, `tls_ca`, `timeout` and all their defaults
            are those of `nexusfs.connect`.
        data_dir: A volume to open in this process, instead of a server.
        fs: An open `nexusfs.Fs`, snapshot or branch, instead of a server.
        branch: An existing branch to work in, at whose top paths then start.
        snapshot: A snapshot to read, at whose top paths then start.
        read_only: Refuse all changes.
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
        branch: str | None = None,
        snapshot: str | None = None,
        read_only: bool = False,
        auto_mkdir: bool = False,
        **options: Any,
    ) -> None:
        if sum(source is not None for source in (address, data_dir, fs)) > 1:
            raise ValueError("name only one of a server, data_dir and fs: a URL without a server is nexus:///PATH")
        if "" in (branch, snapshot) or None not in (branch, snapshot):
            raise ValueError("name one branch or one snapshot, or leave both out for the live files")
        unused = set(options) - _COMMON_OPTIONS
        if data_dir is not None or fs is not None:
            of_server = {"token": token, "token_file": token_file, "tls_ca": tls_ca, "timeout": timeout}
            unused.update(name for name, value in of_server.items() if value is not None)
        if unused:
            warnings.warn(f"this nexus:// file system ignores the options {', '.join(sorted(unused))}", stacklevel=4)
        super().__init__(**options)
        self.auto_mkdir = auto_mkdir
        self._given = _Login(address, token, token_file, tls_ca)
        login = self._given.completed() if fs is None and data_dir is None else None
        self._location = _Location(
            data_dir=data_dir,
            login=login,
            timeout=timeout,
            fs=fs,
            read_only=bool(read_only),
            branch=branch,
            snapshot=snapshot,
        )
        self._files = _SHARED.get(self._location)
        # Every path passes through this method, which fsspec also calls without an instance.
        vars(self)["_strip_protocol"] = partial(_path_on, login.address if login else None)

    @property
    def files(self) -> Tree:
        """The tree below this file system. Unless it was passed as `fs`, it is opened again after `close` or a fork."""
        if self._files.closed:
            if self._location.login:
                self._location = replace(self._location, login=self._location.login.completed())
            self._files = _SHARED.get(self._location)
        return self._files

    def close(self) -> None:
        """Closes the volume or connection, for all instances that share it. A tree passed as `fs` stays open.

        With `branch` or `snapshot` it closes only that. The volume or connection follows once nothing else uses it.
        """
        if self._files is not self._location.fs:
            self._files.close()

    def to_dict(self, *, include_password: bool = True) -> dict[str, Any]:
        """The token counts as a password."""
        described = super().to_dict(include_password=include_password)
        if not include_password:
            described.pop("token", None)
        return described

    def _has_outdated_login(self) -> bool:
        if self._location.login is None:
            return False
        current = self._given.completed()
        # A program may remove the token once it has connected.
        return bool(current.token or current.token_in_file) and current != self._location.login

    def _check_options(self, options: dict[str, Any]) -> None:
        """fsspec's calls take any option, and ignoring one of these would use the wrong files."""
        for name in "branch", "snapshot", "read_only":
            if options.get(name) and options[name] != getattr(self._location, name):
                raise TypeError(f"{name} is an option of the file system, not of a call: give it to fsspec.filesystem")

    def _changeable(self, path: Any) -> Any:
        """Strips the protocol from a path that is about to be changed."""
        path = self._strip_protocol(path)
        if self._location.read_only:
            raise from_code("read_only", os.strerror(errno.EROFS), filename=str(path))
        return path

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
        return f"{_SCHEME}{self._given.address or ''}{self._strip_protocol(name)}"

    def info(self, path: str, **options: Any) -> dict[str, Any]:
        self._check_options(options)
        path = self._strip_protocol(path)
        return self._describe(path, self.files.stat(path, follow_symlinks=False))

    def ls(self, path: str, detail: bool = True, **options: Any) -> list[Any]:
        self._check_options(options)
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

    def walk(
        self, path: str, maxdepth: int | None = None, topdown: bool = True, on_error: Any = None, **options: Any
    ) -> Iterator[Any]:
        """Raises the error of any directory that exists, unless `on_error` says otherwise.

        fsspec's default is to omit it, so that `find`, `glob`, `du`, `get` and `copy` would succeed with fewer files.
        """
        # fsspec passes the other options on to subdirectories, but not `on_error`.
        on_error = options.setdefault("inherited_on_error", on_error or _raise_unless_missing)
        yield from super().walk(path, maxdepth, topdown, on_error, **options)

    def glob(self, path: str, maxdepth: int | None = None, **options: Any) -> Any:
        options.setdefault("on_error", partial(_raise_if_on_the_way, self._strip_protocol(path)))
        return super().glob(path, maxdepth, **options)

    def expand_path(
        self, path: Any, recursive: bool = False, maxdepth: int | None = None, *arguments: Any, **options: Any
    ) -> list[str]:
        # fsspec's own version drops from a list what is missing, and any file whose name looks like a pattern.
        if maxdepth is not None and maxdepth < 1:
            raise ValueError("maxdepth must be at least 1")
        is_literal = options.pop("assume_literal", any(arguments))
        is_single = isinstance(path, str | os.PathLike)
        found: set[str] = set()
        for one in map(self._strip_protocol, [path] if is_single else path):
            tops, depth = [one], maxdepth
            if not is_literal and self._is_pattern(one):
                tops = self.glob(one, maxdepth=maxdepth, **options)
                depth = None if maxdepth is None else maxdepth - 1
            elif recursive and is_single:
                # A missing file of a list fails when it is used, where the caller's `on_error` applies.
                self.info(one)
            found.update(tops)
            if recursive and depth != 0:
                for top in tops:
                    found.update(self.find(top, maxdepth=depth, withdirs=True, **options))
        if not found:
            raise from_code("not_found", os.strerror(errno.ENOENT), filename=str(path))
        return sorted(found)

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
        self._check_options(options)
        return self.files.exists(self._strip_protocol(path))

    def lexists(self, path: str, **options: Any) -> bool:
        self._check_options(options)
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
        self._check_options(options)
        (self.files.makedirs if create_parents else self.files.mkdir)(self._changeable(path))

    def makedirs(self, path: str, exist_ok: bool = False) -> None:
        self.files.makedirs(self._changeable(path), exist_ok=exist_ok)

    def rmdir(self, path: str) -> None:
        self.files.rmdir(self._changeable(path))

    def rm_file(self, path: str) -> None:
        self.files.remove(self._changeable(path))

    def rm(self, path: str | list[str], recursive: bool = False, maxdepth: int | None = None) -> None:
        if maxdepth is not None:
            raise from_code("unsupported", "rm takes no maxdepth", "remove the results of find or glob instead")
        # fsspec's own version would remove what a symbolic link to a directory points to.
        for one in sorted(set(self._matches(path if isinstance(path, list) else [path])), reverse=True):
            if recursive and self.files.stat(one, follow_symlinks=False).is_dir():
                self.files.rmtree(self._changeable(one))
            else:
                self.rm_file(one)

    def _matches(self, patterns: Iterable[str]) -> Iterable[str]:
        for pattern in map(self._strip_protocol, patterns):
            yield from self.expand_path(pattern) if self._is_pattern(pattern) else [pattern]

    def _is_pattern(self, path: str) -> bool:
        return glob.has_magic(path) and not self.lexists(path)

    def mv(self, path1: Any, path2: Any, recursive: bool = False, maxdepth: int | None = None, **options: Any) -> None:
        self._check_options(options)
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

    def copy(
        self,
        path1: Any,
        path2: Any,
        recursive: bool = False,
        maxdepth: int | None = None,
        on_error: str | None = None,
        **options: Any,
    ) -> None:
        # By default, fsspec's recursive copy skips each file whose target directory is missing.
        super().copy(path1, path2, recursive, maxdepth, on_error or "raise", **options)

    def put(self, lpath: Any, rpath: Any, *arguments: Any, **options: Any) -> None:
        if isinstance(lpath, list) and not isinstance(rpath, list):
            lpath = [_local_source(one) for one in lpath]
        super().put(lpath, rpath, *arguments, **options)

    def put_file(self, lpath: Any, rpath: Any, *arguments: Any, **options: Any) -> None:
        self._check_options(options)
        if os.path.isdir(lpath):
            # fsspec has taken a local directory that it cannot list for an empty one.
            os.scandir(lpath).close()
        super().put_file(lpath, rpath, *arguments, **options)

    def cp_file(self, path1: str, path2: str, **options: Any) -> None:
        self._check_options(options)
        source = self._strip_protocol(path1)
        try:
            stat = self.files.stat(source)
        except FileNotFoundError:
            if not self.lexists(source):
                raise
            # A dangling link has no content to copy.
            if not self.lexists(path2):
                self.files.symlink(self.files.readlink(source), self._writable_path(path2))
            return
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
        self._check_options(options)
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
        self._check_options(options)
        if "r" in mode:
            path = self._changeable(path) if "+" in mode else self._strip_protocol(path)
        else:
            path = self._writable_path(path)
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
        stripped: str = self._changeable(path)
        if self.auto_mkdir:
            self.makedirs(self._parent(stripped), exist_ok=True)
        return stripped


_mapping.report_errors_of(NexusFileSystem)
