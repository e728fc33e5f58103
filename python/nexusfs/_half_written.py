"""Reports the files of a branch that a program has not finished writing."""

from __future__ import annotations

import inspect
import warnings
from collections.abc import Iterable

from nexusfs.errors import HalfWrittenWarning

# Servers of all releases report them only among the notes of a diff or merge, with these words.
_MARK = " may be half written: "
# A merge refuses these, unless the caller has them open itself or has accepted them.
_KNOWN_TO_CALLER = "open for writing on a client"


def describe(notes: Iterable[str]) -> str | None:
    """Returns the notes that name such files."""
    return "; ".join(note for note in notes if _MARK in note) or None


def warn(branch: str, notes: Iterable[str]) -> None:
    """Issues a warning for the line that has called this package, if a merge takes such files."""
    if text := describe(note for note in notes if not note.endswith(_KNOWN_TO_CALLER)):
        frame = inspect.currentframe()
        level = 1
        while frame and frame.f_globals.get("__name__", "").startswith("nexusfs."):
            frame = frame.f_back
            level += 1
        warnings.warn(f"in the merge of {branch}, {text}", HalfWrittenWarning, stacklevel=level)
