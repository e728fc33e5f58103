"""`Workspace`: a branch on a server that an agent works in elsewhere, from its creation to its removal."""

from __future__ import annotations

import json
import os
from dataclasses import dataclass, replace
from datetime import datetime, timezone
from typing import Any, Literal

from nexusfs import _cached_branches, _half_written, _notes
from nexusfs.errors import from_code
from nexusfs.sandbox import _review
from nexusfs.sandbox._command import Command
from nexusfs.sandbox._results import LogEvent, RunDiff, RunMerge, _path
from nexusfs.sandbox._rules import Paths, StrPath, Texts, duration
from nexusfs.sandbox._waiting import run_blocking

__all__ = ["MergedRef", "Workspace", "WorkspaceStatus"]

# The events that stand for events which the log lacks.
_LOSSES = ("dropped", "gap", "missed")
_NO_ANSWER = "its client does not answer"


@dataclass(frozen=True)
class WorkspaceStatus:
    """What the server knows about a workspace."""

    directory: str | None
    """What it is a branch of, unless that is in a zone that is not open."""
    created: datetime
    expires: datetime | None
    expired: bool
    """Its tokens are refused. For three days it can still be merged, or brought back with `set_limits`."""
    incomplete: str | None
    """Why it may lack changes that its client has reported as done. A merge then refuses it."""
    half_written: str | None = None
    """Names the changed files that may be cut short, and says why."""


@dataclass(frozen=True)
class MergedRef:
    """A git ref of the directory that has got a workspace's commits, for `git merge`."""

    repository: str
    ref: str
    commit: str


def _limits(ttl: float | str | None, quota: int | str | None = None) -> list[str]:
    return [*([] if ttl is None else [f"--ttl={duration(ttl)}"]), *([] if quota is None else [f"--quota={quota}"])]


class Workspace:
    """From `Fs.create_workspace` or `Fs.workspace`. It acts with the token of that connection.

    It keeps nothing open, so it does not disturb the agent. Paths start at its top. Any number of threads can use it.
    """

    def __init__(self, command: Command, name: str) -> None:
        if not name or name.startswith("-"):
            raise from_code("invalid_input", f"{name!r} cannot be the name of a workspace")
        self._command = command
        self.name = name
        """The name of its branch."""
        # Once it has expired or is removed, a new workspace can take the name.
        self._created: int | None = None
        self._is_removed = False

    def __repr__(self) -> str:
        return f"<workspace {self.name}>"

    def _call(self, *arguments: str) -> Any:
        return run_blocking(self._command.call(*arguments, "--json")).json()

    def _create(self, directory: StrPath, ttl: float | str | None, quota: int | str | None) -> None:
        branch = self._call("branch", "create", os.path.join("/", directory), self.name, *_limits(ttl, quota))
        self._created = branch["created"]

    def _own_name(self) -> str:
        """Returns the name, unless it stands for another workspace by now."""
        self._listed()
        return self.name

    def create_token(self, agent: str, *, ttl: float | str | None = None) -> str:
        """Returns a token that opens this workspace and nothing else, for `Sandbox` or `connect`.

        The agent's rules apply. If it does not exist, it is created with the right to change this directory.
        """
        principal = f"agent:{agent.removeprefix('agent:')}"
        return str(self._call("token", "create", principal, f"--branch={self._own_name()}", *_limits(ttl))["secret"])

    def status(self) -> WorkspaceStatus:
        """Returns when it expires, and what it may lack. It first asks the agent's client to send its changes."""
        # Only a comparison finds out that a client does not answer before its lease has ended.
        reply = run_blocking(self._command.call("diff", "--name-status", "--json", self.name))
        notes = _notes.from_json(reply.json()) if reply.status == 0 else []
        status = replace(self._listed(), half_written=_half_written.describe(notes))
        if status.incomplete is None and reply.status != 0:
            return replace(status, incomplete=f"it cannot be checked: {reply.error()}")
        if status.incomplete is None and any(note.kind == "client_silent" for note in notes):
            return replace(status, incomplete=_NO_ANSWER)
        return status

    def _listed(self) -> WorkspaceStatus:
        for branch in [] if self._is_removed else self._call("branch", "ls"):
            if branch["name"] == self.name:
                if self._created not in (None, branch["created"]):
                    hint = f"if this one has expired, Fs.branches lists it as {self.name}.expired-TIME"
                    raise from_code("not_found", f"a new workspace has taken the name {self.name}", hint)
                self._created = branch["created"]
                expires = branch["expires"]
                return WorkspaceStatus(
                    directory=_path(branch["parent"]["directory"]) if branch["parent"] else None,
                    created=datetime.fromtimestamp(branch["created"], timezone.utc),
                    expires=None if expires is None else datetime.fromtimestamp(expires, timezone.utc),
                    # The server's clock decides.
                    expired=expires is not None and expires <= branch["created"] + branch["age_sec"],
                    incomplete=branch["incomplete"],
                )
        raise from_code("not_found", f"there is no workspace {self.name}")

    def set_limits(self, *, ttl: float | str | None = None, quota: int | str | None = None) -> None:
        """Sets how long it lasts from now, or how much it may grow in all. The string `none` lifts a limit."""
        if ttl is None and quota is None:
            raise ValueError("pass ttl or quota")
        self._call("branch", "set", self._own_name(), *_limits(ttl, quota))

    def _selection(self, paths: Paths | None, exclude: Texts, all: bool) -> list[str]:
        # The command would take `app/x` in a workspace of /app for `x`. Asking also checks that the name is still ours.
        top = self._listed().directory

        def absolute(path: StrPath) -> str:
            if not os.fspath(path):
                raise ValueError("a path cannot be empty")
            return os.path.join(top or "", os.fspath(path).lstrip("/"))

        return _review.selection(paths, exclude, all, absolute)

    def diff(self, *, paths: Paths | None = None, exclude: Texts = (), all: bool = False) -> RunDiff:
        """Returns the changes that are not merged, with their patch. The arguments are those of `Fs.diff`."""
        selection = self._selection(paths, exclude, all)
        return run_blocking(_review.diff(self._command, [self.name, *selection]))

    def log(self, *, agent: str | None = None, ops: Texts = (), after: str | None = None) -> list[LogEvent]:
        """Returns the events in its files, under the paths of the live files.

        With `agent`, it returns only that agent's, together with its connections, which belong to no workspace.
        """
        options = [f"--since={self._listed().created:%Y-%m-%dT%H:%M:%SZ}"]
        if agent is not None:
            options.append(f"--agent={agent}")
        return [
            event
            for event in run_blocking(_review.log(self._command, options, ops, after))
            if event.data.get("branch") == self.name or event.op in _LOSSES or (agent and "host" in event.data)
        ]

    def merge(
        self,
        *,
        paths: Paths | None = None,
        exclude: Texts = (),
        all: bool = False,
        prefer: Literal["ours", "theirs"] | None = None,
        markers: bool = False,
        dry_run: bool = False,
        again: bool = False,
        accept_incomplete: bool = False,
    ) -> RunMerge:
        """Merges its files into its directory. The other arguments and the errors are those of `Fs.merge`."""
        options = _review.switches(
            prefer, markers=markers, dry_run=dry_run, again=again, accept_incomplete=accept_incomplete
        )
        selection = self._selection(paths, exclude, all)
        return run_blocking(_review.merge(self._command, self.name, [*options, *selection]))

    def merge_commits(self, *, dry_run: bool = False, accept_incomplete: bool = False) -> list[MergedRef]:
        """Copies its git commits to `refs/nexus/NAME` in its directory. No working file changes."""
        options = _review.switches(dry_run=dry_run, accept_incomplete=accept_incomplete)
        refs = self._call("merge", self._own_name(), "--commits", *options)["commits"]
        return [MergedRef(_path(ref["repository"]), ref["ref"], ref["commit"]) for ref in refs]

    def _check_ignored(self) -> None:
        def changed(*options: str) -> set[str]:
            listing = self._call("diff", self.name, *options)
            return {_path(change["path"]) for change in listing["changes"] if change["status"] != "deleted"}

        if ignored := changed("--all", "--exclude=.git") - changed():
            message = f"the workspace {self.name} has unmerged files that git ignores, such as {min(ignored)!r}"
            raise from_code("invalid_state", message, "name them in merge(paths=...), or pass discard_ignored=True")

    def remove(self, *, discard: bool = False, discard_ignored: bool = False) -> None:
        """Removes it, and ends its tokens.

        Without `discard`, unmerged files or commits are an error. `discard_ignored` exempts the files that git ignores.
        """
        name = self._own_name()
        _cached_branches.release(name)
        if not discard and not discard_ignored:
            self._check_ignored()
        options = _review.switches(if_merged=not discard)
        reply = run_blocking(self._command.call("branch", "rm", "--json", name, *options))
        if reply.status != 0 and "unmerged" in json.loads(reply.stdout or b"{}"):
            # The last note is advice for the command line.
            raise from_code("invalid_state", "; ".join(reply.notes[:-1]), "merge that work, or pass discard=True")
        if reply.status != 0 and reply.error().code == "busy":
            hint = "close its sandboxes and connections. A client that has died keeps it until its lease ends"
            raise from_code("busy", f"the workspace {self.name} is in use", hint)
        reply.check()
        self._is_removed = True
