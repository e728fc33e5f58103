"""Moves and replaces files in a tree, so that each is whole under one of its names whatever fails."""

from __future__ import annotations

import contextlib
import errno
import io
import posixpath
import secrets
import shutil
from collections.abc import Sequence
from typing import NamedTuple

from nexusfs import _native
from nexusfs.errors import from_code
from nexusfs.tree import Tree

# A new file belongs to its writer, so it must not inherit setuid or setgid.
_PERMISSIONS = 0o777


class Move(NamedTuple):
    source: str
    target: str


class PendingFile(io.BufferedWriter):
    """A file that has a temporary name until it is committed. It gets the permissions of `like`, if that exists."""

    def __init__(self, files: Tree, path: str, *, like: str, replace: bool = True) -> None:
        self._files = files
        self._path = path
        self._replace = replace
        self._temporary = posixpath.join(posixpath.dirname(path), f".nexus-fsspec-{secrets.token_hex(8)}")
        super().__init__(files.open(self._temporary, "xb", 0))
        with contextlib.suppress(FileNotFoundError):
            files.chmod(self._temporary, files.stat(like).st_mode & _PERMISSIONS)

    def commit(self) -> None:
        self.close()
        self._files.rename(self._temporary, self._path, replace=self._replace)

    def discard(self) -> None:
        try:
            self.close()
        finally:
            self._files.remove(self._temporary)


def move_all(files: Tree, moves: Sequence[Move]) -> None:
    """Makes the moves in order. It refuses all of them if one would replace another's file, or lead into itself."""
    resolved = [Move(_resolve(files, move.source), _resolve(files, move.target)) for move in moves]
    occupied = {move.source for move in resolved}
    for source, target in resolved:
        occupied.discard(source)
        if target in occupied:
            raise from_code("already_exists", "one of the moved files would replace another", filename=target)
        if target.startswith(posixpath.join(source, "")):
            raise from_code("invalid_input", "a directory cannot be moved into itself", filename=source)
        occupied.add(target)
    for source, target in resolved:
        try:
            files.rename(source, target)
        except OSError as error:
            if error.errno != errno.EXDEV:
                raise
            _move_between_zones(files, source, target)


def _resolve(files: Tree, path: str) -> str:
    """Follows all symbolic links but the last name."""
    return posixpath.join(files.realpath(posixpath.dirname(path)), posixpath.basename(path))


def _move_between_zones(files: Tree, source: str, target: str) -> None:
    stat = files.stat(source, follow_symlinks=False)
    if stat.is_dir():
        files.mkdir(target)
        files.chmod(target, stat.st_mode & _PERMISSIONS)
        for name in files.listdir(source):
            _move_between_zones(files, posixpath.join(source, name), posixpath.join(target, name))
        files.rmdir(source)
        return
    if stat.is_symlink():
        files.symlink(files.readlink(source), target)
    elif stat.is_file():
        copy = PendingFile(files, target, like=source)
        try:
            with files.open(source, "rb") as original:
                shutil.copyfileobj(original, copy, _native.CHUNK_BYTES)
            copy.commit()
        except BaseException:
            with contextlib.suppress(OSError):
                copy.discard()
            raise
    else:
        raise from_code("unsupported", "a special file cannot be moved into another zone", filename=source)
    files.remove(source)
