"""`Fs` and `Branch`: a volume or a connection to a server, with its snapshots and branches."""

from __future__ import annotations

import os
import warnings
from collections.abc import Sequence
from typing import TYPE_CHECKING, Literal

from nexusfs import _cached_branches, _half_written, _native, _notes
from nexusfs.errors import MergeConflictError, UnmergedBranchWarning, from_code
from nexusfs.results import Changes, Restored, Saved
from nexusfs.sandbox._command import Command, server_environment
from nexusfs.tree import Tree
from nexusfs.workspace import Workspace

if TYPE_CHECKING:
    from _typeshed import StrOrBytesPath


def open(data_dir: StrOrBytesPath) -> Fs:
    """Opens the volume in a data directory, or creates it if the directory is missing or empty.

    It needs no daemon and no FUSE. The error code is `busy` if the volume is mounted or open already.
    """
    return Fs(_native.open(os.path.expanduser(os.fspath(data_dir))))


def connect(
    address: str | None = None,
    token: str | None = None,
    *,
    token_file: StrOrBytesPath | None = None,
    tls_ca: StrOrBytesPath | None = None,
    read_only: bool = False,
    timeout: float | None = None,
) -> Fs:
    """Connects to a server, and returns what the token's principal may see.

    Args:
        address: `HOST[:PORT]`, or several with commas. The default is `NEXUS_SERVER`.
        token: The default is `NEXUS_TOKEN`, or else the content of the file that `NEXUS_TOKEN_FILE` names.
        token_file: A file with the token. The connection follows when the token in it is renewed.
        tls_ca: The authorities to trust if the token pins no key. The default is `NEXUS_TLS_CA`, or else the system's.
        read_only: Has the server refuse all changes.
        timeout: How many seconds a call waits while the connection is lost. The default is 60.
    """
    fs = Fs(
        _native.connect(
            {
                "address": address,
                "token": token,
                "token_file": token_file,
                "tls_ca": tls_ca,
                "read_only": read_only,
                "timeout": timeout,
            }
        )
    )
    if not read_only:
        files = [None if path is None else os.fsdecode(path) for path in (token_file, tls_ca)]
        fs._server = server_environment(address, token, *files)
    return fs


def _selected(paths: Sequence[StrOrBytesPath] | None) -> Sequence[StrOrBytesPath]:
    """The library takes no paths for all of them, which a filter that has found nothing does not mean."""
    if paths is not None and not paths:
        raise ValueError("the list of paths is empty: None stands for all paths")
    return paths or ()


class Fs(Tree):
    """The files of a volume or server, from `nexusfs.open` or `nexusfs.connect`.

    The names of snapshots and branches are unique in a volume.
    """

    # The environment of the commands that manage workspaces.
    _server: dict[str, str] | None = None

    def as_principal(self, principal: str) -> Tree:
        """Returns a volume as `user:NAME` or `agent:NAME` sees it. A connection has the principal of its token."""
        return Tree(self._native.as_principal(principal), self)

    def create_snapshot(self, directory: StrOrBytesPath, name: str) -> None:
        """Takes a snapshot of a directory, in constant time."""
        self._native.create_snapshot(directory, name)

    def snapshots(self) -> list[Saved]:
        """Lists the snapshots, oldest first."""
        return self._native.snapshots()

    def open_snapshot(self, name: str) -> Tree:
        """Returns the files of a snapshot, which are read-only."""
        return Tree(self._native.open_snapshot(name), self)

    def restore_snapshot(self, name: str) -> Restored:
        """Makes a snapshot's directory equal to the snapshot, all or nothing."""
        return self._native.restore_snapshot(name)

    def remove_snapshot(self, name: str) -> None:
        """Removes a snapshot."""
        self._native.remove_snapshot(name)

    def branch(self, directory: StrOrBytesPath, name: str) -> Branch:
        """Creates a branch of a directory and opens it.

        The end of a `with` block removes the branch if all its changes are merged, ignored files included. Otherwise
        the branch is kept, with an `UnmergedBranchWarning`.
        """
        self.create_branch(directory, name)
        return Branch(self, name, is_temporary=True)

    def create_branch(self, directory: StrOrBytesPath, name: str) -> None:
        """Creates a writable copy of a directory, in constant time."""
        self._native.create_branch(directory, name)

    def branches(self) -> list[Saved]:
        """Lists the branches, oldest first."""
        return self._native.branches()

    def open_branch(self, name: str) -> Branch:
        """Opens an existing branch. Closing it never removes it."""
        return Branch(self, name, is_temporary=False)

    def remove_branch(self, name: str) -> None:
        """Removes a branch that is not open, with all its changes that have not been merged."""
        _cached_branches.release(name)
        self._native.remove_branch(name)

    def create_workspace(
        self, directory: StrOrBytesPath, name: str, *, ttl: float | str | None = None, quota: int | str | None = None
    ) -> Workspace:
        """Creates a branch of a server's directory, for a sandbox on any machine.

        Args:
            ttl: When it expires, in seconds or as in `12h`.
            quota: How much it may grow, in bytes or as in `5G`.
        """
        workspace = self._workspace(name)
        workspace._create(os.fsdecode(directory), ttl, quota)
        return workspace

    def workspace(self, name: str) -> Workspace:
        """Returns an existing branch of a server as a workspace."""
        workspace = self._workspace(name)
        workspace._listed()
        return workspace

    def _workspace(self, name: str) -> Workspace:
        if self._is_closed:
            raise ValueError("I/O operation on closed file system")
        if self._server is None:
            raise from_code("unsupported", "workspaces need a connection to a server, without read_only")
        return Workspace(Command(self._server), name)

    def diff(
        self,
        name: str,
        *,
        paths: Sequence[StrOrBytesPath] | None = None,
        exclude: Sequence[str] = (),
        all: bool = False,
    ) -> Changes:
        """Returns what has changed since a snapshot, or what a branch has changed and not yet merged.

        Args:
            name: The snapshot or branch.
            paths: Only these files and subtrees, from the top of the snapshot or branch.
            exclude: Patterns to leave out, in the syntax of `.gitignore`.
            all: Also cover `.git` and what `.gitignore` files ignore.
        """
        return self._native.diff(name, {"paths": _selected(paths), "exclude": exclude, "all": all})

    def merge(
        self,
        name: str,
        *,
        paths: Sequence[StrOrBytesPath] | None = None,
        exclude: Sequence[str] = (),
        all: bool = False,
        prefer: Literal["ours", "theirs"] | None = None,
        markers: bool = False,
        dry_run: bool = False,
        again: bool = False,
    ) -> Changes:
        """Merges a branch into the directory that it was made from, all or nothing. The branch stays.

        It issues a `HalfWrittenWarning` if it takes a file that may be cut short.

        Args:
            name: The branch. `paths`, `exclude` and `all` are those of `diff`.
            prefer: The side that wins conflicts: `ours` is the directory, and `theirs` the branch.
            markers: Write both versions of conflicting lines into text files, between git's markers.
            dry_run: Only report what would happen. Conflicts are then no error.
            again: Forget the branch's earlier merges, so that what has been undone since is merged again.

        Raises:
            MergeConflictError: Conflicts remain, and nothing has been changed.
        """
        result, notes = self._native.merge(
            name,
            {
                "filter": {"paths": _selected(paths), "exclude": exclude, "all": all},
                "prefer": prefer,
                "markers": markers,
                "dry_run": dry_run,
                "again": again,
            },
        )
        if not result.conflicts and not dry_run:
            _half_written.warn(name, [_notes.Note(*note) for note in notes])
        if result.conflicts and not dry_run:
            first, *others = result.conflicts
            where = f"{first.path!r} and {len(others)} more" if others else repr(first.path)
            hint = "pass prefer or markers, or change the files"
            error = MergeConflictError(f"cannot merge {name}: there is a conflict at {where}: {hint}")
            error.hint = hint
            error.result = result
            raise error
        return result


class Branch(Tree):
    """The files of a branch, from `Fs.branch` or `Fs.open_branch`."""

    def __init__(self, fs: Fs, name: str, *, is_temporary: bool) -> None:
        self.name = name
        self._fs = fs
        self._is_temporary = is_temporary
        # If opening fails, `__del__` must find nothing to close.
        self._is_closed = True
        super().__init__(fs._native.open_branch(name), fs)

    def __exit__(self, *exception: object) -> None:
        self.close()
        if not self._is_temporary or self._fs.closed:
            return
        # After Ctrl-C, the program must not wait for a diff.
        if not isinstance(exception[1], KeyboardInterrupt):
            rest = self.diff(all=True)
            if not rest.changes and not rest.left_out:
                self.discard()
                return
        warnings.warn(
            f"the branch {self.name} is kept, because it may have changes that are not merged: "
            f"see fs.diff({self.name!r}, all=True), then call fs.merge or fs.remove_branch",
            UnmergedBranchWarning,
            stacklevel=2,
        )

    def diff(
        self, *, paths: Sequence[StrOrBytesPath] | None = None, exclude: Sequence[str] = (), all: bool = False
    ) -> Changes:
        """Returns what the branch has changed and not yet merged. The arguments are those of `Fs.diff`."""
        return self._fs.diff(self.name, paths=paths, exclude=exclude, all=all)

    def merge(
        self,
        *,
        paths: Sequence[StrOrBytesPath] | None = None,
        exclude: Sequence[str] = (),
        all: bool = False,
        prefer: Literal["ours", "theirs"] | None = None,
        markers: bool = False,
        dry_run: bool = False,
        again: bool = False,
    ) -> Changes:
        """Merges the branch into its directory. The arguments and errors are those of `Fs.merge`."""
        return self._fs.merge(
            self.name,
            paths=paths,
            exclude=exclude,
            all=all,
            prefer=prefer,
            markers=markers,
            dry_run=dry_run,
            again=again,
        )

    def discard(self) -> None:
        """Closes and removes the branch, with all its changes that have not been merged."""
        self.close()
        self._fs.remove_branch(self.name)
        self._is_temporary = False
