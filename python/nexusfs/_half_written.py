"""Reports the files of a branch that a program has not finished writing."""

from __future__ import annotations

import inspect
import warnings
from collections.abc import Iterable

from nexusfs._notes import Note
from nexusfs.errors import HalfWrittenWarning

_KINDS = ("open_on_client", "open_in_mount", "write_interrupted", "session_lost")
# A merge refuses these, unless the caller has them open itself or has accepted them.
_KNOWN_TO_CALLER = "open_on_client"


def describe(notes: Iterable[Note]) -> str | None:
    """Returns the notes that name such files."""
    return "; ".join(note.text for note in notes if note.kind in _KINDS) or None


def warn(branch: str, notes: Iterable[Note]) -> None:
    """Issues a warning for the line that has called this package, if a merge takes such files."""
    if text := describe(note for note in notes if note.kind != _KNOWN_TO_CALLER):
        frame = inspect.currentframe()
        level = 1
        while frame and frame.f_globals.get("__name__", "").startswith("nexusfs."):
            frame = frame.f_back
            level += 1
        warnings.warn(f"in the merge of {branch}, {text}", HalfWrittenWarning, stacklevel=level)
