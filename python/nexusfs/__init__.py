"""Nexus from Python: files with snapshots and branches, in a data directory or on a server, and sandboxes."""

from nexusfs._native import VERSION as __version__
from nexusfs.errors import (
    ExpiryWarning,
    HalfWrittenWarning,
    MergeConflictError,
    NexusError,
    UndoConflictError,
    UnmergedBranchWarning,
)
from nexusfs.file import RawFile, fsync
from nexusfs.fs import Branch, Fs, connect, open
from nexusfs.results import Change, Changes, Conflict, DirEntry, Restored, Saved, Stat
from nexusfs.sandbox import (
    AsyncProcess,
    AsyncSandbox,
    ExecResult,
    LogEvent,
    Output,
    Process,
    Rules,
    RunChange,
    RunDiff,
    RunMerge,
    RunStep,
    RunSummary,
    Sandbox,
    SandboxWarning,
    StepChange,
    UndoResult,
)
from nexusfs.tree import Tree
from nexusfs.workspace import MergedRef, Workspace, WorkspaceStatus

__all__ = [
    "AsyncProcess",
    "AsyncSandbox",
    "Branch",
    "Change",
    "Changes",
    "Conflict",
    "DirEntry",
    "ExecResult",
    "ExpiryWarning",
    "Fs",
    "HalfWrittenWarning",
    "LogEvent",
    "MergeConflictError",
    "MergedRef",
    "NexusError",
    "Output",
    "Process",
    "RawFile",
    "Restored",
    "Rules",
    "RunChange",
    "RunDiff",
    "RunMerge",
    "RunStep",
    "RunSummary",
    "Sandbox",
    "SandboxWarning",
    "Saved",
    "Stat",
    "StepChange",
    "Tree",
    "UndoConflictError",
    "UndoResult",
    "UnmergedBranchWarning",
    "Workspace",
    "WorkspaceStatus",
    "__version__",
    "connect",
    "fsync",
    "open",
]
