"""Diffs, logs and merges as calls of `nexus-fuse`, for sandboxes and workspaces."""

from __future__ import annotations

import json
from collections.abc import Callable, Sequence

from nexusfs import _half_written, _notes
from nexusfs.errors import MergeConflictError, UndoConflictError
from nexusfs.sandbox._command import Command
from nexusfs.sandbox._results import LogEvent, RunDiff, RunMerge, UndoResult
from nexusfs.sandbox._rules import Paths, StrPath, Texts, as_list


def selection(paths: Paths | None, exclude: Texts, all: bool, convert: Callable[[StrPath], str]) -> list[str]:
    """Returns the last arguments of a call that covers only some paths."""
    options = [*(f"--exclude={pattern}" for pattern in as_list(exclude)), *switches(all=all)]
    if paths is None:
        return options
    chosen = [convert(path) for path in as_list(paths)]
    if not chosen:
        raise ValueError("the list of paths is empty: None stands for all paths")
    return [*options, "--", *chosen]


def switches(prefer: str | None = None, **states: bool) -> list[str]:
    """Returns the flags that are on."""
    if prefer not in (None, "ours", "theirs"):
        raise ValueError(f"prefer must be 'ours', 'theirs' or None, not {prefer!r}")
    if prefer is not None:
        states[prefer] = True
    return [f"--{name.replace('_', '-')}" for name, is_on in states.items() if is_on]


async def diff(command: Command, arguments: Sequence[str], cwd: str = "/") -> RunDiff:
    listing = (await command.call("diff", "--json", *arguments, cwd=cwd)).json()
    patch = (await command.call("diff", *arguments, cwd=cwd)).check()
    return RunDiff.from_json(listing, patch.stdout, patch.notes)


async def log(command: Command, options: Sequence[str], ops: Texts, after: str | None) -> list[LogEvent]:
    options = [*options, *(f"--op={op}" for op in as_list(ops))]
    if after is not None:
        options.append(f"--after={after}")
    reply = (await command.call("log", "--json", *options)).check()
    return [LogEvent.from_json(json.loads(line)) for line in reply.stdout.splitlines()]


async def undo(command: Command, name: str, arguments: Sequence[str], dry_run: bool) -> UndoResult:
    """Runs `undo`, `rewind` or `redo`. Raises `UndoConflictError` if conflicts make it fail, except in a dry run."""
    reply = await command.call(name, "--json", *(["--dry-run"] if dry_run else []), *arguments)
    # Conflicts give the status of a failure, but a report.
    report = json.loads(reply.stdout or b"{}")
    if "kept" not in report:
        raise reply.error()
    result = UndoResult.from_json(report)
    if reply.status != 0 and not dry_run:
        outcome = "the other paths were restored" if result.restored_count else "nothing was changed"
        error = UndoConflictError(f"cannot {name} {', '.join(map(repr, result.kept))}: {outcome}")
        error.kept = result.kept
        error.restored = result.restored
        raise error
    return result


async def merge(command: Command, branch: str, arguments: Sequence[str], cwd: str = "/") -> RunMerge:
    """Raises `MergeConflictError` for conflicts, except in a dry run."""
    reply = await command.call("merge", "--json", branch, *arguments, cwd=cwd)
    # Conflicts give the status of a failure, but a report.
    report = json.loads(reply.stdout or b"{}")
    if "conflicts" not in report:
        raise reply.error()
    merge = RunMerge.from_json(report)
    if merge.conflicts and not report["dry_run"]:
        hint = "pass prefer or markers, or change the files"
        where = ", ".join(repr(conflict.path) for conflict in merge.conflicts)
        error = MergeConflictError(f"cannot merge {branch}: there are conflicts at {where}: {hint}")
        error.hint = hint
        error.result = merge
        raise error
    if not report["dry_run"]:
        _half_written.warn(branch, _notes.from_json(report))
    return merge
