"""What the calls on files, snapshots and branches return."""

from __future__ import annotations

import stat as modes
from dataclasses import dataclass
from datetime import datetime
from typing import Literal


@dataclass(frozen=True, slots=True)
class Stat:
    """A file's attributes, under the names of `os.stat_result`."""

    st_mode: int
    st_ino: int
    st_nlink: int
    st_uid: int
    st_gid: int
    st_size: int
    st_atime_ns: int
    st_mtime_ns: int
    st_birthtime_ns: int

    @property
    def st_atime(self) -> float:
        return self.st_atime_ns / 1e9

    @property
    def st_mtime(self) -> float:
        return self.st_mtime_ns / 1e9

    @property
    def st_birthtime(self) -> float:
        return self.st_birthtime_ns / 1e9

    def is_dir(self) -> bool:
        return modes.S_ISDIR(self.st_mode)

    def is_file(self) -> bool:
        return modes.S_ISREG(self.st_mode)

    def is_symlink(self) -> bool:
        return modes.S_ISLNK(self.st_mode)


@dataclass(frozen=True, slots=True)
class DirEntry:
    """An entry of a directory."""

    name: str
    path: str
    """The path that was listed, followed by the name."""
    stat: Stat
    """A symbolic link is not followed."""


@dataclass(frozen=True, slots=True)
class Saved:
    """A snapshot or a branch."""

    name: str
    created: datetime


@dataclass(frozen=True, slots=True)
class Restored:
    """The result of restoring a snapshot."""

    changed: int
    """The number of files and directories that were added, removed, renamed or changed."""
    undo: str | None
    """The snapshot of the state before, unless nothing had to change."""


@dataclass(frozen=True, slots=True)
class Change:
    """One changed file or directory."""

    status: Literal["added", "deleted", "modified", "renamed", "type_changed"]
    path: str
    """From the directory of the snapshot or branch. It is the new path, unless the file was deleted."""
    old_path: str | None = None
    """The old path of a renamed file."""


@dataclass(frozen=True, slots=True)
class Conflict:
    """A path at which the sides of a merge disagree."""

    path: str
    kind: Literal["both_changed", "changed_and_deleted", "two_renames", "rename_cycle", "file_and_directory"]


@dataclass(frozen=True, slots=True)
class Changes:
    """The result of a diff or merge. Each tuple is sorted by path."""

    changes: tuple[Change, ...]
    conflicts: tuple[Conflict, ...]
    left_out: tuple[str, ...]
    """The changed paths that are ignored or excluded, and the mount points of zones."""
    marked: tuple[str, ...]
    """The files that a merge gives conflict markers."""
    undo: str | None
    """The snapshot of the state before a merge that has resolved or marked conflicts."""
