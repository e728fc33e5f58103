"""What a sandbox's methods return. Names that are not UTF-8 are decoded as by `os.fsdecode`."""

from __future__ import annotations

import os
from collections.abc import Mapping
from dataclasses import asdict, dataclass, field
from datetime import datetime, timezone
from typing import Any

from nexusfs.errors import from_code
from nexusfs.results import Change, Changes, Conflict
from nexusfs.sandbox._child import Stream

Json = Mapping[str, Any]

# How much of a failed command's output an exception quotes.
_QUOTED_CHARACTERS = 2000


def _path(value: str | list[int]) -> str:
    return os.fsdecode(value.encode() if isinstance(value, str) else bytes(value))


def _optional_path(value: str | list[int] | None) -> str | None:
    return None if value is None else _path(value)


def _conflict(json: Json) -> Conflict:
    return Conflict(_path(json["path"]), json["kind"])


@dataclass(frozen=True)
class Output:
    """A piece of a command's output, which need not be a whole line."""

    stream: Stream
    data: bytes
    text: str
    """The data as UTF-8. A character that two pieces share is in the second."""


@dataclass(frozen=True)
class ExecResult:
    """How a command has ended."""

    exit_code: int
    """The command's own, 128 + n after signal n, 124 after the timeout, and 127 if there is no such program."""
    stdout_bytes: bytes
    stderr_bytes: bytes
    timed_out: bool
    truncated: bool
    """A stream was longer than `max_output_bytes`, and only its end was kept."""

    @property
    def ok(self) -> bool:
        """Whether the exit code is 0."""
        return self.exit_code == 0

    @property
    def stdout(self) -> str:
        """Standard output as UTF-8, with invalid bytes replaced."""
        return self.stdout_bytes.decode(errors="replace")

    @property
    def stderr(self) -> str:
        """Standard error as UTF-8, with invalid bytes replaced."""
        return self.stderr_bytes.decode(errors="replace")

    def check(self) -> ExecResult:
        """Returns this result, or raises a `NexusError` with the code `timed_out` or `command_failed`."""
        if self.ok:
            return self
        said = (self.stderr or self.stdout).strip()[-_QUOTED_CHARACTERS:]
        ending = "timed out" if self.timed_out else f"exited with status {self.exit_code}"
        message = f"the command {ending}: {said}" if said else f"the command {ending}"
        raise from_code("timed_out" if self.timed_out else "command_failed", message)


@dataclass(frozen=True, kw_only=True)
class RunChange(Change):
    """A changed path, relative to the project. Only a diff counts lines, and only in text files."""

    kind: str
    """Such as `file` or `directory`."""
    added_lines: int | None
    deleted_lines: int | None

    @classmethod
    def from_json(cls, json: Json) -> RunChange:
        return cls(
            path=_path(json["path"]),
            status=json["status"],
            kind=json["kind"],
            old_path=_optional_path(json.get("old_path")),
            added_lines=json.get("added_lines"),
            deleted_lines=json.get("deleted_lines"),
        )


@dataclass(frozen=True, kw_only=True)
class StepChange(RunChange):
    """A change of one step."""

    programs: tuple[str, ...]
    """The names of the programs that made it."""

    @classmethod
    def from_json(cls, json: Json) -> StepChange:
        return cls(**asdict(RunChange.from_json(json)), programs=tuple(json["programs"]))


@dataclass(frozen=True)
class RunStep:
    """A step of a sandbox's timeline. Its commands can choose the label and the programs' names."""

    number: int
    time: datetime | None
    cause: str
    """What began it: `start`, `checkpoint`, `prompt` or `pause`."""
    label: str
    checkpoint: int | None
    changed_files: int | None
    """`None` if its diff cannot be read."""
    added_lines: int | None
    deleted_lines: int | None
    programs: tuple[str, ...]
    undone: bool

    @classmethod
    def from_json(cls, json: Json) -> RunStep:
        changes = json["changes"] or {}
        added, deleted = changes.get("lines") or (None, None)
        return cls(
            number=json["step"],
            time=None if json["time"] is None else datetime.fromtimestamp(json["time"], timezone.utc),
            cause=json["cause"],
            label=json["label"],
            checkpoint=json["checkpoint"],
            changed_files=changes.get("files"),
            added_lines=added,
            deleted_lines=deleted,
            programs=tuple(json["programs"]),
            undone=json["undone"],
        )


@dataclass(frozen=True)
class RunDiff:
    """What has changed. It prints as its patch, and is false if there is no change."""

    changes: tuple[RunChange, ...]
    patch: bytes = field(repr=False)
    """For `git apply`."""
    left_out: tuple[str, ...]
    """Changed paths that git would ignore. `all=True` includes them."""
    notes: tuple[str, ...]
    """What the patch lacks, in words."""

    @classmethod
    def from_json(cls, json: Json, patch: bytes, notes: tuple[str, ...]) -> RunDiff:
        changes = tuple(map(RunChange.from_json, json["changes"]))
        return cls(changes=changes, patch=patch, left_out=tuple(map(_path, json["left_out"])), notes=notes)

    def __str__(self) -> str:
        return self.patch.decode(errors="replace")

    def __bool__(self) -> bool:
        return bool(self.changes)


@dataclass(frozen=True)
class UndoResult:
    """What an undo has done. The paths are absolute. Long lists are cut short, but the counts are exact."""

    restored: tuple[str, ...]
    restored_count: int
    kept: tuple[str, ...]
    """Paths that stay as they are, because somebody else has changed them too, or for a reason in `notes`."""
    kept_count: int
    notes: tuple[str, ...]

    @classmethod
    def from_json(cls, json: Json) -> UndoResult:
        return cls(
            restored=tuple(map(_path, json["restored"])),
            restored_count=json["restored_count"],
            kept=tuple(map(_path, json["kept"])),
            kept_count=json["kept_count"],
            notes=tuple(json["notes"]),
        )


@dataclass(frozen=True)
class RunMerge(Changes):
    """What a merge has done, or would do. The paths are relative to the project."""

    resolved: tuple[Conflict, ...]
    """The conflicts that `prefer` has decided."""
    notes: tuple[str, ...]
    """Such as how to undo the merge."""

    @classmethod
    def from_json(cls, json: Json) -> RunMerge:
        return cls(
            changes=tuple(map(RunChange.from_json, json["changes"])),
            conflicts=tuple(map(_conflict, json["conflicts"])),
            left_out=tuple(map(_path, json["left_out"])),
            marked=tuple(map(_path, json["marked"])),
            undo=json["undo"],
            resolved=tuple(map(_conflict, json["resolved"])),
            notes=tuple(json["notes"]),
        )


@dataclass(frozen=True)
class LogEvent:
    """An event of the audit log. The operation `missed` stands for events that retention has removed."""

    cursor: str
    time: datetime | None
    """Only `missed` has none."""
    op: str
    """Such as `write`, `unlink`, `denied` or `connect`."""
    path: str | None
    target: str | None
    """The new path of a rename or link."""
    detail: str
    data: Json = field(repr=False)
    """All fields, such as the `host` of a connection."""

    @classmethod
    def from_json(cls, json: Json) -> LogEvent:
        data = json["data"]
        op = json["type"].removeprefix("io.nexus.")
        return cls(
            cursor=str(data["after"]) if op == "missed" else json["id"],
            time=datetime.strptime(json["time"], "%Y-%m-%dT%H:%M:%S.%f%z") if "time" in json else None,
            op=op,
            path=_optional_path(data.get("path")),
            target=_optional_path(data.get("target")),
            detail=data.get("detail") or "",
            data=data,
        )


@dataclass(frozen=True)
class RunSummary:
    """How a sandbox has ended."""

    state: str
    """Usually `finished`. It is `interrupted` if the daemon died, or if a server may lack some changes."""
    changed_files: int | None
    notes: tuple[str, ...]
    """The hosts that were denied and the limits that were hit, in words."""

    @classmethod
    def from_json(cls, json: Json, notes: tuple[str, ...]) -> RunSummary:
        changes = json["changes"]
        return cls(state=json["state"], changed_files=changes["files"] if changes else None, notes=notes)
