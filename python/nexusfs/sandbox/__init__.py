"""Sandboxes for commands that are not trusted, with a log, checkpoints and undo.

The `nexus-fuse` command does the work and holds every rule. This package starts it and reads its results.
"""

from nexusfs.sandbox._async import AsyncSandbox
from nexusfs.sandbox._blocking import Process, Sandbox
from nexusfs.sandbox._keeper import SandboxWarning
from nexusfs.sandbox._process import AsyncProcess
from nexusfs.sandbox._results import (
    ExecResult,
    LogEvent,
    Output,
    RunChange,
    RunDiff,
    RunMerge,
    RunStep,
    RunSummary,
    StepChange,
    UndoResult,
)
from nexusfs.sandbox._rules import Rules

__all__ = [
    "AsyncProcess",
    "AsyncSandbox",
    "ExecResult",
    "LogEvent",
    "Output",
    "Process",
    "Rules",
    "RunChange",
    "RunDiff",
    "RunMerge",
    "RunStep",
    "RunSummary",
    "Sandbox",
    "SandboxWarning",
    "StepChange",
    "UndoResult",
]
