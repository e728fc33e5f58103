"""Compares a saved tar archive of a project with a current one, and selects what to restore."""

from __future__ import annotations

import io
import tarfile
from collections.abc import Collection
from dataclasses import dataclass, field
from pathlib import PurePosixPath

_CHUNK_BYTES = 1 << 20
_JOURNAL_SUFFIXES = ("-journal", "-shm", "-wal")
_SQLITE_HEADER = b"SQLite format 3\0"


@dataclass
class Differences:
    """How the project differs from the saved archive."""

    missing: list[PurePosixPath] = field(default_factory=list)
    changed: list[PurePosixPath] = field(default_factory=list)
    stale_journals: list[PurePosixPath] = field(default_factory=list)
    """Files that only the project has, and that SQLite would apply to a restored database."""


def compare(saved: bytes, current: bytes) -> Differences:
    """Leaves out each `.git` that the project has, since a mix of two repositories is a damaged one."""
    found = Differences()
    with tarfile.open(fileobj=io.BytesIO(saved)) as old, tarfile.open(fileobj=io.BytesIO(current)) as new:
        existing = {PurePosixPath(member.name): member for member in new.getmembers()}
        later = existing.keys() - map(PurePosixPath, old.getnames())
        for member in old.getmembers():
            path = PurePosixPath(member.name)
            if any(part.name == ".git" and part in existing for part in (path, *path.parents)):
                continue
            if path not in existing:
                found.missing.append(path)
            elif not _is_same(old, member, new, existing[path]):
                found.changed.append(path)
            else:
                continue
            if _is_database(old, member):
                found.stale_journals += later & {PurePosixPath(f"{path}{suffix}") for suffix in _JOURNAL_SUFFIXES}
        # `tarfile` takes a damaged or missing header for the end.
        assert old.fileobj is not None
        old.fileobj.seek(old.offset)
        if old.fileobj.read(tarfile.BLOCKSIZE) != bytes(tarfile.BLOCKSIZE):
            raise tarfile.ReadError("the snapshot is damaged or incomplete")
    return found


def _is_database(archive: tarfile.TarFile, member: tarfile.TarInfo) -> bool:
    file = archive.extractfile(member) if member.isfile() else None
    return file is not None and file.read(len(_SQLITE_HEADER)) == _SQLITE_HEADER


def _is_same(old: tarfile.TarFile, saved: tarfile.TarInfo, new: tarfile.TarFile, current: tarfile.TarInfo) -> bool:
    if (saved.type, saved.size, saved.linkname) != (current.type, current.size, current.linkname):
        return False
    if saved.isfile() and (first := old.extractfile(saved)) and (second := new.extractfile(current)):
        while chunk := first.read(_CHUNK_BYTES):
            if chunk != second.read(_CHUNK_BYTES):
                return False
    return True


def select(saved: bytes, paths: Collection[PurePosixPath]) -> io.BytesIO:
    """Returns an archive of only these paths."""
    selected = io.BytesIO()
    with tarfile.open(fileobj=io.BytesIO(saved)) as old, tarfile.open(fileobj=selected, mode="w") as new:
        for member in old:
            if PurePosixPath(member.name) in paths:
                new.addfile(member, old.extractfile(member) if member.isfile() else None)
    selected.seek(0)
    return selected
